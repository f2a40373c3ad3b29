# shellcheck shell=bash
# Functions for docs/operating/controllers.md.

# The controllers that only a preparation starts do without these components, to save time.
readonly FEW_COMPONENTS=--disable-components=kube-controller-manager,kube-scheduler

join_small() { join_controller "$1" "$FEW_COMPONENTS" && eventually at controller-1 k0s etcd health; }

give_token() { at controller-1 k0s token create --role=controller --expiry=1h --wait | at "$1" 'cat >token'; }

# Removes a machine from the cluster of controller-1, and destroys the machine.
remove_member() {
    eventually at controller-1 k0s etcd leave --peer-address "$(cat "$SITE/machines/$1/address")"
    discard "$1"
}

is_no_member() { at controller-1 k0s etcd member-list | grep -v "$1"; }

uninstall() { at "$1" 'k0s stop; k0s reset' && discard "$1"; }

# Succeeds if the machine is the leader. Otherwise asks for the leadership on every member, because only the leader can give it away.
make_leader() {
    local id name
    at "$1" k0s etcd status | grep -x 'role: leader' && return
    id=$(at "$1" k0s etcd status -o json | python3 -c 'import json, sys; print(json.load(sys.stdin)["id"])')
    for name in controller-2 witness; do
        at "$name" etcdctl --endpoints unix:///run/k0s/kine/kine.sock move-leader "$id" || true
    done
    return 1
}

# Starts a second cluster, in which two controllers share an external etcd on the first of them.
share_an_etcd() {
    local url
    on "$1"
    url=http://$(cat "$SITE/machines/$1/address"):2379
    here "setsid --fork etcd --listen-client-urls $url --advertise-client-urls $url </dev/null >etcd.log 2>&1"
    eventually here etcdctl --endpoints "$url" endpoint health
    save /etc/k0s/k0s.yaml "$1" "$2" <<<"spec: {storage: {type: etcd, etcd: {externalCluster: {endpoints: ['$url'], etcdPrefix: k0s}}}}"
    here k0s install controller --start "$FEW_COMPONENTS"
    wait_until_ready
    here k0s token create --role=controller --expiry=1h --wait | at "$2" 'install -m 600 /dev/stdin /etc/k0s/token'
    at "$2" k0s install controller --token-file /etc/k0s/token --start "$FEW_COMPONENTS"
    wait_until_ready "$2"
    eventually here k0s kubectl get controlnode "$2"
    eventually here k0s kubectl -n kube-node-lease get lease "k0s-ctrl-$2"
}

# The witness needs a moment to notice that controller-4 has replaced controller-2.
witness_names_the_controllers() {
    { at witness k0s history list 2>&1 || true; } | grep 'controller controller-1 ([0-9.]*) or controller-4 ([0-9.]*)$'
}
