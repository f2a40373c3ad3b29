#!/usr/bin/env bash
# The parts of `make test-long`. Without an argument this prints their names; with a name it runs that part. xtask/test-long.sh calls it.
#
# A part must fit into an hour on two cores. Each builds the programs that it lacks, but the hour does not include the work of `build`.
# A name up to its first dash is the part's group:
#
#   build        the programs that the other parts share
#   full         all tests on the release programs, with all variants, kills and seeds, and the clusters of e2e/long
#   fuzz         every fuzz target with coverage instrumentation, FUZZ_SECONDS each (600)
#   soak         the soak test on every storage and on three members, SOAK_DURATION each (10m)
#   upgrade      a group of three under load, from each earlier release to this one, or from the kine in K0S_TEST_OLD_KINE
#   plan         five machines under load, by Plans from the last release, from +k0s.100 and from the last minor release of Kubernetes
#   rollback     restores in place that +k0s.101 then opens, on SQLite, raft and PostgreSQL
#   walk         clusters that go through operations, which together contain every ordered pair of them
#   faults       moves, rotations, upgrades and restores in which each step fails in turn
#   manual       the commands of the manual's task pages
#   addons       MetalLB, cert-manager and a storage class; with K0S_TEST_PULLS=1 also Calico, whose images this machine must pull
#   suites       the test suites of etcd and of Kubernetes' storage
#   scale        a control plane with 500 simulated nodes and 5,000 pods
#   conformance  Kubernetes' conformance tests
#   programs     nodes on programs that are linked alone, on conda-forge's and on each earlier minor release; make run with pulls
#   container    the container image under podman: a single node, and the cluster of compose.yaml
#   vm           virtual machines: the bundle with systemd, with OpenRC and with little memory, and the container image under Docker
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "$0")/../.."

# Commits of the releases, the last one first. Only df62ae4 forwards calls to the leader in the earlier way.
readonly RELEASED=(e0b5c2f0 58b1806 df62ae4)
# Two targets run at a time, so these take 40 minutes.
readonly FUZZ_TARGETS_PER_PART=8
readonly PAGES_PER_PART=8
readonly OF_CLUSTERS='binary_id(controller::e2e)'
readonly OF_PROGRAMS='test(/^long::(official|first_run)::/)'
readonly OF_BREAKAGES='test(/^long::breakages::/)'
readonly OF_PLANS='test(/^long::autopilot::/)'
readonly OF_ROLLBACKS='test(/^long::(rollback|new_problems)::/)'
readonly OF_WALKS='test(/^long::lifecycle::/)'
# controller/tests/e2e/long/lifecycle.rs has this number, too.
readonly WALKS=10
readonly OF_FAULTS='test(/^long::faults::/)'
readonly OF_ADDONS='test(/^long::addons::/)'
mapfile -t fuzz_targets < <(basename -s .rs fuzz/targets/*.rs)
pages=(docs/operating/*.md)

list_parts() {
    printf '%s\n' build-{tests,release,files,suites} full-{crates,conformance,clusters,long,breakages}
    seq -f fuzz-%g $(((${#fuzz_targets[@]} - 1) / FUZZ_TARGETS_PER_PART + 1))
    printf '%s\n' soak-{sqlite,raft,group,postgres,mysql}
    if [ -n "${K0S_TEST_OLD_KINE:-}" ]; then echo upgrade-given; else printf 'upgrade-%s\n' "${RELEASED[@]}"; fi
    seq -f walk-%g $WALKS
    # The modules of controller/tests/e2e/long/faults.rs.
    printf 'faults-%s\n' move-{alone,leader,follower} rotation upgrade-{by-hand,plan} restore-{empty,raft,postgres}
    seq -f manual-%g $(((${#pages[@]} - 1) / PAGES_PER_PART + 1))
    printf '%s\n' plan-{released,58b1806,minor} rollback addons-charts ${K0S_TEST_PULLS:+addons-calico} suites scale conformance programs-official
    basename -s .mod upstream/kubernetes/1.*.mod | sed 's/^/programs-/'
    printf '%s\n' container vm-{systemd,openrc,worker,single,container}
}

run_part() {
    local variant=${1#*-} path group
    case $1 in
        build-tests) xtask/test.sh build upstream ;;
        build-release) build_release ;;
        build-files) release_files ;;
        build-suites)
            for group in kubernetes-suites-more etcd-suites conformance conformance-programs kwok; do
                cargo xtask groups "$group"
            done
            cargo build --locked --release --package conformance --package kine-rs
            ;;
        full-crates) full "not (package(conformance) | $OF_CLUSTERS)" ;;
        full-conformance) full 'package(conformance)' ;;
        # A walk makes further releases by changing the version in the binary, which an optimized build does not keep as one string.
        full-clusters) full "$OF_CLUSTERS & not test(/^(long|lifecycle)::/)" ;;
        full-long)
            path=$(release_files)
            K0S_TEST_RELEASE=$path full "$OF_CLUSTERS & test(/^long::/) & not ($OF_PROGRAMS | $OF_BREAKAGES | $OF_PLANS | $OF_ROLLBACKS | $OF_WALKS | $OF_FAULTS | $OF_ADDONS)"
            ;;
        full-breakages) full "$OF_BREAKAGES" ;;
        fuzz-*) fuzz/run.sh "${FUZZ_SECONDS:-600}" "${fuzz_targets[@]:(variant - 1) * FUZZ_TARGETS_PER_PART:FUZZ_TARGETS_PER_PART}" ;;
        soak-group) soak --storage raft --members 3 ;;
        soak-*) soak --storage "$variant" ;;
        upgrade-*)
            path=${K0S_TEST_OLD_KINE:-$(released "$variant" kine-rs kine)}
            K0S_TEST_LONG=1 K0S_TEST_OLD_KINE=$path tests 'test(upgrade::a_group_under_load) | test(forwarding::)'
            ;;
        plan-released) plans_from "${RELEASED[0]}" ;;
        # +k0s.100, which knows no trial, and whose images have the k0s project's names.
        plan-58b1806) plans_from "$variant" ;;
        plan-minor)
            path=$(earlier_minor)
            K0S_TEST_EARLIER_MINOR=$path tests "$OF_PLANS & test(the_next_minor)"
            ;;
        rollback)
            path=$(released e0b5c2f0 controller k0s)
            K0S_TEST_OLD_K0S=$path tests "$OF_ROLLBACKS"
            ;;
        walk-*) K0S_TEST_WALK=$variant tests "$OF_WALKS" ;;
        faults-*) tests "$OF_FAULTS & test(::${variant//-/_}::)" ;;
        manual-*) K0S_TEST_PAGES=${pages[*]:(variant - 1) * PAGES_PER_PART:PAGES_PER_PART} tests 'binary_id(conformance::manual)' ;;
        addons-charts)
            path=$(cargo xtask addons)
            K0S_TEST_ADDONS=$path tests "$OF_ADDONS & not test(calico)"
            ;;
        addons-calico)
            path=$(calico_images)
            K0S_TEST_CALICO_IMAGES=$path tests "$OF_ADDONS & test(calico)"
            ;;
        suites | scale) cargo xtask "$1" ;;
        # The tests mostly wait. Ten at a time take 40 minutes.
        conformance) cargo xtask conformance --parallel 10 ;;
        programs-official) official_programs ;;
        programs-*) K0S_KUBERNETES=$variant cargo xtask conformance 'sig-network. (DNS|Services)' ;;
        container)
            path=$(cargo xtask image)
            xtask/container-check.sh "$path"
            ;;
        vm-container)
            path=$(cargo xtask image)
            xtask/vm.sh container "$path"
            ;;
        vm-*)
            path=$(cargo xtask bundle)
            xtask/vm.sh "$variant" "$path"
            ;;
        *) echo "No part is called $1." >&2 && exit 2 ;;
    esac
}

tests() { K0S_TEST_ALL=1 xtask/test.sh build upstream tests -- --profile long -E "$1"; }

build_release() { cargo build --locked --release --package controller --package kine-rs; }

release_files() { cargo xtask release --arches "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')"; }

soak() { cargo xtask soak "$@" --seed "$K0S_TEST_SEED" --duration "${SOAK_DURATION:-10m}"; }

full() {
    xtask/prerequisites.sh --install keepalived minio nftables
    build_release
    K0S_TEST_LONG=1 K0S_TEST_K0S=$CARGO_TARGET_DIR/release/k0s K0S_TEST_KINE=$CARGO_TARGET_DIR/release/kine tests "$1"
}

# Prints the path of a program, which is built from git at its first use. Arguments: commit, package, program.
released() {
    local dir=$K0S_CACHE_DIR/released/$1
    if [ ! -x "$dir/$3" ]; then
        rm -rf "$dir/source"
        mkdir -p "$dir/source"
        git archive "$1" | tar -x -C "$dir/source"
        (cd "$dir/source" && CARGO_TARGET_DIR=$dir/target cargo build --locked --release --package "$2" --bin "$3" >&2)
        mv "$dir/target/release/$3" "$dir/$3"
        rm -rf "$dir/source" "$dir/target"
    fi
    echo "$dir/$3"
}

plans_from() {
    local path
    path=$(released "$1" controller k0s)
    K0S_TEST_OLD_K0S=$path tests "$OF_PLANS & test(an_earlier_release)"
}

# Prints a directory with k0s, its programs and its images for the minor release before the newest.
earlier_minor() {
    local dir=$K0S_CACHE_DIR/earlier-minor programs images
    K0S_KUBERNETES=$(basename -s .mod upstream/kubernetes/1.*.mod | tail -n 1)
    export K0S_KUBERNETES
    programs=$(cargo xtask node)
    images=$(cargo xtask images)
    xtask/test.sh build >&2
    rm -rf "$dir"
    mkdir "$dir"
    ln -s "$programs"/* "$dir"
    ln -s "$images" "$dir/k0s-images.tar"
    cp "$CARGO_TARGET_DIR/testing/k0s" "$dir"
    echo "$dir"
}

calico_images() {
    local k0s=$CARGO_TARGET_DIR/testing/k0s bundle=$K0S_CACHE_DIR/calico-images.tar
    xtask/test.sh build >&2
    echo 'spec: {network: {provider: calico}}' | "$k0s" airgap list-images --config - | grep calico |
        "$k0s" airgap bundle-artifacts --output "$bundle" >&2
    echo "$bundle"
}

official_programs() {
    local official alone images
    official=$(PROGRAMS=conda xtask/choose-programs.sh /dev/null true)
    official=${official#conda }
    alone=$(cargo xtask groups kubernetes-alone containerd-alone)
    images=$(cargo xtask images --from "$official")
    K0S_TEST_ALONE=$alone K0S_TEST_OFFICIAL=$official K0S_TEST_OFFICIAL_IMAGES=$images tests "$OF_PROGRAMS"
}

if [ $# -eq 0 ]; then list_parts; else run_part "$1"; fi
