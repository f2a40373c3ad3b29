# shellcheck shell=bash
# Functions for docs/operating/operations.md.

# shellcheck source=conformance/manual/releases.sh
. "$MANUAL/releases.sh"

# Starts a controller, upgrades it so that it has a release to roll back to, and begins a rotation that restarts nothing.
upgrade_and_begin_a_rotation() {
    publish_next_release
    start_controller "$API_ALONE"
    here k0s upgrade --no-trial "/run/shared/www/k0s/$(next_binary)"
    wait_until_ready
    here k0s certificate rotate --ca=datastore
    eventually here "k0s status | grep 'in the phase Waiting'"
}

rollback_is_refused() {
    if here k0s upgrade --rollback >refusal.txt 2>&1; then echo 'the rollback was not refused' && return 1; fi
    grep 'a rotation of keys is in flight' refusal.txt
}

wait_for_old_release() {
    wait_until_ready
    here "k0s status | grep -Fx 'Version: $("$SITE/k0s" version)'"
}

nothing_is_in_flight() { here k0s status >status.txt && ! grep ^Operation: status.txt; }
