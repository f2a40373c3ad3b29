#!/usr/bin/env bash
# Runs steps of `make test` in the given order, and prints their seconds and the summary of the tests. The Makefile calls it.
#
# Usage: xtask/test.sh STEP... [-- ARGUMENT OF cargo nextest run...]
#
# With K0S_TEST_ALL set, a test that this machine cannot run fails. Otherwise it is listed and counted as ignored.
# With RECORD_API set, the step `api` adds the current public items to the promised ones.
set -euo pipefail
cd "$(dirname "$0")/.."
: "${K0S_CACHE_DIR:?run this through make}" "${CARGO_TARGET_DIR:?run this through make}"

steps=()
while [ $# -gt 0 ] && [ "$1" != -- ]; do
    steps+=("$1")
    shift
done
runner_arguments=("${@:2}")

# Every step selects the whole workspace and one profile. Any other choice would compile the dependencies once more.
workspace=(--locked --workspace)
profile=testing
programs=$CARGO_TARGET_DIR/$profile
results=$(mktemp -d)
# A failed test fails the run, but only after all tests have run.
tests_status=0

run_step() {
    case $1 in
        prerequisites)
            xtask/prerequisites.sh --install rust gcc c++ go curl python postgresql mariadb pgbouncer prometheus shellcheck docker-registry
            xtask/test/databases.sh
            ;;
        format) cargo fmt --all --check ;;
        scripts) xtask/test/scripts.sh ;;
        deny) check_dependencies ;;
        clippy) clippy ;;
        api)
            python3 -B xtask/api/test_facts.py
            clippy --message-format json-render-diagnostics | python3 -B xtask/api/check.py ${RECORD_API:+--record}
            ;;
        build) cargo build "${workspace[@]}" --profile "$profile" --bins --tests ;;
        upstream)
            K0S_TEST_BIN_DIR=$(CARGO_MANIFEST_DIR=$PWD/xtask "$programs/xtask" upstream)
            export K0S_TEST_BIN_DIR
            ;;
        tests) run_tests ;;
        doctests)
            cargo test "${workspace[@]}" --profile "$profile" --doc --no-fail-fast 2>&1 | tee "$results/doctests" || tests_status=1
            ;;
        *) echo "xtask/test.sh: no step is called $1" >&2 && exit 2 ;;
    esac
}

clippy() {
    cargo clippy "${workspace[@]}" --profile "$profile" --all-targets "$@" -- -D warnings
}

# Checks licences, sources and banned crates. Security advisories need the network and are not checked.
check_dependencies() {
    local deny
    deny=$(xtask/test/tool.sh cargo-deny)
    "$deny" --locked check licenses bans sources
}

run_tests() {
    local nextest
    nextest=$(xtask/test/tool.sh cargo-nextest)
    unset K0S_TEST_NOT_RUN
    [ -n "${K0S_TEST_ALL:-}" ] || export K0S_TEST_NOT_RUN=$results/not-run
    # Without this the runner would write its report into the checkout.
    printf '[store]\ndir = "%s"\n' "$results" >"$results/store.toml"
    "$programs/with-databases" "$nextest" nextest run "${workspace[@]}" --cargo-profile "$profile" \
        --tool-config-file "make:$results/store.toml" "${runner_arguments[@]}" </dev/null 2>&1 || tests_status=1
}

end_step() {
    [ -z "$step" ] || echo "$((SECONDS - started)) $step" >>"$results/steps"
    step=
}

# shellcheck disable=SC2317,SC2329 # The trap calls it.
report() {
    local status=$?
    end_step
    python3 xtask/test/report.py "$results" "$status" || status=1
    rm -rf "$results"
    exit "$status"
}

step=
trap report EXIT
for step in "${steps[@]}"; do
    echo "== $step"
    started=$SECONDS
    run_step "$step"
    end_step
done
exit "$tests_status"
