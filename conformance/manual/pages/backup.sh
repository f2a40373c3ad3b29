# shellcheck shell=bash
# Functions for docs/operating/backup.md.
#
# The cluster begins on controller-1 and controller-2. "Restore" brings it up on the new machine controller-3, and "Restore in place"
# brings it back to controller-1. At the end, controller-2 joins with its token file, and controller-3 joins without having had one.

# Gives a machine the directory of the scheduled backups, which all controllers share.
share_target() { at "$1" 'mkdir -p /run/shared/backup /mnt/backup; mount --bind /run/shared/backup /mnt/backup'; }

start_cluster() {
    share_target controller-1
    share_target controller-2
    save /etc/k0s/k0s.yaml controller-1 controller-2 <<<'spec: {backup: {target: /mnt/backup}}'
    start_controller
    join_controller controller-2
    join_worker worker-1
    here k0s kubectl create namespace shop
    # This Node stands for a machine that is lost after the backup.
    here k0s kubectl create -f - <<<'{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "worker-2"}}'
}

note_archive() { use k0s_backup_2027-01-15T08_00_00_000Z.tar.gz "$(here ls /var/backups/k0s)"; }

## The standalone datastore

# Arguments: name, command.
start_service() {
    printf '[Service]\nExecStart=%s\n' "$2" | save "/etc/systemd/system/$1.service"
    here systemctl start "$1"
}

start_standalone_server() {
    discard_all
    on server
    start_service kine 'kine --endpoint sqlite:///tmp/state.db --listen-address 127.0.0.1:2379'
    eventually here etcdctl put greeting hello
}

readonly MEMBERS=a=http://127.0.0.1:12380,b=http://127.0.0.1:22380,c=http://127.0.0.1:32380

# Gives the terminal the link and the variable from docs/operating/standalone.md.
set_up_group() { here "ln -s /usr/local/bin/kine etcd; echo CLUSTER=$MEMBERS >>.shell"; }

# Does for another member what the page does for member `a`. Arguments: the member's name, and the first digit of its ports.
restore_member() {
    local client=http://127.0.0.1:${2}2379 peer=http://127.0.0.1:${2}2380
    here kine snapshot restore state.snapshot --data-dir "$1-restored.etcd"
    start_service "$1" "/root/etcd --name $1 --data-dir /root/$1-restored.etcd --initial-cluster $MEMBERS \
        --initial-cluster-token restored --listen-client-urls $client --advertise-client-urls $client \
        --listen-peer-urls $peer --initial-advertise-peer-urls $peer"
}
