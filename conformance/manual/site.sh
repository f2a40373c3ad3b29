#!/usr/bin/env bash
# The site of one page: a network 192.0.2.0/24 without a way to the outside, in which the page's machines run. machines.py calls this.
#
# Usage: SITE=DIR site.sh start      Runs the site until it gets SIGTERM.
#        SITE=DIR site.sh stop
#        SITE=DIR PAGE=NAME site.sh run CODE
#
# The site has its own network, mounts and processes. Its root file system is read-only except for DIR, so a page cannot change
# the machine that runs the test.
set -euo pipefail
MANUAL=$(dirname "$(realpath "$0")")
CHECKOUT=$(realpath "$MANUAL/../..")
export MANUAL CHECKOUT

start() {
    echo $$ >"$SITE/holder"
    mkdir -p "$SITE"/{machines,programs,shared,tmp}
    # Kubernetes' system users cannot enter the cache, so the programs are hard links or copies.
    local file
    for file in "${K0S_TEST_BIN_DIR:?}"/*; do
        [ ! -f "$file" ] || cp -Ll "$file" "$SITE/programs" 2>/dev/null || cp -L "$file" "$SITE/programs"
    done
    # The iptables programs are scripts that need this directory beside them.
    cp -r "$(dirname "$(realpath "$K0S_TEST_BIN_DIR/xtables-nft-multi")")/xtables" "$SITE/programs"
    # On the machines, `kine` is ours.
    mv "$SITE/programs/kine" "$SITE/programs/go-kine"
    # Pages may change these two files, so they are copies.
    cp "${K0S_TEST_K0S:?}" "$SITE/k0s"
    cp "${K0S_TEST_KINE:?}" "$SITE/kine"
    printf '127.0.0.1 localhost\n::1 localhost\n192.0.2.1 example.com\n' >"$SITE/hosts"
    echo controller-1 >"$SITE/current"
    # host.sh loads a kernel module, and must then see the real network to undo the module's side effect.
    [ -e /proc/sys/net/bridge ] || "$CHECKOUT/xtask/host.sh" "$SITE/tmp/first" true
    unshare --mount --net --pid --fork --kill-child --mount-proc "$0" inside &
    trap 'PAGE=none "$0" run discard_all; kill -KILL $!' TERM
    until [ -e "$SITE/ready" ]; do kill -0 $! && sleep 0.05 || exit 1; done
    cut -d' ' -f1 "/proc/$!/task/$!/children" >"$SITE/pid.new"
    mv "$SITE/pid.new" "$SITE/pid"
    wait || wait
}

# This is process 1 of the site. bash reaps the processes that it adopts.
inside() {
    mount --bind "$SITE" "$SITE"
    mount -o remount,bind,ro /
    mount --bind "$SITE/hosts" /etc/hosts
    ip link set lo up
    ip link add bridge type bridge
    ip address add 192.0.2.1/24 dev bridge
    ip link set bridge up
    # As a router without routes, the site refuses connections to the internet at once.
    echo 1 >/proc/sys/net/ipv4/ip_forward
    touch "$SITE/ready"
    sleep infinity &
    wait
}

stop() {
    local holder
    holder=$(cat "$SITE/holder")
    kill "$holder"
    while grep -qs '^State:.[^Z]' "/proc/$holder/status"; do sleep 0.1; done
    rm "$SITE/pid" "$SITE/ready"
}

with_functions() {
    cd "$SITE/shared"
    export TMPDIR=$SITE/tmp PYTHONPATH=$MANUAL
    unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY KUBECONFIG
    shopt -s inherit_errexit
    # shellcheck source=conformance/manual/functions.sh
    . "$MANUAL/functions.sh"
    # shellcheck disable=SC1090 # Each page has its own script.
    [ ! -e "$MANUAL/pages/$PAGE.sh" ] || . "$MANUAL/pages/$PAGE.sh"
    eval "$1"
}

case $1 in
    start | inside | stop) "$1" ;;
    run) exec nsenter --target "$(cat "$SITE/pid")" --mount --net --pid "$MANUAL/site.sh" with_functions "$2" ;;
    with_functions) with_functions "$2" ;;
esac
