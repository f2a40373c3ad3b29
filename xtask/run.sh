#!/usr/bin/env bash
# Builds what is missing and runs a cluster in the foreground; `make run` calls it.
#
# Root gets a complete cluster: `k0s controller --single` on a host of its own (host.sh), so that this machine changes nowhere but in
# the data directory. Where that is not possible, only the control plane runs, and a line says what pods need. While the programs for
# pods are compiled, the control plane answers already.
#
# Usage: xtask/run.sh DATA_DIR BIN_DIR ARGUMENT...
# BIN_DIR has the programs to use instead of compiling them, or is empty. The arguments are further ones of `k0s controller`.
#
# Variables: PROGRAMS   built (the default), or published: the makers' own files and images
#            MIRROR     server with copies of those files (`cargo xtask published --help`)
#            K0S_BUILT  directory with a k0s and an xtask to use instead of compiling them
set -euo pipefail
data_dir=$(realpath -m "$1") bin_dir=$2 programs=${PROGRAMS:-built}
shift 2
here=$(dirname "$(realpath "$0")")
# Without a release build, a first run need not wait for the smallest and fastest k0s.
profile=first
[ ! -x "$CARGO_TARGET_DIR/release/k0s" ] || profile=release
built=${K0S_BUILT:-$CARGO_TARGET_DIR/$profile}
k0s=$built/k0s
# Memory for compiling k0s and the other programs at the same time, in KiB.
BOTH_KB=$((8 << 20))
PROXY_PORT=10299

xtask=(env CARGO_MANIFEST_DIR="$here" "$built/xtask")
# Named together, the two packages share the libraries that both need.
build=(cargo build --locked --profile "$profile" --package controller --package xtask --bin)
[ -z "${K0S_BUILT:-}" ] || build=(true)

case $programs in
    built | published) ;;
    *) echo "PROGRAMS is '$programs': it must be built or published" >&2 && exit 2 ;;
esac
mkdir -p "$data_dir"
needed=$("$here/host.sh" --check "$data_dir" || true)
if [ -n "$bin_dir" ]; then
    programs=given
    [ -x "$bin_dir/containerd" ] || needed="containerd and runc in $bin_dir"
elif [ -z "$needed" ] && [ "$programs" = built ] && ! { command -v apt-get && command -v dpkg-deb; } >/dev/null; then
    echo "Building the images needs apt-get and dpkg-deb, so this cluster runs the published programs and images (PROGRAMS=published)." >&2
    programs=published
fi
steps=4
case $programs in
    built) "$here/prerequisites.sh" rust gcc go && if [ -z "$needed" ]; then steps=6; fi ;;
    published) "$here/prerequisites.sh" rust gcc curl ;;
    given) "$here/prerequisites.sh" rust gcc ;;
esac || exit

# shellcheck source=xtask/steps.sh
. "$here/steps.sh"
stop_jobs() {
    # shellcheck disable=SC2046 # Each job is a word.
    kill $(jobs -p) 2>/dev/null || true
    wait
}

# A signal to this script alone does not reach the compilers of the step in progress.
stop_descendants() {
    local child children
    children=$(cat "/proc/$1"/task/*/children 2>/dev/null) || true
    [ "$1" = $$ ] || kill "$1" 2>/dev/null || true
    for child in $children; do stop_descendants "$child"; done
}
trap 'stop_jobs; stop_descendants $$' EXIT

early_build='' early_log=$K0S_CACHE_DIR/build-k0s.log
finish_k0s() {
    [ -z "$early_build" ] || tail --pid="$early_build" --sleep-interval=0.2 --follow --bytes=200 "$early_log" >&2 || true
    "${build[@]}" k0s
}

step 1/$steps "Compiling the build tool" "${build[@]}" xtask
if [ "$(awk '/^MemAvailable:/ { print $2 }' /proc/meminfo)" -gt "$BOTH_KB" ] && [ "$programs" = built ]; then
    # Go leaves a processor idle while it downloads and links. With a lower priority this build lasts long enough to fill these times.
    # The build in the foreground, below, goes on from there and prints the errors.
    CARGO_TERM_PROGRESS_WHEN=always CARGO_TERM_PROGRESS_WIDTH=80 nice -n 3 "${build[@]}" k0s 2>"$early_log" &
    early_build=$!
fi
case $programs in
    built) bin_dir=$(step 2/$steps "Compiling Kubernetes" "${xtask[@]}" groups kubernetes) ;;
    published) bin_dir=$(step 2/$steps "Downloading Kubernetes, containerd, runc and Helm" "${xtask[@]}" published ${MIRROR:+"--mirror=$MIRROR"}) ;;
    given) echo "[2/$steps] Using the programs in $bin_dir" >&2 ;;
esac
step 3/$steps "Compiling k0s" finish_k0s

if [ -n "$needed" ]; then
    echo "[4/4] Starting the control plane. This cluster runs no pods: they need $needed." >&2
    exec "$k0s" controller --data-dir "$data_dir" --bin-dir "$bin_dir" "$@"
fi

# One machine needs no replication, but a cluster of an earlier run goes on with the datastore that it has.
[ ! -d "$data_dir/db/raft" ] || set -- --storage=raft "$@"
cluster=("$here/host.sh" "$data_dir" "$k0s" controller --config "$here/run.yaml" --data-dir "$data_dir" --run-dir "$data_dir/run")
if "$k0s" status --data-dir "$data_dir" >/dev/null 2>&1; then
    echo "A cluster runs with $data_dir already: stop it, or give another DATA_DIR." >&2
    exit 1
fi

# The pause spares a run that has everything in its cache a second start.
early_control_plane() {
    sleep 3
    exec "${cluster[@]}" --bin-dir "$bin_dir" --storage=kine --disable-components=konnectivity-server,helm "$@" >/dev/null
}

announce_api() {
    until "$k0s" kubectl --data-dir "$data_dir" get --raw /readyz >/dev/null 2>&1; do sleep 1; done
    [ ! -t 2 ] || printf '\r\033[K' >&2
    printf 'The API answers after %s; pods run after the last step. Try: %q kubectl --data-dir %q get ns\n' \
        "$(elapsed $SECONDS)" "$k0s" "$data_dir" >&2
}

if [ "$programs" = built ]; then
    early_control_plane "$@" &
    announce_api &
    bin_dir=$(step 4/$steps "Compiling containerd, runc, konnectivity and Helm" "${xtask[@]}" node)
    images=$(step 5/$steps "Building the system images" "${xtask[@]}" images)
    mkdir -p "$data_dir/images"
    ln -sf "$(dirname "$images")"/*.tar "$data_dir/images/"
    stop_jobs
fi

echo "[$steps/$steps] Starting the cluster" >&2
# A killed run has left this file, by which the proxy finds the host.
rm -f "$data_dir/host/.work/process"
"${xtask[@]}" proxy "$data_dir" $PROXY_PORT &
for client in CONTAINERD HELM; do
    # The ranges of pods, of services and of the hosts are reached directly.
    export "$client"_HTTP{,S}_PROXY=http://127.0.0.1:$PROXY_PORT "$client"_NO_PROXY=10.244.0.0/16,10.96.0.0/12,10.199.0.0/16
done
exec "${cluster[@]}" --single --bin-dir "$bin_dir" "$@"
