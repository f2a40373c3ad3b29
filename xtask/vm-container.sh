#!/bin/bash
# Runs a single node from the container image under Docker on cgroups v2, and restarts its container. It runs in the virtual machine of vm.sh.
set -euo pipefail
[ "$0" = /root/vm-check.sh ] || { echo "this runs only inside of vm.sh" >&2 && exit 2; }
export PATH=/usr/sbin:/usr/bin HOME=/root
cd /root
readonly WITHIN=1800

step() { echo "$SECONDS s after the boot: $*"; }

eventually() {
    local deadline=$((SECONDS + WITHIN))
    until "$@" >output 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "never succeeded: $*" && cat output && return 1; }
        sleep 10
    done
}

# Wait for the pods before running any k0s command, because each command keeps the emulated processor busy for a long time.
passes_the_check() {
    eventually pgrep -x coredns
    eventually pgrep -x metrics-server
    eventually docker exec k0s k0s check --timeout=20m
    # The pods are below the container's cgroup, and not beside it.
    grep 'docker-.*/kubepods' "/proc/$(pgrep -nx coredns)/cgroup"
    eventually resolves_a_name_of_docker
}

# Docker's DNS server listens on the container's loopback, so CoreDNS reaches it only through the relay.
resolves_a_name_of_docker() { docker exec k0s busybox nslookup -type=a other. 10.96.0.10 | grep -F 10.89.7.10; }

end() {
    if [ $? != 0 ]; then
        set +e
        echo "failed: $1"
        docker logs --tail 100 k0s
    fi
    poweroff -f
}
trap 'end "$BASH_COMMAND"' EXIT

[ "$(stat --file-system --format=%T /sys/fs/cgroup)" = cgroup2fs ]
eventually docker info
docker load --quiet --input image.tar
docker network create --subnet 10.89.7.0/24 lab
docker run --detach --restart unless-stopped --name k0s --hostname k0s --network lab --network-alias other --ip 10.89.7.10 --privileged --volume k0s:/var/lib/k0s localhost/k0s
step "the container has started"
passes_the_check
step "a single node runs pods"
docker restart --time 60 k0s
passes_the_check
step "the node has survived a restart"
echo "all checks passed"
