# shellcheck shell=bash
# Functions for docs/operating/move.md. The clusters have no nodes, so they run only the Kubernetes API.

# shellcheck source=conformance/manual/databases.sh
. "$MANUAL/databases.sh"

start_cluster_and_database() {
    start_postgres
    create_postgres_database kubernetes
    give_database_files controller-{1,2,3}
    start_three_controllers "$API_ALONE"
    here k0s kubectl create configmap before >/dev/null
}

# Starts a second cluster on controller-4, with the real etcd on the same machine.
start_controller_on_external_etcd() {
    on controller-4
    here 'setsid --fork etcd --listen-peer-urls http://127.0.0.1:12380 </dev/null >etcd.log 2>&1'
    eventually here etcdctl endpoint health
    save /etc/k0s/k0s.yaml <<<"spec: {storage: {etcd: {externalCluster: {endpoints: ['http://127.0.0.1:2379'], etcdPrefix: /registry}}}}"
    here k0s install controller --start "$API_ALONE"
    wait_until_ready
}

# The page has removed the old data of its move. A rollback needs a new move from raft to PostgreSQL.
move_to_raft_and_back() {
    on controller-1
    here "k0s datastore move --to raft; k0s datastore prune
        k0s datastore move --to postgres --data-source 'postgres://k0s@db.example.com/kubernetes?password_file=/etc/k0s/db-password'"
}

# Saves the page's block as k0s.yaml on all controllers. Later steps need scheduled backups and encrypted Secrets.
save_with_backups_and_encryption() {
    mkdir backups
    { cat && printf '  %s\n' 'backup: {target: /run/shared/backups}' 'api: {encryptSecrets: true}'; } |
        save /etc/k0s/k0s.yaml controller-{1,2,3}
}

# Runs the page's etcdutl command for further controllers.
restore_export_on() {
    local name cluster=controller-1=https://192.0.2.11:2380,controller-2=https://192.0.2.12:2380,controller-3=https://192.0.2.13:2380
    for name; do
        at "$name" etcdutl snapshot restore /root/export.db --name "$name" --initial-cluster "$cluster" \
            --initial-advertise-peer-urls "https://192.0.2.1${name#*-}:2380" --data-dir /var/lib/k0s/etcd 2>etcdutl.log ||
            { cat etcdutl.log && return 1; }
    done
}

# Our k0s stands in for upstream's binary. It runs the real etcd if the data directory has that program and a member of a larger cluster.
imitate_upstream() {
    local name
    save /etc/k0s/k0s.yaml "$@" <<<'spec: {storage: {type: etcd}}'
    for name; do
        ln "$SITE/k0s" "$SITE/machines/$name/files/root/k0s-upstream"
        at "$name" ln -s /run/programs/etcd /var/lib/k0s/bin/etcd
    done
}

# Waits until the controllers are ready on the real etcd, and checks that an object from the beginning of the page is still there.
wait_for_etcd() {
    wait_until_ready "$@"
    at "$1" "k0s status | grep \"upstream's etcd\"; k0s kubectl get configmap before" >/dev/null
}
