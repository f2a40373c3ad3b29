# shellcheck shell=bash
# Functions for docs/operating/large-clusters.md.

has_range() { here k0s kubectl get node "$1" -o 'jsonpath={.spec.podCIDR}' | grep /; }

# Creates only the Node object, because a node gets its pod range without a kubelet.
add_node() { here k0s kubectl create -f - <<<"{\"apiVersion\": \"v1\", \"kind\": \"Node\", \"metadata\": {\"name\": \"$1\"}}"; }

# Starts a cluster whose pod range has room for two nodes, and adds three nodes.
use_up_the_pod_range() {
    local name
    save /etc/k0s/k0s.yaml <<<'spec: {network: {podCIDR: 10.244.0.0/23}}'
    start_controller --disable-components=kube-scheduler,konnectivity-server,metrics-server
    for name in worker-1 worker-2; do
        add_node "$name"
        eventually has_range "$name"
    done
    add_node worker-3
    eventually here "k0s status | grep 'is used up'"
}
