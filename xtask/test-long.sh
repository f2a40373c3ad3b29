#!/usr/bin/env bash
# The check before a release: what takes too long for `make test`. Runs the named parts, or all, and goes on after one has failed.
#
# Usage, as root: make test-long [PART='PART...']
#
#   full         all tests on the release programs, with the full numbers of kills and seeds, and the clusters of e2e/long
#   programs     nodes on programs that are linked alone, on conda-forge's and on each earlier minor release; make run with pulls
#   fuzz         every fuzz target with coverage instrumentation, FUZZ_SECONDS each (600)
#   soak         the soak test on every storage and on three members, SOAK_DURATION each (10m)
#   upgrade      a group of three under load, from the last release to this one; K0S_TEST_OLD_KINE names its kine, or it is built
#   suites       the test suites of etcd and of Kubernetes' storage
#   scale        a control plane with 500 simulated nodes and 5,000 pods
#   conformance  Kubernetes' conformance tests
#   vm           the bundle in virtual machines: with systemd, with OpenRC, and with little memory
#
# Each run has a new seed, which it prints. K0S_TEST_SEED repeats it.
set -euo pipefail
cd "$(dirname "$0")/.."

readonly ALL_PARTS=(full programs fuzz soak upgrade suites scale conformance vm)
# The commit of the last release.
readonly RELEASED=df62ae4
readonly OF_PROGRAMS='test(/^long::(official|first_run)::/)'
# The release of Kubernetes that is taken from conda-forge.
readonly OFFICIAL=1.34.3
export K0S_TEST_SEED=${K0S_TEST_SEED:-$((RANDOM * 32768 + RANDOM))}

run_part() {
    local release=$CARGO_TARGET_DIR/release bundle old files
    case $1 in
        full)
            xtask/prerequisites.sh --install docker-registry keepalived minio &&
                cargo build --locked --release --package controller --package kine-rs &&
                files=$(cargo xtask release --arches "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')") &&
                K0S_TEST_RELEASE=$files K0S_TEST_LONG=1 K0S_TEST_ALL=1 K0S_TEST_K0S=$release/k0s K0S_TEST_KINE=$release/kine \
                    xtask/test.sh build upstream tests -- --profile long -E "not $OF_PROGRAMS"
            ;;
        programs) programs ;;
        fuzz) fuzz/run.sh "${FUZZ_SECONDS:-600}" ;;
        soak) soak ;;
        upgrade)
            old=${K0S_TEST_OLD_KINE:-$(released_kine)} &&
                K0S_TEST_LONG=1 K0S_TEST_OLD_KINE=$old xtask/test.sh build upstream tests -- --profile long upgrade::a_group_under_load forwarding::
            ;;
        suites | scale | conformance) cargo xtask "$1" ;;
        vm) bundle=$(cargo xtask bundle) && machines "$bundle" ;;
    esac
}

# Prints the path of the last release's kine, which is built from git at its first use.
released_kine() {
    local dir=$K0S_CACHE_DIR/released/$RELEASED
    if [ ! -x "$dir/kine" ]; then
        rm -rf "$dir" && mkdir -p "$dir/source" && git archive "$RELEASED" | tar -x -C "$dir/source" &&
            (cd "$dir/source" && CARGO_TARGET_DIR=$dir/target cargo build --locked --release --package kine-rs --bin kine >&2) &&
            mv "$dir/target/release/kine" "$dir/kine" && rm -rf "$dir/source" "$dir/target" || return 1
    fi
    echo "$dir/kine"
}

programs() {
    local official=$K0S_CACHE_DIR/tools/kubernetes-$OFFICIAL alone images minor
    [ -x "$official/bin/kubelet" ] ||
        micromamba create --quiet --yes --prefix "$official" --channel conda-forge kubernetes-{server,node,client}=$OFFICIAL || return
    alone=$(cargo xtask groups kubernetes-alone containerd-alone) && images=$(cargo xtask images --from "$official/bin") &&
        K0S_TEST_ALL=1 K0S_TEST_ALONE=$alone K0S_TEST_OFFICIAL=$official/bin K0S_TEST_OFFICIAL_IMAGES=$images \
            xtask/test.sh build upstream tests -- --profile long -E "$OF_PROGRAMS" || return
    for minor in upstream/kubernetes/1.*.mod; do
        K0S_KUBERNETES=$(basename "$minor" .mod) cargo xtask conformance 'sig-network. (DNS|Services)' || return
    done
}

machines() {
    local kind status=0
    for kind in systemd openrc worker single; do
        xtask/vm.sh "$kind" "$1" || status=1
    done
    return "$status"
}

soak() {
    local run status=0
    for run in sqlite/1 raft/1 raft/3 postgres/1 mysql/1; do
        cargo xtask soak --storage "${run%/*}" --members "${run#*/}" --seed "$K0S_TEST_SEED" --duration "${SOAK_DURATION:-10m}" ||
            status=1
    done
    return "$status"
}

[ $# -gt 0 ] || set -- "${ALL_PARTS[@]}"
for part in "$@"; do
    [[ " ${ALL_PARTS[*]} " == *" $part "* ]] || { echo "No part is called $part. The parts: ${ALL_PARTS[*]}" >&2 && exit 2; }
done

status=0 summary=()
for part in "$@"; do
    echo "== $part (K0S_TEST_SEED=$K0S_TEST_SEED)"
    started=$SECONDS result=ok
    run_part "$part" || result=FAILED status=1
    summary+=("$(printf '%8d  %-12s %s' $((SECONDS - started)) "$part" "$result")")
done
printf '\nSeconds of each part, with K0S_TEST_SEED=%s:\n' "$K0S_TEST_SEED"
printf '%s\n' "${summary[@]}"
exit "$status"
