# shellcheck shell=bash
# Functions for docs/operating/datastore.md.
#
# Each storage has a cluster of one controller: controller-2 uses PostgreSQL, controller-3 MariaDB, and controller-4 an external etcd.
# controller-1 begins on SQLite, and later changes to the PostgreSQL database `converted`.

# shellcheck source=conformance/manual/databases.sh
. "$MANUAL/databases.sh"

# Waits until the current machine is ready, and checks the storage that its status names.
wait_for_datastore() {
    wait_until_ready
    here "k0s status | grep -x 'Datastore: $1' >/dev/null"
}

# Gives machines the programs sudoedit and createuser in versions that enter the password for the reader.
# The real createuser discards what was typed before its prompt. Without a terminal, it reads its standard input.
type_passwords_on() {
    local name
    for name; do
        at "$name" 'install /dev/stdin /usr/local/bin/sudoedit' <<END
#!/bin/sh
echo $DATABASE_PASSWORD >"\$1"
END
        at "$name" 'install /dev/stdin /usr/local/bin/createuser' <<END
#!/bin/sh
printf '%s\n' $DATABASE_PASSWORD $DATABASE_PASSWORD | setsid --wait /usr/bin/createuser "\$@"
END
    done
}

copy_database_ca() {
    local name
    for name; do at "$name" cp /run/shared/db-ca.crt /etc/k0s; done
}

# Starts the real etcd with TLS on the machine `etcd`, and gives the current machine the files of a client.
start_external_etcd() {
    new_machine etcd 192.0.2.7
    new_server_certificate etcd IP:192.0.2.7
    new_certificate -subj /CN=client -CA etcd-ca.crt -CAkey etcd-ca.key -keyout etcd-client.key -out etcd-client.crt
    at etcd bash -e <<'END'
cp /run/shared/etcd*.{crt,key} .
setsid --fork etcd --listen-client-urls https://192.0.2.7:2379 --advertise-client-urls https://192.0.2.7:2379 --client-cert-auth \
    --trusted-ca-file etcd-ca.crt --cert-file etcd.crt --key-file etcd.key </dev/null >etcd.log 2>&1
END
    eventually external_etcdctl endpoint health
    here 'install -D -m 600 -t /etc/k0s /run/machines/etcd/files/root/etcd-{ca.crt,client.crt,client.key}'
}

external_etcdctl() { at etcd etcdctl --endpoints https://192.0.2.7:2379 --cacert etcd-ca.crt --cert etcd-client.crt --key etcd-client.key "$@"; }

save_snapshot_of_external_etcd() { external_etcdctl snapshot save /run/shared/state.snapshot >/dev/null 2>&1; }

configure_postgres() {
    create_postgres_database converted
    give_database_files controller-1
    save /etc/k0s/k0s.yaml <<'END'
spec:
  storage:
    type: postgres
    kine:
      dataSource: postgres://k0s@db.example.com/converted?password_file=/etc/k0s/db-password
END
}

# Empties the database `kubernetes`, and puts the snapshot and the password file into the reader's directory.
prepare_empty_database() {
    in_postgres postgres <<<'DROP DATABASE kubernetes WITH (FORCE); CREATE DATABASE kubernetes OWNER k0s;'
    here cp /run/shared/state.snapshot /etc/k0s/db-password .
}

# Adds the settings of the page's block to spec.storage. They take effect at the next start.
add_to_storage_settings() { tail -n +3 | here 'cat >>/etc/k0s/k0s.yaml'; }

enable_fenced_failover() { here "sed -i 's/db-password/&\\&fenced_failover=true/' /etc/k0s/k0s.yaml"; }

# Writes and deletes a value that is larger than the default limit.
write_large_value() {
    here 'export ETCDCTL_ENDPOINTS=unix:///run/k0s/kine/kine.sock
        head -c 1800000 /dev/zero | tr -c x x | etcdctl put large; etcdctl del large' >/dev/null
}

# Replaces the database of the running controller with a copy that lacks the last write.
lose_commits() {
    in_postgres postgres <<<'CREATE DATABASE behind OWNER k0s;'
    at db sudo -u postgres pg_dump converted | in_postgres behind >/dev/null
    here k0s kubectl create configmap lost >/dev/null
    in_postgres postgres <<<'DROP DATABASE converted WITH (FORCE); ALTER DATABASE behind RENAME TO converted;'
}

wait_until_starts_are_refused() { eventually here "grep -q 'UPDATE kine_head SET format = 1' /var/log/service-k0scontroller.log"; }

wait_for_alarm() { eventually here "k0s etcd alarm list | grep $1"; }
