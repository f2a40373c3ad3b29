#!/usr/bin/env bash
# The first process of a test machine. It turns a host of xtask/host.sh into the kind of machine that the manual describes.
#
# Usage: boot.sh DIR ADDRESS
set -euo pipefail
dir=$1 address=$2

ip address flush dev eth0
ip address add "$address/24" dev eth0
ip route replace default via 192.0.2.1
echo 'nameserver 192.0.2.1' >/etc/resolv.conf

show() { mkdir -p "$2" && mount --bind "$1" "$2"; }
mkdir -p /run/systemd/system /etc/systemd/system
cp -r "$MANUAL/bin" /run/stand-ins
show "$SITE/programs" /run/programs
show "$SITE/shared" /run/shared
show "$SITE/machines" /run/machines
show "$CHECKOUT" /run/checkout
show "$HOME" /run/outside-home
mount --bind "$SITE/hosts" /etc/hosts
# containerd cannot keep its snapshots on the overlay file system of /var. The mount on /tmp hides $dir, so it comes last.
for path in var/lib root home srv mnt tmp; do
    mkdir -p "$dir/files/$path"
    mount --bind "$dir/files/$path" "/$path"
done
chmod 1777 /tmp

for unit in /etc/systemd/system/enabled/*; do
    [ ! -e "$unit" ] || env -i PATH="$MACHINE_PATH" systemctl start "${unit##*/}"
done
touch /run/booted
exec sleep infinity
