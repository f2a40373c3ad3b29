#!/usr/bin/env bash
# Measures the CPU time and the memory of Kubernetes' control plane for one fixed load, with each given GOGC. Needs root.
#
# Usage: xtask/gogc-figures.sh K0S BIN_DIR GOGC...   BIN_DIR is what `make upstream` prints.
set -euo pipefail
self=$(realpath "$0") k0s=$(realpath "$1") programs=$(realpath "$2")
readonly PODS=500 LISTS=20 WITHIN=600

if [ -z "${K0S_HOST_ADDRESS:-}" ]; then
    for percent in "${@:3}"; do
        work=$(mktemp -d)
        unshare --net "${self%/*}/host.sh" "$work" timeout "$WITHIN" "$self" "$k0s" "$programs" "$percent"
        rm -rf "$work"
    done
    exit
fi

kubectl() { "$k0s" kubectl "$@" >/dev/null 2>&1; }
# Prints /proc/PID/$1 for each component of the control plane.
of_components() { pgrep '^kube-' | sed "s|.*|/proc/&/$1|" | xargs cat; }
ticks() { of_components stat | awk '{ ticks += $14 + $15 } END { print ticks }'; }

GOGC=$3 "$k0s" controller --storage=sqlite --bin-dir "$programs" --kube-controller-manager-extra-args=--kube-api-qps=500 >/dev/null 2>&1 &
until kubectl get serviceaccount default; do sleep 2; done
start=$(ticks)
kubectl create deployment load --image=none --replicas=$PODS
kubectl wait deployment/load --for=jsonpath='{.status.replicas}'=$PODS --timeout=${WITHIN}s
kubectl label pods --all changed=yes
for _ in $(seq $LISTS); do kubectl get --raw /api/v1/pods; done
of_components status | awk -v percent="$3" -v start="$start" -v end="$(ticks)" -v second="$(getconf CLK_TCK)" '/^RssAnon:/ { mb += $2 / 977 }
    END { printf "GOGC=%s: start %.1f s, load %.1f s of CPU, then %d MB\n", percent, start / second, (end - start) / second, mb }'
