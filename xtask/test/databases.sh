#!/usr/bin/env bash
# Installs the database servers that Debian does not have, once, if the machine has micromamba. A test reports a missing server itself.
#
# No server runs as root, and other users can't enter root's home. So root's copies are below /var/cache.
# conformance/testkit/src/database/engine.rs looks for them in the same places.
set -euo pipefail

cache=$K0S_CACHE_DIR
[ "$(id -u)" -ne 0 ] || cache=/var/cache/k0s-rs
umask 022

install() {
    local prefix=$cache/databases/$1
    [ ! -e "$prefix/installed" ] || return 0
    if ! command -v micromamba >/dev/null; then
        echo "$1 is not installed, because micromamba is not in PATH. The tests that need it are left out."
        return
    fi
    rm -rf "$prefix"
    if micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "${@:2}" </dev/null; then
        touch "$prefix/installed"
    else
        echo "micromamba could not install $1. The tests that need it are left out."
    fi
}

mkdir -p "$cache/databases"
exec 9>"$cache/databases/lock"
flock 9
install mysql-8.4 mysql-server=8.4 mysql-client=8.4
install postgresql-18 postgresql=18
