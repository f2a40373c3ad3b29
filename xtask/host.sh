#!/usr/bin/env bash
# Runs a command as root on a "host" of its own: network, mounts, processes and cgroups are separate from this machine's. What it
# writes to /etc, /opt, /usr and /var lands in DIR/host, /run is empty, and every process it has started ends with it.
#
# Usage: xtask/host.sh DIR COMMAND...   The host's address is in $K0S_HOST_ADDRESS; this machine reaches it, nothing else does.
#        xtask/host.sh --enter DIR COMMAND...   Runs another command on the host that was started with DIR.
#        xtask/host.sh --check          Exit status 0 if this works here, else says what is missing.
#
# Variables: K0S_HOST_NAME     host name inside; by default that of this machine
#            K0S_HOST_BRIDGE   bridge that connects this host with others; this machine then does not reach it
#
# Three stages, because each kind of separation needs the one before: `outside` makes cgroups and a network cable, `between` mounts,
# `inside` is process 1 and runs the command.
set -euo pipefail

self=$(realpath "$0")
# Settings of the whole machine that the kubelet wants to change. Inside, they look as if it had.
readonly KUBELET_SETTINGS="vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000"

# Each cgroup hierarchy as "directory type options", such as "/sys/fs/cgroup/cpu cgroup rw,relatime,cpu".
hierarchies() { awk '$3 ~ /^cgroup2?$/ && !seen[$2]++ { print $2, $3, $4 }' /proc/mounts; }

# The options that mount a version 1 hierarchy again.
controllers() { tr , '\n' <<<"$1" | grep -vE '^(r[ow]|relatime|nosuid|nodev|noexec|xattr|nsdelegate|memory_.*|release_agent=.*)$' | paste -sd,; }

missing() {
    local tool
    [ "$(id -u)" = 0 ] || { echo "root"; return; }
    for tool in ip unshare nsenter mount; do
        command -v "$tool" >/dev/null || { echo "the program $tool"; return; }
    done
    [ -n "$(hierarchies)" ] || { echo "cgroups, which are not mounted"; return; }
    hierarchies | while read -r dir _; do
        mkdir "$dir/k0s-check-$$" 2>/dev/null && rmdir "$dir/k0s-check-$$" && continue
        echo "permission to make cgroups in $dir"
        break
    done
    unshare --mount --net --pid --ipc --uts --cgroup --fork true 2>/dev/null || { echo "permission to make namespaces"; return; }
    local scratch
    scratch=$(mktemp -d "${1:-/tmp}/k0s-check-XXXXXX")
    mkdir "$scratch/upper" "$scratch/work"
    unshare --mount mount -t overlay overlay -o "lowerdir=/etc,upperdir=$scratch/upper,workdir=$scratch/work" /etc 2>/dev/null ||
        echo "overlay mounts on the file system of ${1:-/tmp}"
    rm -rf "$scratch"
}

# One for each DIR, on the whole machine.
cgroup_of() { echo "k0s-host-$(cksum <<<"$1" | cut -d' ' -f1)"; }

outside() {
    local dir=$1 number error cgroup hierarchy setting status=0
    mkdir -p "$dir/host/.work"
    dir=$(realpath "$dir")
    rm -f "$dir/host/.work/process"
    shift
    # k0s loads this module. From then on, packets on all bridges of this machine would pass through its packet filter, and virtual
    # machines could lose their network.
    if [ ! -e /proc/sys/net/bridge ] && modprobe br_netfilter 2>/dev/null; then
        nsenter --net=/proc/1/ns/net sh -c 'for setting in /proc/sys/net/bridge/bridge-nf-call-*; do echo 0 >"$setting"; done' || true
    fi
    # The name of the cable claims the number. The first attempt is the same at every start.
    number=$(($(cksum <<<"$dir" | cut -d' ' -f1) % 250))
    until error=$(ip link add "k0s$number" type veth peer name "k0s$number-in" 2>&1); do
        [[ $error == *"File exists"* ]] || { echo "$error" >&2; exit 1; }
        number=$(((number + 1) % 250))
    done
    cgroup=$(cgroup_of "$dir")
    export K0S_HOST_ADDRESS=10.199.$number.2 K0S_HOST_NUMBER=$number K0S_HOST_OUTSIDE=$$
    if [ -n "${K0S_HOST_BRIDGE:-}" ]; then
        ip link set "k0s$number" master "$K0S_HOST_BRIDGE"
    else
        ip address add "10.199.$number.1/30" dev "k0s$number"
    fi
    ip link set "k0s$number" up
    trap 'rm -f "$dir/host/.work/process"; clean "$number" "$cgroup"' EXIT
    # A process group of its own gets each signal once, from here.
    set -m
    (
        # With version 2, systemd enables only those controllers that its units ask for.
        for controller in $(cat /sys/fs/cgroup/cgroup.controllers 2>/dev/null); do
            { echo "+$controller" >/sys/fs/cgroup/cgroup.subtree_control; } 2>/dev/null || true
        done
        for hierarchy in $(hierarchies | cut -d' ' -f1); do
            mkdir -p "$hierarchy/$cgroup"
            # Empty in a new group of version 1, which then takes no process.
            for setting in cpuset.cpus cpuset.mems; do
                [ ! -e "$hierarchy/$setting" ] || cat "$hierarchy/$setting" >"$hierarchy/$cgroup/$setting"
            done
            echo 0 >"$hierarchy/$cgroup/cgroup.procs"
        done
        exec unshare --mount --net --ipc --uts --cgroup --propagation private "$self" between "$dir" "$@"
    ) &
    local child=$!
    trap 'kill -TERM -- "-$child" 2>/dev/null' TERM INT HUP
    while kill -0 "$child" 2>/dev/null; do
        status=0
        wait "$child" || status=$?
    done
    exit "$status"
}

# The kernel needs a moment to end the last processes.
clean() {
    ip link delete "k0s$1" 2>/dev/null || true
    local dir attempt
    for dir in $(hierarchies | cut -d' ' -f1); do
        for attempt in $(seq 50); do
            [ -d "$dir/$2" ] || break
            find "$dir/$2" -depth -type d -exec rmdir {} + 2>/dev/null && break
            sleep 0.1
        done
    done
}

between() {
    local dir=$1 name prefix=30 router=10.199.$K0S_HOST_NUMBER.1
    local cable="k0s$K0S_HOST_NUMBER-in"
    # No machine has this address. Without any route, not even the addresses of services could be used.
    [ -z "${K0S_HOST_BRIDGE:-}" ] || prefix=16 router=10.199.255.254
    nsenter --net="/proc/$K0S_HOST_OUTSIDE/ns/net" ip link set "$cable" netns $$
    ip link set lo up
    ip link set "$cable" name eth0
    ip address add "$K0S_HOST_ADDRESS/$prefix" dev eth0
    ip link set eth0 up
    ip route add default via "$router"
    # For pods there is no way out, and they are told at once: nobody answers behind that route, and a client would wait for 30 s.
    ip rule add iif kube-bridge priority 100 lookup main suppress_prefixlength 0
    ip rule add iif kube-bridge priority 101 unreachable
    [ -z "${K0S_HOST_NAME:-}" ] || echo "$K0S_HOST_NAME" >/proc/sys/kernel/hostname

    local resolv_conf mounts
    resolv_conf=$(cat /run/systemd/resolve/resolv.conf 2>/dev/null || cat /etc/resolv.conf)
    exec 9<"$dir"
    for name in etc opt usr var; do
        mkdir -p "$dir/host/$name" "$dir/host/.work/$name"
        mount -t overlay overlay -o "lowerdir=/$name,upperdir=$dir/host/$name,workdir=$dir/host/.work/$name" "/$name"
    done
    # DIR itself may be below one of them, and what is written there is meant to stay.
    mount --no-canonicalize --bind "/proc/$$/fd/9" "$dir"
    exec 9<&-
    mount -t tmpfs tmpfs /run
    rm -f /etc/resolv.conf
    echo "$resolv_conf" >/etc/resolv.conf
    mounts=$(hierarchies)
    mount -t sysfs sysfs /sys
    if [ "$(wc -l <<<"$mounts")" -gt 1 ]; then
        mount -t tmpfs cgroup /sys/fs/cgroup
    fi
    while read -r hierarchy type options; do
        mkdir -p "$hierarchy"
        if [ "$type" = cgroup2 ]; then
            mount -t cgroup2 cgroup2 "$hierarchy"
        else
            options=$(controllers "$options")
            mount -t cgroup -o "${options/#name=/none,name=}" cgroup "$hierarchy"
        fi
    done <<<"$mounts"
    if [ -e /sys/fs/cgroup/cgroup.subtree_control ]; then
        # Version 2 gives controllers to the children of a group only while the group itself has no process.
        mkdir -p /sys/fs/cgroup/k0s
        echo 0 >/sys/fs/cgroup/k0s/cgroup.procs
        sed 's/\([^ ]*\)/+\1/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control
    fi
    echo "$K0S_HOST_NUMBER $$" >"$dir/host/.work/process"
    exec unshare --pid --fork --kill-child --mount-proc "$self" inside "$@"
}

enter() {
    local dir number parent hierarchy attempt init= cgroup
    dir=$(realpath "$1")
    cgroup=$(cgroup_of "$dir")
    shift
    # The host may be starting.
    for attempt in $(seq 100); do
        read -r number parent 2>/dev/null <"$dir/host/.work/process" &&
            init=$(cut -d' ' -f1 "/proc/$parent/task/$parent/children" 2>/dev/null) && [ -n "$init" ] && break
        sleep 0.1
    done
    [ -n "$init" ] || { echo "no host runs with $dir" >&2; exit 1; }
    for hierarchy in $(hierarchies | cut -d' ' -f1); do
        echo 0 >"$hierarchy/$cgroup/cgroup.procs" 2>/dev/null || echo 0 >"$hierarchy/$cgroup/k0s/cgroup.procs"
    done
    export K0S_HOST_ADDRESS=10.199.$number.2
    exec nsenter --target "$init" --mount --net --ipc --uts --cgroup --pid "$@"
}

inside() {
    local dir=$1 setting file child status=0
    shift
    for setting in $KUBELET_SETTINGS; do
        file=$dir/host/.work/${setting%=*}
        [ "$(cat "/proc/sys/${setting%=*}")" != "${setting#*=}" ] || continue
        mkdir -p "$(dirname "$file")"
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    unset K0S_HOST_NUMBER K0S_HOST_OUTSIDE K0S_HOST_BRIDGE K0S_HOST_NAME
    "$@" &
    child=$!
    # The command gets the signals itself. This process adopts what others leave behind, and bash reaps it.
    trap : TERM INT HUP
    while kill -0 "$child" 2>/dev/null; do
        status=0
        wait "$child" || status=$?
    done
    exit "$status"
}

case ${1:-} in
    --check)
        found=$(missing "${2:-}" | head -n1)
        [ -z "$found" ] || { echo "$found"; exit 1; }
        ;;
    --enter) shift && enter "$@" ;;
    between | inside) "$@" ;;
    "" | -*) sed -n '2,11s/^# \{0,1\}//p' "$self" >&2; exit 2 ;;
    *) outside "$@" ;;
esac
