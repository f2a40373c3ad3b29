#!/bin/bash
# Starts k0s in the virtual machine of vm-small.sh, and reports the machine's memory.
set -euo pipefail
[ "$0" = /root/vm-check.sh ] || { echo "this runs only inside of vm.sh" >&2 && exit 2; }
export PATH=/usr/local/bin:/usr/sbin:/usr/bin HOME=/root
cd /root

mkdir -p /var/lib/k0s/images
ln ./*.tar /var/lib/k0s/images
(umask 077 && tr -d '\0' </dev/vdb >token)
if [ -s token ]; then
    k0s install worker --token-file /root/token --start
else
    k0s install controller --single --start
    until [ -s /var/lib/k0s/pki/admin.conf ]; do sleep 5; done
    dd if=/var/lib/k0s/pki/admin.conf of=/dev/vdb conv=fsync status=none
fi
while sleep 10; do
    awk '/^(MemTotal|MemAvailable|AnonPages|SUnreclaim):/ { printf "%s %d MB  ", $1, $2 / 977 } END { print "" }' /proc/meminfo
done
