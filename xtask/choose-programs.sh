#!/usr/bin/env bash
# Chooses where `make run` gets its programs from, and says so in one line on stderr. run.sh calls it.
#
# Usage: xtask/choose-programs.sh DATA_DIR XTASK
# It prints "built [MINOR]", "published [MINOR]" or "conda DIRECTORY". MINOR is the minor release of Kubernetes, unless that is the
# default. It installs conda-forge's programs itself, so that it can try the next source if the installation fails.
#
# Variables: PROGRAMS, MIRROR and K0S_KUBERNETES, as `make run` sets them
#            LACKS_APT  set if the cluster needs images, and this machine cannot build them
set -euo pipefail
data_dir=$1 xtask=$2 asked=${PROGRAMS:-} minor=${K0S_KUBERNETES:-}
here=$(dirname "$(realpath "$0")")
# The newest release that conda-forge has.
readonly CONDA_RELEASE=1.34.3
conda_minor=${CONDA_RELEASE%.*} conda_dir=$K0S_CACHE_DIR/tools/conda-kubernetes-$CONDA_RELEASE
newest=$(sed -n '/^\[groups\.kubernetes\]/,/^version/s/^version = "\(.*\)\..*"$/\1/p' "$here/../upstream/versions.toml")

refuse() { echo "$*" >&2 && exit 2; }

# Prints the minor release of an existing cluster. The datastore's files have all keys as plain text, and the name of the ConfigMap
# k0s-kubernetes-1.NN has the release. An older cluster lacks that ConfigMap, so the name of its worker profile is used. The profiles
# are the second choice, because a newer cluster has them for several releases.
minor_of_data() {
    local name
    for name in k0s-kubernetes worker-config-default; do
        grep -rahoE "/registry/configmaps/kube-system/$name-1\.[0-9]{2}" --exclude-dir=history "$data_dir/db" 2>/dev/null |
            sed 's/.*-//' | sort -u | tail -n 1 | grep . && return
    done
    return 0
}

xtask() { K0S_KUBERNETES=$minor CARGO_MANIFEST_DIR=$here "$xtask" "$@" >/dev/null 2>&1; }

# micromamba verifies the packages. The file "complete" is written last, so an interrupted installation is repeated.
install_conda() {
    [ ! -e "$conda_dir/complete" ] || return 0
    command -v micromamba >/dev/null && mkdir -p "$K0S_CACHE_DIR/tools" && rm -rf "$conda_dir" &&
        micromamba create --quiet --yes --prefix "$conda_dir" --channel conda-forge --override-channels \
            kubernetes-{server,node,client}=$CONDA_RELEASE >>"$K0S_CACHE_DIR/build.log" 2>&1 </dev/null &&
        touch "$conda_dir/complete"
}

take() {
    local kubernetes="Kubernetes ${minor:-$newest}" others='PROGRAMS=built, published or conda'
    case $1 in
        built) echo "Using $kubernetes, compiled on this machine. To choose another source: $others." ;;
        published) echo "Using $kubernetes from the official published files. To choose another source: $others." ;;
        conda) echo "Using Kubernetes $conda_minor from conda-forge, which is older than the three releases that k0s supports. For $newest: PROGRAMS=built or published." ;;
    esac >&2
    if [ "$1" = conda ]; then echo "conda $conda_dir/bin"; else echo "$1 $minor"; fi
    exit
}

of_data=$(minor_of_data)
[ -n "$minor" ] || [ "$of_data" = "$newest" ] || minor=$of_data
wanted=${minor:-$of_data}
reason="KUBERNETES is $wanted. Unset KUBERNETES"
[ -n "${K0S_KUBERNETES:-}" ] || reason="the cluster in $data_dir runs $wanted. Set another DATA_DIR"

if [ "$asked" = conda ] || [ "$wanted" = "$conda_minor" ]; then
    [ "${asked:-conda}" = conda ] || refuse "PROGRAMS=$asked has no Kubernetes $conda_minor, but $reason, or use PROGRAMS=conda."
    [ "${wanted:-$conda_minor}" = "$conda_minor" ] || refuse "PROGRAMS=conda has only Kubernetes $conda_minor, but $reason, or use PROGRAMS=built."
    [ "${of_data:-$conda_minor}" = "$conda_minor" ] || refuse "The cluster in $data_dir runs Kubernetes $of_data, and cannot return to $conda_minor. Set another DATA_DIR."
    install_conda || refuse "Cannot install Kubernetes $conda_minor from conda-forge. Check that micromamba is in PATH, and see its messages in $K0S_CACHE_DIR/build.log."
    take conda
fi
K0S_KUBERNETES=$minor "$here/prerequisites.sh"
if [ -n "${LACKS_APT:-}" ] && [ "$asked" != published ]; then
    echo "Building the images needs apt-get and dpkg-deb, so this cluster runs the published programs and images." >&2
    take published
fi
[ -z "$asked" ] || take "$asked"
! xtask --cached groups kubernetes || take built
! { xtask --cached published ${MIRROR:+"--mirror=$MIRROR"} || xtask published --probe ${MIRROR:+"--mirror=$MIRROR"}; } || take published
# Choose conda only for a new cluster: the release of a cluster whose data is in a database server is unknown here.
[ -n "$wanted" ] || [ -e "$data_dir/pki/ca.crt" ] || ! install_conda || take conda
take built
