#!/usr/bin/env bash
# Checks that the named tools are installed and new enough, and names the package to install for each that is not.
# Usage: xtask/prerequisites.sh [--install] TOOL...   (rust, go, gcc, c++, curl, python, postgresql, mariadb, pgbouncer, prometheus, shellcheck,
#        docker-registry, keepalived, minio, nftables)
# With --install it first installs missing tools with apt-get, if it runs as root and Debian has a package.
# The Makefile calls it before anything can be compiled, so it is not a part of xtask.
set -uo pipefail
cd "$(dirname "$0")/.."

missing=0
complain() {
    printf 'missing: %s\n         %s\n' "$1" "$2" >&2
    missing=1
}

# at_least WANTED FOUND: compares dotted versions.
at_least() { [ "$(printf '%s\n%s\n' "$1" "$2" | sort -V | head -n1)" = "$1" ]; }

check_rust() {
    local wanted tool found
    wanted=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
    for tool in cargo rustc; do
        found=$("$tool" --version 2>/dev/null | cut -d' ' -f2)
        [ -n "$found" ] && at_least "$wanted" "$found" && continue
        complain "$tool >= $wanted (found: ${found:-none})" "install it from https://rustup.rs, then: rustup update stable"
    done
}

check_go() {
    local wanted found
    wanted=$(sed -n 's/^minimum = "\(.*\)"$/\1/p' upstream/versions.toml)
    found=$(GOTOOLCHAIN=local go env GOVERSION 2>/dev/null)
    [ -n "$found" ] && at_least "$wanted" "${found#go}" && return
    complain "go >= $wanted (found: ${found:-none}); it compiles the Kubernetes binaries" \
        "install it from https://go.dev/dl/, or use the makers' own files: make run PROGRAMS=published"
}

check_kubernetes() {
    local minors
    minors=$(sed -n '/^\[\(minors\..*\|groups\.kubernetes\)\]/,/^version/s/^version = "\(.*\)\..*"$/\1/p' upstream/versions.toml | xargs)
    [ -z "${K0S_KUBERNETES:-}" ] || [[ " $minors " == *" $K0S_KUBERNETES "* ]] && return
    complain "Kubernetes $K0S_KUBERNETES in upstream/versions.toml" "set KUBERNETES to one of: $minors"
}

check_gcc() {
    command -v gcc >/dev/null && return
    complain "gcc; it compiles SQLite and the TLS library" "apt-get install gcc libc6-dev"
}

check_cxx() {
    command -v c++ >/dev/null && return
    complain "c++; it compiles the fuzzer" "apt-get install g++"
}

check_curl() {
    command -v curl >/dev/null && return
    complain "curl; it fetches release binaries" "apt-get install curl"
}

# A virtual environment needs ensurepip, which Debian has in a package of its own.
has_python() { python3 -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 10))' 2>/dev/null; }

check_python() {
    has_python && return
    complain "python3 >= 3.10 with venv; tests run Python's etcd clients" "apt-get install python3-venv"
}

has_postgresql() { compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null; }

check_postgresql() {
    has_postgresql && return
    complain "PostgreSQL's server; tests start one of their own" "apt-get install postgresql"
}

check_mariadb() {
    command -v mariadbd >/dev/null && return
    complain "MariaDB's server; tests start one of their own" "apt-get install mariadb-server"
}

check_pgbouncer() {
    command -v pgbouncer >/dev/null && return
    complain "pgbouncer; tests put it before PostgreSQL" "apt-get install pgbouncer"
}

check_prometheus() {
    command -v prometheus >/dev/null && command -v promtool >/dev/null && return
    complain "Prometheus with promtool; a test scrapes controllers with it" "apt-get install prometheus"
}

check_shellcheck() {
    command -v shellcheck >/dev/null && return
    complain "shellcheck; make lint checks shell scripts with it" "apt-get install shellcheck"
}

check_keepalived() {
    command -v keepalived >/dev/null && return
    complain "keepalived; a long test shares an address with it" "apt-get install keepalived"
}

check_nftables() {
    command -v nft >/dev/null && return
    complain "nft; a long test sets up firewalls with it" "apt-get install nftables"
}

check_minio() {
    command -v minio >/dev/null && return
    complain "minio; a long test saves backups to it" "micromamba install --channel conda-forge minio-server"
}

check_docker_registry() {
    command -v docker-registry >/dev/null && return
    complain "docker-registry; tests get images and charts from it" "apt-get install docker-registry"
}

install_with_apt() {
    local tool packages=()
    for tool in "$@"; do
        case $tool in
            gcc | curl | pgbouncer | prometheus | shellcheck | docker-registry | keepalived) command -v "$tool" >/dev/null || packages+=("$tool") ;;
            nftables) command -v nft >/dev/null || packages+=(nftables) ;;
            python) has_python || packages+=(python3-venv) ;;
            c++) command -v c++ >/dev/null || packages+=(g++) ;;
            postgresql) has_postgresql || packages+=(postgresql) ;;
            mariadb) command -v mariadbd >/dev/null || packages+=(mariadb-server) ;;
        esac
    done
    [ ${#packages[@]} -eq 0 ] || [ "$(id -u)" -ne 0 ] || ! command -v apt-get >/dev/null && return
    case " ${packages[*]} " in *" gcc "*) packages+=(libc6-dev) ;; esac
    export DEBIAN_FRONTEND=noninteractive
    apt-get -qq update && apt-get -qq install -y --no-install-recommends ca-certificates "${packages[@]}"
}

if [ "${1:-}" = --install ]; then
    shift
    install_with_apt "$@" </dev/null
fi
check_kubernetes
for tool in "$@"; do
    tool=${tool//-/_}
    "check_${tool//+/x}"
done
exit "$missing"
