# shellcheck shell=bash
# Functions that run PostgreSQL and MariaDB on the machine `db`, which is also named db.example.com and has the address 192.0.2.5.
# A page's script loads them with `. "$MANUAL/databases.sh"`. None of them changes the current machine.
#
# For a database that is ready for controller-1, with the user k0s and the database kubernetes:
#
#     start_postgres; create_postgres_database; give_database_files controller-1
#     start_mariadb; create_mariadb_database; give_database_files controller-1
#
# Both servers offer TLS. The certificate of their CA is /run/shared/db-ca.crt on every machine.

readonly DATABASE_PASSWORD=example-password

# Creates the machine and the servers' certificate, unless they exist.
new_database_machine() {
    [ ! -d "$SITE/machines/db" ] || return 0
    new_machine db 192.0.2.5 db.example.com
    new_server_certificate db DNS:db.example.com,IP:192.0.2.5
    at db 'mkdir -p /etc/db; cp /run/shared/db.crt /etc/db/server.crt; cp /run/shared/db.key /etc/db/server.key'
}

# Starts PostgreSQL. The first call creates a server that allows only local logins. Its files are in /var/lib/postgresql/data.
start_postgres() {
    new_database_machine
    at db test -d /var/lib/postgresql/data || install_postgres
    at db install -d -o postgres /run/postgresql
    pg_ctl start --log /var/lib/postgresql/server.log
}

stop_postgres() { pg_ctl stop; }

pg_ctl() { at db sudo -u postgres "$(postgres_programs)/pg_ctl" --silent --pgdata /var/lib/postgresql/data "$@"; }

postgres_programs() { dirname "$(compgen -G '/usr/lib/postgresql/*/bin/initdb' | sort -V | tail -n 1)"; }

install_postgres() {
    at db bash -e <<END
# Debian's client programs would look for the data of the real machine's server.
rm -rf /etc/postgresql/*
install -d -o postgres /var/lib/postgresql
sudo -u postgres $(postgres_programs)/initdb --pgdata /var/lib/postgresql/data --auth=peer --no-sync -E UTF8 --locale=C >/dev/null
cd /var/lib/postgresql/data
install -o postgres -m 600 /etc/db/server.crt /etc/db/server.key .
# The default type of shared memory would leave files in the real machine's /dev/shm.
printf '%s\n' "listen_addresses = '*'" 'ssl = on' 'shared_buffers = 32MB' 'dynamic_shared_memory_type = sysv' >>postgresql.conf
END
}

# Runs the SQL of the standard input as the administrator. The argument is the database.
in_postgres() { at db sudo -u postgres psql --quiet --no-align --tuples-only --set ON_ERROR_STOP=1 "${1:-kubernetes}"; }

# Appends the standard input to pg_hba.conf. The server reads that file at its next reload.
add_to_pg_hba() { at db 'cat >>/var/lib/postgresql/data/pg_hba.conf'; }

# Arguments, all optional: the database, its owner, and the owner's password. The owner can log in from every machine.
create_postgres_database() {
    local database=${1:-kubernetes} user=${2:-k0s} password=${3:-$DATABASE_PASSWORD}
    add_to_pg_hba <<<"host $database $user 192.0.2.0/24 scram-sha-256"
    in_postgres postgres >/dev/null <<END
SELECT 'CREATE USER $user' WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = '$user') \\gexec
ALTER USER $user PASSWORD '$password';
CREATE DATABASE $database OWNER $user;
SELECT pg_reload_conf();
END
}

# Starts MariaDB. The first call creates a server that allows only local logins.
start_mariadb() {
    new_database_machine
    at db test -d /var/lib/mysql || install_mariadb
    at db 'install -d -o mysql /run/mysqld; setsid --fork mariadbd --user=mysql </dev/null >>/var/log/mariadb.log 2>&1'
    eventually in_mariadb mysql </dev/null
}

stop_mariadb() { at db 'mariadb-admin shutdown'; }

install_mariadb() {
    at db bash -e <<'END'
install -d -o mysql /var/lib/mysql
install -o mysql -m 600 /etc/db/server.crt /etc/db/server.key /etc/mysql
printf '%s\n' '[mysqld]' bind-address=0.0.0.0 skip-name-resolve innodb-buffer-pool-size=32M innodb-log-file-size=16M \
    ssl-cert=/etc/mysql/server.crt ssl-key=/etc/mysql/server.key >/etc/mysql/mariadb.conf.d/90-test.cnf
mariadb-install-db --user=mysql --skip-test-db >/var/log/mariadb.log 2>&1 || { cat /var/log/mariadb.log && exit 1; }
END
}

# Runs the SQL of the standard input as the administrator. The argument is the database.
in_mariadb() { at db mariadb --batch --skip-column-names "${1:-kubernetes}"; }

# Takes the same arguments as create_postgres_database.
create_mariadb_database() {
    local database=${1:-kubernetes} user=${2:-k0s} password=${3:-$DATABASE_PASSWORD}
    in_mariadb mysql <<END
CREATE DATABASE $database;
CREATE USER IF NOT EXISTS '$user'@'192.0.2.%' IDENTIFIED BY '$password';
GRANT ALL ON $database.* TO '$user'@'192.0.2.%';
END
}

# Gives machines the files /etc/k0s/db-password and /etc/k0s/db-ca.crt.
give_database_files() {
    local name
    for name in "${@:-$(current)}"; do
        at "$name" 'install -D -m 600 /dev/stdin /etc/k0s/db-password; cp /run/shared/db-ca.crt /etc/k0s' <<<"$DATABASE_PASSWORD"
    done
}
