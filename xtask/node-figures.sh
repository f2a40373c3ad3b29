#!/usr/bin/env bash
# Measures a node of `k0s controller --enable-worker` in its own namespaces and on its own disk: the time to its first pod, its
# memory and the bytes that it writes while it is idle, and the time to a pod after a power cut. Needs root, and takes 20 minutes.
#
# Usage: xtask/node-figures.sh K0S BIN_DIR [FLAG...]   BIN_DIR is what `make upstream` prints; the flags are for k0s.
#
# Variables: GOGC (25, as on a small machine), SETTLE_SECONDS (360) and IDLE_SECONDS (600).
# MKFS_OPTIONS and MOUNT_OPTIONS configure the disk, for example "-O ^has_journal" and "lazytime".
# Set FILL_WAL=1 to measure the writes of --storage=sqlite with a WAL that has reached its full size.
# With ONLY_WORKER=1 the node is `k0s worker`. Its controller runs on the same host, and is not counted.
set -euo pipefail
host=$(dirname "$(realpath "$0")")/host.sh
k0s=$(realpath "$1") programs=$(realpath "$2") flags=("${@:3}")
# The datastore writes the objects of the start to its row files after five minutes, so SETTLE must be longer than that.
readonly SETTLE=${SETTLE_SECONDS:-360} IDLE=${IDLE_SECONDS:-600} POD_WITHIN=300 AFTER_OPENAPI=150
work=$(mktemp -d) node=
disk=$work/disk
controller_data=$disk/data
[ -z "${ONLY_WORKER:-}" ] || controller_data=$work/controller

stop() {
    [ -z "$node" ] || { kill "$node" && wait "$node"; } 2>/dev/null || true
    node=
}
trap 'stop; umount --lazy "$disk"; rm -rf "$work"' EXIT

run_node() {
    local own=(--bin-dir "$programs" --data-dir "$disk/data" "${flags[@]}")
    [ -n "${ONLY_WORKER:-}" ] || exec "$host" "$disk" "$k0s" controller --enable-worker --no-taints "${own[@]}"
    # shellcheck disable=SC2016 # The script is the inner shell's.
    exec "$host" "$disk" bash -c 'k0s=$1 other=(--data-dir "$2" --run-dir "$2/run")
        "$k0s" controller --bin-dir "$3" "${other[@]}" &
        until "$k0s" token create --role=worker "${other[@]}" >/run/token; do sleep 1; done
        exec "$k0s" worker --token-file /run/token --kubelet-extra-args=--hostname-override=worker "${@:4}"' bash "$k0s" "$controller_data" "$programs" "${own[@]}"
}

# Watch the pod's log to see that it runs. Polling the API would use CPU time, and slow down the start.
start_and_wait_for_pod() {
    local started=$EPOCHREALTIME deadline=$((SECONDS + POD_WITHIN))
    rm -rf "$disk"/host/var/log/pods/default_first-*
    GOGC=${GOGC:-25} run_node >"$work/log" 2>&1 &
    node=$!
    until grep -qs running "$disk"/host/var/log/pods/default_first-*/first/*.log; do
        [ "$SECONDS" -lt "$deadline" ] || { tail -n 50 "$work/log" && echo "No pod runs after $POD_WITHIN s." && exit 1; } >&2
        sleep 0.1
    done
    awk -v what="$1" "BEGIN { printf \"%s: %.1f s\n\", what, $EPOCHREALTIME - $started }"
    grep -o 'the Kubernetes API is ready after [0-9.]* s' "$work/log" || true
}

# Prints the name and the anonymous KiB of each process.
anonymous() {
    # shellcheck disable=SC2016 # The script is the inner shell's.
    "$host" --enter "$disk" sh -c 'for process in /proc/[0-9]*; do
            grep -qsF "$1" "$process/cmdline" || cat "$process/status"
        done 2>/dev/null || true' sh "$work/controller" |
        awk '/^Name:/ { name = $2 } /^RssAnon:/ && name !~ /^(sh|bash|cat|host.sh)$/ { print name, $2 }'
}

sectors_written() { awk '{ print $7 }' "/sys/class/block/$(basename "$(findmnt -no SOURCE "$disk")")/stat"; }

mkdir "$disk"
truncate -s 8G "$work/image"
# shellcheck disable=SC2086 # It has several words.
mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 ${MKFS_OPTIONS:-} "$work/image"
mount -o "loop,${MOUNT_OPTIONS:-defaults}" "$work/image" "$disk"
mkdir -p "$disk/data/images" "$controller_data/manifests/first"
ln -s "$programs/k0s-images.tar" "$programs/test-images.tar" "$disk/data/images/"
cat >"$controller_data/manifests/first/first.yaml" <<'END'
apiVersion: apps/v1
kind: Deployment
metadata: {name: first, namespace: default}
spec:
  selector: {matchLabels: {app: first}}
  template:
    metadata: {labels: {app: first}}
    spec:
      containers: [{name: first, image: "k0s.test/tools:1", command: [sh, -c, "echo running; exec sleep 1000000"]}]
END

start_and_wait_for_pod "first start to the first pod"
# SQLite's WAL grows to 4 MiB, which takes some hours on an idle node. Then it is overwritten in place, which costs fewer writes.
# Filling it skips those hours, but increases the memory use of k0s.
if [ -n "${FILL_WAL:-}" ]; then
    for key in 1 2 3; do
        head -c 1000000 /dev/zero | "$host" --enter "$disk" "$programs/etcdctl" --endpoints unix:///run/k0s/kine/kine.sock put "/filler/$key" >/dev/null
    done
fi
sleep "$SETTLE"
before=$(sectors_written) began=$SECONDS samples=0
while [ $((SECONDS - began)) -lt "$IDLE" ]; do
    anonymous >>"$work/memory"
    samples=$((samples + 1))
    sleep 7
done
echo "written while idle: $((($(sectors_written) - before) * 512 * 86400 / (SECONDS - began) / 1000000)) MB a day"
echo "anonymous memory while idle, mean of $samples samples:"
awk -v samples="$samples" '{ mb[$1] += $2 / samples / 977; all += $2 / samples / 977 }
    END { for (name in mb) printf "%7.1f MB  %s\n", mb[name], name; printf "%7.1f MB  all\n", all }' "$work/memory" | sort -n

if [ -z "${ONLY_WORKER:-}" ]; then
    "$host" --enter "$disk" "$k0s" kubectl --data-dir "$disk/data" get --raw /openapi/v2 >/dev/null
    sleep "$AFTER_OPENAPI"
    anonymous | awk -v after="$AFTER_OPENAPI" '{ all += $2 / 977 } END { printf "%7.1f MB  all, %d s after a request for /openapi/v2\n", all, after }'
fi

# All processes of the host end at once. Unlike a real power cut, this loses no data that was not synced.
"$host" --enter "$disk" kill -KILL -1 || true
stop
start_and_wait_for_pod "start after a power cut to the pod"
