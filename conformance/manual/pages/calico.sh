# shellcheck shell=bash
# Functions for docs/operating/calico.md. Calico's own programs do not run here, so these functions stand in for them.

readonly POOLS=ippools.crd.projectcalico.org

# Starts a controller, creates an IP pool as Calico would, and gives the terminal an editor that changes the pool.
start_with_pool() {
    start_controller "$API_ALONE"
    eventually here k0s kubectl -n kube-system get daemonset/calico-node
    cat >pool.yaml <<END
apiVersion: crd.projectcalico.org/v1
kind: IPPool
metadata: {name: default-ipv4-ippool}
spec: {cidr: 10.244.0.0/16, vxlanMode: Always}
END
    eventually here k0s kubectl create -f /run/shared/pool.yaml
    here 'cat >>.shell' <<<"KUBE_EDITOR='sed -i s/Always/CrossSubnet/'"
}

# Writes a file crds.yaml with one CRD, whose schema differs from the one that k0s has created.
write_later_crds() {
    here 'cat >crds.yaml' <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: $POOLS}
spec:
  group: crd.projectcalico.org
  names: {kind: IPPool, plural: ippools}
  scope: Cluster
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema: {type: object, description: of a later release, x-kubernetes-preserve-unknown-fields: true}
END
}
