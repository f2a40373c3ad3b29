# shellcheck shell=bash
# Functions for docs/operating/firewalls.md.

# Gives two empty machines a firewall that drops all new connections.
close_firewalls() {
    local name
    unpack_nft
    for name in controller-1 worker-1; do
        at "$name" 'install -m 755 /run/shared/nft /usr/local/bin/nft'
        at "$name" "nft 'table inet filter {
            chain input { type filter hook input priority 0; policy drop; iif lo accept; ct state established,related accept; }
            chain forward { type filter hook forward priority 0; policy drop; }
        }'"
        # k0s must warn about this firewall, or the page's check would prove nothing.
        at "$name" "k0s sysinfo | grep 'inet filter drops'"
    done
}

# The machine that runs the test need not have nft, so a temporary machine takes the program from the image of kube-proxy.
unpack_nft() {
    at unpacker 'setsid --fork containerd </dev/null >/tmp/containerd.log 2>&1'
    eventually at unpacker ctr version
    # shellcheck disable=SC2016 # The machine's shell expands these words.
    at unpacker 'export CONTAINERD_SUPPRESS_DEPRECATION_WARNINGS=1
        ctr images import --local --no-unpack /run/programs/k0s-images.tar
        ctr images mount "$(ctr images ls -q | grep /kube-proxy:)" /mnt
        cp -a /mnt /run/shared/kube-proxy' >/dev/null
    discard unpacker
    printf '#!/bin/sh\nexec /usr/sbin/chroot /run/shared/kube-proxy /usr/sbin/nft "$@"\n' >nft
}

# Starts a cluster in which both machines run pods, and waits for its system pods.
start_two_nodes() {
    add_images controller-1
    start_controller --enable-worker --no-taints
    join_worker worker-1
    eventually here k0s kubectl top node worker-1
}
