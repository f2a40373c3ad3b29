#!/usr/bin/env bash
# Builds what is missing and runs a cluster in the foreground; `make run` calls it.
#
# Root gets a complete cluster: `k0s controller --single` on a host of its own (host.sh), so that this machine changes nowhere but in
# the data directory. Where that is not possible, only the control plane runs, and a line says what pods need.
#
# Usage: xtask/run.sh DATA_DIR BIN_DIR ARGUMENT...
# BIN_DIR has the programs to use instead of compiling them, or is empty. The arguments are further ones of `k0s controller`.
set -euo pipefail
data_dir=$1 bin_dir=$2
shift 2
here=$(dirname "$(realpath "$0")")
# Without a release build, a first run need not wait for the smallest and fastest k0s.
profile=first
[ ! -x "$CARGO_TARGET_DIR/release/k0s" ] || profile=release
k0s=$CARGO_TARGET_DIR/$profile/k0s

needed_for_pods() {
    if [ -n "$bin_dir" ] && [ ! -x "$bin_dir/containerd" ]; then
        echo "containerd, runc and CNI plugins in $bin_dir"
    elif [ -z "$bin_dir" ] && ! command -v apt-get dpkg-deb >/dev/null; then
        echo "apt-get and dpkg-deb, which fetch parts of the system images"
    else
        "$here/host.sh" --check "$data_dir" || true
    fi
}

build=(cargo build --locked --profile "$profile" --package controller)
xtask=(cargo xtask)
if [ "$profile" = first ]; then
    # Named together, the two packages share the libraries that both need.
    build+=(--package xtask)
    [ -n "$bin_dir" ] || "${build[@]}" --bin xtask
    xtask=(env CARGO_MANIFEST_DIR="$here" "$CARGO_TARGET_DIR/first/xtask")
fi
build_k0s=("${build[@]}" --bin k0s)
# Memory for compiling k0s and the other programs at the same time, in KiB.
BOTH_KB=$((8 << 20))

mkdir -p "$data_dir"
needed=$(needed_for_pods)
if [ -z "$bin_dir" ] && [ "$(awk '/^MemAvailable:/ { print $2 }' /proc/meminfo)" -gt "$BOTH_KB" ]; then
    # Go leaves a processor idle while it downloads and links. With a lower priority this build lasts long enough to fill these times.
    # The build in the foreground, below, waits for this one and prints its errors.
    nice -n 3 "${build_k0s[@]}" --quiet 2>/dev/null &
    trap 'kill $(jobs -p) 2>/dev/null' EXIT
fi
if [ -n "$needed" ]; then
    [ -n "$bin_dir" ] || bin_dir=$("${xtask[@]}" kubernetes)
    "${build_k0s[@]}"
    echo "This cluster runs no pods, only the control plane. Pods need $needed." >&2
    exec "$k0s" controller --data-dir "$data_dir" --bin-dir "$bin_dir" "$@"
fi

if [ -z "$bin_dir" ]; then
    bin_dir=$("${xtask[@]}" node)
    images=$(dirname "$("${xtask[@]}" images)")
    mkdir -p "$data_dir/images"
    ln -sf "$images"/*.tar "$data_dir/images/"
fi
"${build_k0s[@]}"
# One machine needs no replication, but a cluster of an earlier run goes on with the datastore that it has.
[ ! -d "$data_dir/db/raft" ] || set -- --storage=raft "$@"
exec "$here/host.sh" "$data_dir" "$k0s" controller --single --config "$here/run.yaml" --data-dir "$data_dir" --run-dir "$data_dir/run" \
    --bin-dir "$bin_dir" "$@"
