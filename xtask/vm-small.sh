#!/usr/bin/env bash
# Shows that a small machine runs ten pods and replaces them in a rolling update. vm.sh runs this through host.sh, and passes the command
# that boots the virtual machine. kubectl runs outside of that machine, and so does the controller if the machine is a worker.
#
# Usage: xtask/vm-small.sh worker|single K0S DIR QEMU [ARGUMENT...]
set -euo pipefail
role=$1 k0s=$2 dir=$3
shift 3
readonly PODS=10 WITHIN=3600
# The machine's second disk. A worker reads its token from it, and a single node writes its kubeconfig to it.
exchange=$dir/exchange

step() { echo "$SECONDS s: $*"; }
kubectl() { "$k0s" kubectl --kubeconfig "$dir/admin.conf" --request-timeout=60s "$@"; }

eventually() {
    local deadline=$((SECONDS + WITHIN))
    until "$@" >"$dir/output" 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "never succeeded: $*" && cat "$dir/output" && return 1; }
        sleep 10
    done
}

has_kubeconfig() { tr -d '\0' <"$exchange" >"$dir/admin.conf" && grep -q client-key-data "$dir/admin.conf"; }

has_only_ready_pods() {
    kubectl rollout status deployment/web --watch=false | grep 'successfully rolled out' &&
        [ "$(kubectl get pods -l app=web -o name | wc -l)" = "$PODS" ] &&
        kubectl wait pods --all --namespace=kube-system --for=condition=Ready --timeout=0
}

rm -f "$exchange" "$dir/admin.conf"
install -m 600 /dev/null "$exchange"
if [ "$role" = worker ]; then
    # The worker's clock is slow, and so are the renewals of its lease.
    cat >"$dir/k0s.yaml" <<END
apiVersion: k0s.k0sproject.io/v1beta1
kind: ClusterConfig
spec: {controllerManager: {extraArgs: {node-monitor-grace-period: 10m}}}
END
    "$k0s" controller --config "$dir/k0s.yaml" >"$dir/controller.log" 2>&1 &
    eventually grep -q 'all components are ready' "$dir/controller.log"
    "$k0s" token create --role=worker >"$exchange"
    "$k0s" kubeconfig admin >"$dir/admin.conf"
    network=user,model=virtio
else
    network=user,model=virtio,restrict=on,hostfwd=tcp:127.0.0.1:6443-:6443
fi
truncate -s 1M "$exchange"
"$@" -nic "$network" -drive "file=$exchange,format=raw,if=virtio" -serial "file:$dir/guest.log" </dev/null &
trap 'kubectl get pods --all-namespaces || true; tail -n 3 "$dir/guest.log"' EXIT
[ "$role" = worker ] || eventually has_kubeconfig

eventually kubectl wait nodes --all --for=condition=Ready --timeout=0
step "the node is ready"
cat >"$dir/web.yaml" <<END
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: $PODS
  progressDeadlineSeconds: $WITHIN
  selector: {matchLabels: {app: web}}
  template:
    # All pods share one containerd shim. Ten shims take 50 MB, which leaves a worker too little memory for the code of its programs.
    metadata: {labels: {app: web}, annotations: {io.containerd.runc.v2.group: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: web, image: "k0s.test/tools:1", command: [httpd, -f, -p, "8080", -h, /etc]}]
END
eventually kubectl apply --validate=false --filename "$dir/web.yaml"
eventually has_only_ready_pods
step "$PODS pods run"
eventually kubectl set env deployment/web RELEASE=2
eventually has_only_ready_pods
step "all pods were replaced"

kubectl get events --all-namespaces >"$dir/events"
if grep -E 'Evicted|EvictionThresholdMet|SystemOOM' "$dir/events" || grep -i 'out of memory' "$dir/console"; then
    echo "the machine has run out of memory" >&2
    exit 1
fi
if grep 'Kernel panic' "$dir/console"; then
    echo "the machine has rebooted, so this run shows nothing about its memory" >&2
    exit 1
fi
echo "all checks passed"
