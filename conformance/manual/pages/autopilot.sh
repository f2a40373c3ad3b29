# shellcheck shell=bash
# Functions for docs/operating/autopilot.md.

# shellcheck source=conformance/manual/releases.sh
. "$MANUAL/releases.sh"

# Starts a controller and a worker, and waits until the add-ons work.
start_cluster() {
    publish_next_release
    use 9f86d081... "$(cut -d' ' -f1 "$PUBLISHED/$(next_binary).sha256")"
    # The page's maintenance window must be closed, on whichever day the test runs.
    use Sunday "$(LC_ALL=C date -d '3 days' +%A)"
    trust releases-ca.crt controller-1 worker-1
    start_controller
    join_worker worker-1
    here 'k0s check --timeout=5m' >"$SITE/tmp/check.log" 2>&1 || { cat "$SITE/tmp/check.log" && return 1; }
}

# Arguments: machine, release. Waits until the machine runs that release, on trial or installed.
wait_for_release() { eventually at "$1" "k0s status | grep -Fx 'Version: $2'"; }

# Waits until the Plan's state or description contains this text.
wait_for_plan() { eventually here "k0s kubectl get plan | grep -F '$1'"; }

# Applies a Plan for a further release. The Plan keeps running, because the web server waits forever to read its file, a pipe.
apply_slow_plan() {
    local next
    next=$(next_release)
    mkfifo "$PUBLISHED/slow"
    here "sed -e 's/id: [^ ]*/id: slow/; s/version: [^ ]*/version: ${next%.*}.999/; s|/k0s/k0s-.*|/k0s/slow|' plan.yaml |
        k0s kubectl apply -f -"
    wait_for_plan 'getting and examining'
}

# Checks that both machines run the old release again.
expect_old_release() {
    local name
    for name in controller-1 worker-1; do
        wait_for_release "$name" "$("$SITE/k0s" version)"
        wait_until_ready "$name"
    done
}

open_window() { here "sed 's/periodic: .*/periodic: {startTime: \"00:00\", length: 24h}/' update-config.yaml | k0s kubectl apply -f -"; }

# Opens the maintenance window until the channel's Plan has begun, and then closes it.
close_window_during_plan() {
    open_window
    wait_for_plan SchedulableWait
    close_window
}

close_window() {
    eventually here k0s kubectl apply -f update-config.yaml
    wait_for_plan 'is closed'
}

# Waits until the Plan no longer waits for the window.
expect_plan_to_continue() { eventually here "k0s kubectl get plan --no-headers | grep -v 'is closed'"; }
