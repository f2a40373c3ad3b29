# shellcheck shell=bash
# Functions for docs/operating/firewalls.md.

# Starts a controller that runs pods. Then gives it and the empty machine worker-1 a firewall that drops all new connections.
start_with_closed_firewalls() {
    local name
    add_images controller-1
    start_controller --enable-worker --no-taints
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

# The machine that runs the test need not have nft, so this takes the program from the image of kube-proxy.
unpack_nft() {
    # shellcheck disable=SC2016 # The machine's shell expands these words.
    here 'k0s ctr images mount "$(k0s ctr images ls -q | grep /kube-proxy:)" /mnt >/dev/null
        cp -a /mnt /run/shared/kube-proxy
        k0s ctr images unmount --rm /mnt >/dev/null'
    printf '#!/bin/sh\nexec /usr/sbin/chroot /run/shared/kube-proxy /usr/sbin/nft "$@"\n' >nft
}
