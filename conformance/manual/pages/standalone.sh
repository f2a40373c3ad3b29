# shellcheck shell=bash
# Functions for docs/operating/standalone.md.

# shellcheck source=conformance/manual/databases.sh
. "$MANUAL/databases.sh"

create_databases() {
    start_postgres
    create_postgres_database kubernetes kine secret
    start_mariadb
    create_mariadb_database kubernetes kine secret
    trust db-ca.crt controller-1
}

write_a_key() { here 'etcdctl put greeting hello >/dev/null; etcdctl get greeting | grep -x hello >/dev/null'; }

# The arguments are the members' client ports.
wait_for_members() {
    local port
    for port; do eventually here etcdctl --endpoints "127.0.0.1:$port" endpoint health; done
}

# Kills the member that has this client port. Its shell must die too, or it would save its outdated variables for the next command.
kill_member() {
    local pid
    pid=$(here "ss -Hltnp 'sport = :$1'" | grep -oP 'pid=\K\d+')
    here "kill -KILL -- -\$(cut -d' ' -f5 /proc/$pid/stat)"
    wait_for_members 12379 22379
}
