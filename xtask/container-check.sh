#!/usr/bin/env bash
# Tests the container image with podman: a single node that gets a new address and then a worker, an unprivileged controller, and the
# cluster of compose.yaml. It runs in the namespaces that host.sh creates, but the kubelets in the containers still set this machine's
# kernel.panic and vm.overcommit_memory.
#
# Usage, as root: xtask/container-check.sh IMAGE    IMAGE is the archive that `cargo xtask image` has made.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
image=$(realpath "$1")
readonly WITHIN=600

if [ $# = 1 ]; then
    for program in podman podman-compose; do
        command -v $program >/dev/null || { echo "$program is missing: apt-get install podman podman-compose runc netavark aardvark-dns iptables" >&2 && exit 1; }
    done
    dir=$(mktemp -d)
    "$here/host.sh" "$dir" "$0" "$image" "$dir" || { echo "failed; the containers' files are in $dir" >&2 && exit 1; }
    exec rm -rf --one-file-system "$dir"
fi

dir=$2
export CONTAINERS_CONF=$dir/containers.conf CONTAINERS_STORAGE_CONF=$dir/storage.conf
unset {http,https,no}_proxy {HTTP,HTTPS,NO}_PROXY
cat >"$CONTAINERS_CONF" <<END
containers = { default_ulimits = ["nofile=$(ulimit -Hn):$(ulimit -Hn)", "nproc=$(ulimit -Hu | sed s/unlimited/-1/):$(ulimit -Hu | sed s/unlimited/-1/)"], log_driver = "k8s-file" }
engine = { cgroup_manager = "cgroupfs", runtime = "runc", events_logger = "file" }
network = { network_backend = "netavark" }
END
echo "storage = { driver = 'overlay', graphroot = '$dir/storage', runroot = '/run/containers/storage' }" >"$CONTAINERS_STORAGE_CONF"

step() { echo "$SECONDS s: $*"; }

eventually() {
    local deadline=$((SECONDS + WITHIN))
    until "$@" >"$dir/output" 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "never succeeded: $*" && cat "$dir/output" && return 1; }
        sleep 3
    done
}

k0s() { podman exec "$1" k0s "${@:2}"; }
has_nodes() { [ "$(k0s "$1" kubectl get nodes | grep -c ' Ready ')" = "$2" ]; }
has_address() { k0s single kubectl get nodes -o wide | grep -F " $1 "; }
remove() { podman rm --force --time 30 "$@"; }
node() { podman run --detach --name "$1" --hostname "$1" --network lab --privileged --volume "$1:/var/lib/k0s" "${@:2}"; }

podman load --quiet --input "$image"
podman network create --subnet 10.89.7.0/24 lab
node single --ip 10.89.7.10 localhost/k0s
eventually has_nodes single 1
eventually k0s single check
step "a single node runs pods"

k0s single kubectl create configmap kept
remove single
node single --ip 10.89.7.11 localhost/k0s
eventually has_address 10.89.7.11
eventually k0s single check
k0s single kubectl get configmap kept
step "the node has survived a change of its address"

token=$(k0s single token create --role=worker --expiry=10m)
K0S_TOKEN=$token node worker --ip 10.89.7.12 --env K0S_TOKEN localhost/k0s k0s worker
eventually has_nodes single 2
step "a worker has joined with a token"

# Only podman's DNS server knows this name.
resolves() { podman exec single busybox nslookup -type=a worker. 10.96.0.10 | grep -F 10.89.7.12; }
eventually resolves
step "the cluster's DNS server reaches podman's DNS server"
remove worker single

podman run --detach --name plain --env 'K0S_CONFIG=spec: {api: {port: 7443}}' localhost/k0s
eventually k0s plain kubectl get namespace default
k0s plain kubectl config view | grep -F :7443
k0s plain status | grep -x 'Workloads: false'
remove plain
step "without privileges, the container is a controller with the configuration of K0S_CONFIG"

compose() { podman-compose --project-name k0s --file "$here/../compose.yaml" "$@" >>"$dir/compose.log" 2>&1; }
compose up --detach
eventually has_nodes k0s_controller_1 2
eventually k0s k0s_controller_1 check
step "the cluster of compose.yaml runs pods"
compose down
compose up --detach
eventually k0s k0s_controller_1 check
step "the cluster has survived the replacement of its containers"
compose down
echo "all checks passed"
