#!/bin/sh
# Entry point of the container image: prepares the container, and runs its command. docs/operating/containers.md describes the result.
#
# k0s itself nests the cgroups and shares the mounts (worker/src/role/kernel.rs).
set -eu

# A link-local address, which stays the same when the container gets a new one.
readonly DNS_RELAY=169.254.53.53
readonly IMAGES=/usr/share/k0s/k0s-images.tar
readonly CAP_SYS_ADMIN=21

# Root in a user namespace has the capability too, but cannot run pods.
can_run_pods() {
    capabilities=$(awk '$1 == "CapEff:" { print $2 }' /proc/self/status)
    [ $(((0x$capabilities >> CAP_SYS_ADMIN) & 1)) = 1 ] && { [ ! -e /proc/self/uid_map ] || grep -q ' 4294967295$' /proc/self/uid_map; }
}

# Prints the value of --data-dir among the arguments, or its default.
data_dir() {
    found=/var/lib/k0s previous=
    for argument; do
        [ "$previous" != --data-dir ] || found=$argument
        case $argument in --data-dir=*) found=${argument#*=} ;; esac
        previous=$argument
    done
    echo "$found"
}

prepare_node() {
    # A restart of the container must look like a reboot, which empties these directories.
    for directory in /run/k0s /run/containerd /run/netns; do
        mkdir -p "$directory"
        grep -q " $directory " /proc/mounts || mount -t tmpfs -o mode=755 tmpfs "$directory"
    done
    # The directory "kubelet" also tells later starts that this volume belongs to a node that runs pods.
    mkdir -p "$1/images" "$1/kubelet"
    [ -e "$1/images/k0s-images.tar" ] || ln -sf $IMAGES "$1/images/k0s-images.tar"
    if grep -q '^nameserver[[:space:]]*127\.' /etc/resolv.conf; then
        ip address show dev lo | grep -qF $DNS_RELAY/ || ip address add $DNS_RELAY/32 dev lo scope link
        export K0S_DNS_RELAY=$DNS_RELAY
    fi
    if [ -e /sys/fs/cgroup/cgroup.controllers ] && [ ! -e /sys/fs/cgroup/cgroup.type ]; then
        echo "warning: this container shares the host's cgroups, so two nodes on this host would remove each other's pods: add --cgroupns=private" >&2
    fi
}

if [ -n "${K0S_CONFIG:-}" ]; then
    mkdir -p /etc/k0s
    (umask 077 && printf '%s\n' "$K0S_CONFIG" >/etc/k0s/config.yaml)
    [ -e /etc/k0s/k0s.yaml ] || ln -s config.yaml /etc/k0s/k0s.yaml
    unset K0S_CONFIG
fi

case ${1:-} in
    '')
        set -- k0s controller
        # Do not enable the worker on a controller that has already run without it.
        if can_run_pods && { [ -d /var/lib/k0s/kubelet ] || [ ! -e /var/lib/k0s/pki/ca.crt ]; }; then
            set -- "$@" --enable-worker --no-taints
        fi
        ;;
    controller | worker) set -- k0s "$@" ;;
esac
case " $* " in
    *'k0s worker '* | *' --enable-worker'* | *' --single'*) ! can_run_pods || prepare_node "$(data_dir "$@")" ;;
esac

# tini reaps the processes that containerd leaves to process 1.
exec tini-static -s -- "$@"
