# shellcheck shell=bash
# Functions for docs/operating/upgrade.md.

# shellcheck source=conformance/manual/releases.sh
. "$MANUAL/releases.sh"

readonly ALL_MACHINES=(controller-1 controller-2 witness-1 worker-1)

# Starts two controllers, a witness and a worker. Each machine has the next release's binary in /root.
start_cluster() {
    local name
    publish_next_release
    trust releases-ca.crt "${ALL_MACHINES[@]}"
    for name in "${ALL_MACHINES[@]}"; do ln "$PUBLISHED/$(next_binary)" "$SITE/machines/$name/files/root"; done
    start_controller
    join_controller controller-2
    join_controller witness-1 --witness
    join_worker worker-1
}

# Waits until all machines are ready, and the add-ons work.
wait_for_cluster() {
    wait_until_ready "${ALL_MACHINES[@]}"
    at controller-1 'k0s check --timeout=5m' >"$SITE/tmp/check.log" 2>&1 || { cat "$SITE/tmp/check.log" && return 1; }
}

# Arguments: machine, and flags for `k0s upgrade`.
upgrade() {
    at "$1" k0s upgrade "./$(next_binary)" "${@:2}"
    wait_until_ready "$1"
}

# Upgrades the cluster again after its rollback. Only the first controller needs a trial, for the backup that comes with it.
upgrade_all() {
    local name
    wait_until_ready "${ALL_MACHINES[@]}"
    upgrade controller-1
    for name in "${ALL_MACHINES[@]:1}"; do upgrade "$name" --no-trial; done
}

# Checks that the machines have installed the old release and run it.
expect_old_release() {
    local name own
    own=$("$SITE/k0s" version)
    for name in "${@:-${ALL_MACHINES[@]}}"; do
        wait_until_ready "$name"
        at "$name" "test \$(k0s version) = $own; k0s status | grep -Fx 'Version: $own'" >/dev/null
    done
}
