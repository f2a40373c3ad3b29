#!/usr/bin/env bash
# Builds what is missing and runs a cluster in the foreground; `make run` calls it.
#
# Root gets a complete cluster: `k0s controller --single` on a host of its own (host.sh), so that this machine changes nowhere but in
# the data directory. Where that is not possible, only the control plane runs, and a line says what pods need. The control plane answers
# while the programs of the first pod are compiled, and pods run while CoreDNS, metrics-server and Helm are.
#
# Usage: xtask/run.sh DATA_DIR BIN_DIR ARGUMENT...
# BIN_DIR has the programs to use instead of getting them, or is empty. The arguments are further ones of `k0s controller`.
#
# Variables: PROGRAMS   built, published or conda; by default choose-programs.sh takes the fastest that works
#            MIRROR     server with copies of the published files (`cargo xtask published --help`)
#            K0S_BUILT  directory with a k0s and an xtask to use instead of compiling them
set -euo pipefail
data_dir=$(realpath -m "$1") bin_dir=$2
shift 2
here=$(dirname "$(realpath "$0")")
# Without a release build, a first run need not wait for the smallest and fastest k0s.
profile=first
[ ! -x "$CARGO_TARGET_DIR/release/k0s" ] || profile=release
built=${K0S_BUILT:-$CARGO_TARGET_DIR/$profile}
k0s=$built/k0s
# Links to the programs, which get more while the cluster runs.
tools=$data_dir/tools
# Memory for compiling k0s and the other programs at the same time, in KiB.
BOTH_KB=$((8 << 20))
PROXY_PORT=10299
export K0S_CONSOLE=steps

xtask=(env CARGO_MANIFEST_DIR="$here" "$built/xtask")
# Named together, the two packages share the libraries that both need.
build=(cargo build --locked --profile "$profile" --package controller --package xtask --bin)
[ -z "${K0S_BUILT:-}" ] || build=(true)

case ${PROGRAMS:-} in
    '' | built | published | conda) ;;
    *) echo "PROGRAMS is '$PROGRAMS': it must be built, published or conda" >&2 && exit 2 ;;
esac
mkdir -p "$data_dir"
needed=$("$here/host.sh" --check "$data_dir" || true)
[ -z "$bin_dir" ] || [ -x "$bin_dir/containerd" ] || needed="containerd and runc in $bin_dir"
steps=4
[ -n "$needed$bin_dir" ] || [ "${PROGRAMS:-}" = published ] || steps=6
# The choice of the programs checks the release.
K0S_KUBERNETES='' "$here/prerequisites.sh" rust gcc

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
# A build of later steps that uses idle processors.
filler=''
stop_filler() {
    [ -z "$filler" ] || stop_descendants "$filler"
    filler=''
}
trap 'stop_filler; stop_jobs; stop_descendants $$' EXIT

has_apt() { { command -v apt-get && command -v dpkg-deb; } >/dev/null; }

step 1/$steps "Compiling the build tool" "${build[@]}" xtask
programs=given
if [ -z "$bin_dir" ]; then
    lacks_apt=''
    [ -n "$needed" ] || has_apt || lacks_apt=1
    choice=$(LACKS_APT=$lacks_apt "$here/choose-programs.sh" "$data_dir" "$built/xtask")
    read -r programs detail <<<"$choice"
    if [ "$programs" = conda ]; then
        unset K0S_KUBERNETES
    elif [ -n "$detail" ]; then
        export K0S_KUBERNETES=$detail
    fi
fi
case $programs in
    built) "$here/prerequisites.sh" go ;;
    published) "$here/prerequisites.sh" curl ;;
    conda)
        xtask+=(--from "$detail")
        [ -n "$needed" ] || { has_apt && "$here/prerequisites.sh" go; } || needed="Go, apt-get and dpkg-deb"
        ;;
esac

early_build='' early_log=$K0S_CACHE_DIR/build-k0s.log
finish_k0s() {
    [ -z "$early_build" ] || tail --pid="$early_build" --sleep-interval=0.2 --follow --bytes=200 "$early_log" >&2 || true
    "${build[@]}" k0s
}

if [ "$(awk '/^MemAvailable:/ { print $2 }' /proc/meminfo)" -gt "$BOTH_KB" ]; then
    if [ "$programs" != conda ]; then
        # Downloads and Go's linker leave a processor idle. With a lower priority this build lasts long enough to fill these times.
        # The build in the foreground, below, goes on from there and prints the errors.
        CARGO_TERM_PROGRESS_WHEN=always CARGO_TERM_PROGRESS_WIDTH=80 nice -n 3 "${build[@]}" k0s 2>"$early_log" &
        early_build=$!
    elif [ -z "$needed" ]; then
        # Rust's largest crates leave a processor idle. Steps 4 and 5 go on from where this has come.
        { nice -n 19 "${xtask[@]}" node --first && nice -n 19 "${xtask[@]}" images --first; } >/dev/null 2>&1 &
        filler=$!
    fi
fi
case $programs in
    built) bin_dir=$(step 2/$steps "Compiling Kubernetes" "${xtask[@]}" groups kubernetes) ;;
    published) bin_dir=$(step 2/$steps "Downloading Kubernetes, containerd, runc and Helm" "${xtask[@]}" published ${MIRROR:+"--mirror=$MIRROR"}) ;;
    conda) bin_dir=$detail && echo "[2/$steps] Kubernetes is installed" >&2 ;;
    given) echo "[2/$steps] Using the programs in $bin_dir" >&2 ;;
esac
step 3/$steps "Compiling k0s" finish_k0s
stop_filler

if "$k0s" status --data-dir "$data_dir" >/dev/null 2>&1; then
    echo "A cluster runs with $data_dir already: stop it, or give another DATA_DIR." >&2
    exit 1
fi
if [ -n "$needed" ]; then
    echo "[$steps/$steps] Starting the control plane. This cluster runs no pods: they need $needed." >&2
    exec "$k0s" controller --data-dir "$data_dir" --bin-dir "$bin_dir" "$@"
fi

# One machine needs no replication, but a cluster of an earlier run goes on with the datastore that it has.
[ ! -d "$data_dir/db/raft" ] || set -- --storage=raft "$@"
config=$here/run.yaml
[[ $programs != @(built|conda) ]] || config=$here/run-own-images.yaml
cluster=("$here/host.sh" "$data_dir" "$k0s" controller --config "$config" --data-dir "$data_dir" --run-dir "$data_dir/run")

early_control_plane() {
    exec "${cluster[@]}" --bin-dir "$bin_dir" --storage=kine --disable-components=konnectivity-server,helm "$@" >/dev/null
}

announce_api() {
    until "$k0s" kubectl --data-dir "$data_dir" get --raw /readyz >/dev/null 2>&1; do sleep 1; done
    [ ! -t 2 ] || printf '\r\033[K' >&2
    printf 'The API answers after %s; pods run after the last step. Try: %q kubectl --data-dir %q get ns\n' \
        "$(elapsed $SECONDS)" "$k0s" "$data_dir" >&2
}

# Gives the cluster a directory of programs, and the bundles beside a bundle of images.
provide() {
    mkdir -p "$tools" "$data_dir/images"
    ln -sf "$1"/* "$tools/"
    ln -sf "$(dirname "$2")"/*.tar "$data_dir/images/"
}

build_rest() {
    local node images
    if node=$(nice "${xtask[@]}" node 2>>"$build_log") && images=$(nice "${xtask[@]}" images 2>>"$build_log"); then
        provide "$node" "$images"
        echo "CoreDNS, metrics-server and Helm are built after $(elapsed $SECONDS). The cluster starts them by itself." >&2
    else
        echo "CoreDNS, metrics-server or Helm could not be built: see $build_log, and run make run again." >&2
    fi
}

# This script's process becomes the cluster's, and no trap of it runs any more.
build_rest_while_cluster_runs() {
    build_rest &
    while kill -0 $$ 2>/dev/null && kill -0 $! 2>/dev/null; do sleep 1; done
    stop_descendants $!
}

if [[ $programs = @(built|conda) ]]; then
    [ ! -d "$tools" ] || find "$tools" -maxdepth 1 -type l -delete
    if node=$("${xtask[@]}" --cached node 2>/dev/null) && images=$("${xtask[@]}" --cached images 2>/dev/null); then
        provide "$node" "$images"
    else
        early_control_plane "$@" &
        announce_api &
        node=$(step 4/$steps "Compiling containerd and runc" "${xtask[@]}" node --first)
        images=$(step 5/$steps "Building the images of the pod network" "${xtask[@]}" images --first)
        stop_jobs
        provide "$node" "$images"
        echo "CoreDNS, metrics-server and Helm are built in the background. Until then, k0s reports them as missing." >&2
        build_rest_while_cluster_runs &
    fi
    bin_dir=$tools
fi

echo "[$steps/$steps] Starting the cluster" >&2
# A killed run has left this file, by which the proxy finds the host.
rm -f "$data_dir/host/.work/process"
CARGO_MANIFEST_DIR=$here "$built/xtask" proxy "$data_dir" $PROXY_PORT &
for client in CONTAINERD HELM; do
    # The ranges of pods, of services and of the hosts are reached directly.
    export "$client"_HTTP{,S}_PROXY=http://127.0.0.1:$PROXY_PORT "$client"_NO_PROXY=10.244.0.0/16,10.96.0.0/12,10.199.0.0/16
done
exec "${cluster[@]}" --single --bin-dir "$bin_dir" "$@"
