# shellcheck shell=bash
# Functions for docs/operating/takeover.md.
#
# The k0s project's own binary is not available. A script stands in for it, which runs the real etcd on the same files as upstream k0s.

# shellcheck source=conformance/manual/databases.sh
. "$MANUAL/databases.sh"

readonly NEW_BINARY=k0s-v1.37.3+k0s.102-amd64

## Upstream k0s

# Moves our k0s to the reader's directory, and puts the script in its place. Further arguments are flags for etcd.
install_upstream() {
    at "$1" "cp /usr/local/bin/k0s $NEW_BINARY; install /dev/stdin /usr/local/bin/k0s" <<END
#!/bin/sh
service=\$(basename /etc/systemd/system/k0s*.service)
case \$1 in
    start | stop) exec systemctl \$1 \$service ;;
    worker) exec sleep infinity ;;
    controller) cd /var/lib/k0s && exec bin/etcd ${*:2} ;;
    *) exit 1 ;;
esac
END
}

address_of() { cat "$SITE/machines/$1/address"; }

# Starts one cluster on the named machines, and stores a ConfigMap in its etcd.
start_upstream_controllers() {
    local name url members=
    for name; do
        on "$name"
        members+=,$name=https://$(address_of "$name"):2380
    done
    for name; do
        on "$name"
        url=https://$(address_of "$name"):2380
        save /etc/k0s/k0s.yaml <<<'spec: {storage: {type: etcd}}'
        [ "$name" = "$1" ] || at "$1" tar -cP /var/lib/k0s/pki | here tar -xP
        # Only the cluster of one controller gets a worker.
        here k0s install controller --config /etc/k0s/k0s.yaml ${2:+"$API_ALONE"}
        here 'k0s controller --init-only >init.log 2>&1; ln -s /run/programs/etcd /var/lib/k0s/bin/etcd'
        install_upstream "$name" --data-dir=etcd --name="$name" --initial-cluster="${members#,}" --listen-peer-urls="$url" \
            --initial-advertise-peer-urls="$url" --peer-client-cert-auth --peer-trusted-ca-file=pki/etcd/ca.crt \
            --peer-cert-file=pki/etcd/peer.crt --peer-key-file=pki/etcd/peer.key
    done
    for name; do at "$name" k0s start; done
    wait_for_upstream_etcd "$@"
    on "$1"
    here etcdctl put /registry/configmaps/default/before >/dev/null \
        <<<'{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "before", "namespace": "default"}}'
}

wait_for_upstream_etcd() {
    local name
    for name; do eventually at "$name" etcdctl endpoint health; done
}

check_old_object() { here k0s kubectl get configmap before >/dev/null; }

# The script does not join the cluster, so the worker joins when our k0s first starts.
start_upstream_worker() {
    add_images "$1"
    at controller-1 k0s token create --role=worker | at "$1" 'install -D -m 600 /dev/stdin /etc/k0s/token'
    at "$1" k0s install worker --token-file /etc/k0s/token
    install_upstream "$1"
    at "$1" k0s start
}

wait_for_system_pods() {
    wait_until_ready worker-1
    eventually here k0s kubectl top node worker-1
    eventually here k0s kubectl wait --namespace kube-system --for=condition=Ready pods --all
}

replace_binary_on() {
    local name
    for name; do
        at "$name" "cp /usr/local/bin/k0s k0s-upstream; k0s stop; install -m 755 $NEW_BINARY /usr/local/bin/k0s; k0s start"
        wait_until_ready "$name"
    done
}

## Standalone servers. They run on the machine `server`, and have the key `greeting`.

# Arguments: the service's name, the program to install under that name, and its flags.
start_service() {
    here "install /run/programs/$2 /usr/local/bin/$1"
    printf '[Service]\nExecStart=/usr/local/bin/%s %s\n' "$1" "${*:3}" | save "/etc/systemd/system/$1.service"
    here systemctl start "$1"
    eventually here etcdctl put greeting hello
}

# Arguments: the service's name, and a script for sed.
edit_service() { here "sed -i '$2' /etc/systemd/system/$1.service"; }

wait_for_greeting() { eventually here 'etcdctl get greeting | grep -x hello'; }

# Arguments: the service's name, and a text that its log must contain.
check_takeover() {
    wait_for_greeting
    here "grep -q '$2' /var/log/service-$1.log"
}

start_real_etcd() {
    on server
    here cp /usr/local/bin/kine .
    start_service etcd etcd --data-dir /var/lib/etcd --wal-dir /mnt/etcd-wal
}

start_go_kine() {
    install_sqlite3
    here 'rm -rf /var/lib/kine; mkdir /var/lib/kine'
    start_service kine go-kine --endpoint sqlite:///var/lib/kine/state.db
}

# The page has dropped the safety copy, so the rollback needs a new takeover.
take_over_again() {
    wait_for_greeting
    here systemctl stop kine
    start_go_kine
    here 'systemctl stop kine; install kine /usr/local/bin/kine; systemctl start kine'
    wait_for_greeting
}

# The tests do not require the program sqlite3, so Python's module of that name runs the page's statements.
install_sqlite3() {
    here 'install /dev/stdin /usr/local/bin/sqlite3' <<'END'
#!/usr/bin/python3
import sqlite3, sys
database, script = sqlite3.connect(sys.argv[1]), sys.argv[2]
if script.startswith(".backup "):
    database.backup(sqlite3.connect(script.split()[1]))
else:
    database.executescript(script)
database.close()
END
}

# In PostgreSQL and in MariaDB: takes over a new database of the Go kine, and runs the page's SQL in it. The program that the
# argument names must then find the key. The argument also names the database.
after_takeover_of_each_server() {
    local sql database=${1/-/_} login=k0s:$DATABASE_PASSWORD server endpoint
    sql=$(cat)
    [ -d "$SITE/machines/db" ] || { start_postgres && start_mariadb; }
    for server in postgres mariadb; do
        endpoint="postgres://$login@db.example.com/$database"
        [ $server = postgres ] || endpoint="mysql://$login@tcp(db.example.com:3306)/$database"
        "create_${server}_database" "$database"
        ask_once go-kine "$endpoint" 'put greeting hello'
        ask_once kine "$endpoint" 'get greeting | grep -x hello'
        "in_$server" "$database" <<<"$sql"
        ask_once "$1" "$endpoint" 'get greeting | grep -x hello'
    done
}

# Arguments: program, endpoint, and a command of etcdctl. Runs the program on the machine `db` until that command has succeeded.
ask_once() {
    at db "echo \$\$ >kine.pid; exec $1 --endpoint '$2' >>kine.log 2>&1" &
    eventually at db "etcdctl $3"
    # shellcheck disable=SC2016 # The machine's shell expands these words.
    at db 'kill $(cat kine.pid)'
    # The exit status of a killed program does not matter here.
    wait $! || true
}
