# shellcheck shell=bash
# Functions for docs/start.md.

# Gives the machine `box` a checkout, the compilers, and a cache in which everything is built. The terminal is then in the checkout.
check_out() {
    local home=$SITE/machines/box/files/root entry
    local cache=$home/.cache/k0s-rs
    on box
    # `make run` hides /run from its cluster.
    here mount --bind /run/outside-home /srv
    mkdir -p "$home/k0s" "$cache/upstream" "$cache/target/first"
    tar -c -C "$CHECKOUT" --exclude={.git,.run,./target} . | tar -x -C "$home/k0s"
    ln "$SITE/k0s" "$cache/target/first/k0s"
    cp "${CARGO_TARGET_DIR:?}/testing/xtask" "$cache/target/first"
    for entry in "${K0S_CACHE_DIR:?}"/upstream/*/; do ln -s "$(on_machines "$entry")" "$cache/upstream"; done
    cat >"$home/.shell" <<END
PATH=$(on_machines "$(rustc --print sysroot)")/bin:$(on_machines "$(go env GOROOT)")/bin:\$PATH
K0S_BUILT=/root/.cache/k0s-rs/target/first
cd /root/k0s
END
    # shellcheck disable=SC2016 # The machine's shell expands these words.
    here '. ./.shell; CARGO_MANIFEST_DIR=$PWD/xtask $K0S_BUILT/xtask node'
}

# Prints the path under which a test machine finds a path of the real machine.
on_machines() { echo "${1/#$HOME//srv}"; }

use_address_of_web_server() {
    local get='.cache/k0s-rs/target/first/k0s kubectl --data-dir k0s/.run get'
    use 10.199.58.2 "$(here "$get nodes -o 'jsonpath={..addresses[0].address}'")"
    use 30842 "$(here "$get service web -o 'jsonpath={..nodePort}'")"
}
