#!/bin/sh
# Installs k0s @RELEASE@ and its images, after checking their checksums and signatures. `make release` fills in the release and the key.
#
# Usage, as root: sh install.sh ADDRESS      ADDRESS is the URL or the directory that has this script.
#
# Variables: K0S_INSTALL_PATH  directory for k0s (/usr/local/bin)
#            K0S_DATA_DIR      data directory, which gets the images (/var/lib/k0s); empty: no images
#            K0S_RELEASE_KEY   public key to trust (/etc/k0s/release.pub). If that file does not exist, it gets the key below.
set -eu

release='@RELEASE@'
key='@KEY@'

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

# fetch NAME FILE
fetch() {
    case $address in
        *://*)
            if command -v curl >/dev/null; then
                curl -fsSL --retry 2 -o "$2" "$address/$1"
            else
                wget -q -O "$2" "$address/$1"
            fi
            ;;
        *) cp "$address/$1" "$2" ;;
    esac || fail "cannot get $1: check the address"
}

# verified NAME FILE: leaves the file as FILE.partial.
verified() {
    fetch "$1" "$2.partial"
    fetch "$1.sha256" "$scratch/sum"
    fetch "$1.sig" "$scratch/signature"
    [ "$(sha256sum <"$2.partial" | cut -d' ' -f1)" = "$(head -n1 "$scratch/sum" | cut -d' ' -f1)" ] ||
        fail "$1 does not have its checksum, so nothing was installed"
    base64 -d <"$scratch/signature" >"$scratch/signature.der" || fail "$1.sig is damaged, so nothing was installed"
    # The file has two keys while one replaces the other.
    for trusted in "$scratch"/key.*; do
        openssl dgst -sha256 -verify "$trusted" -signature "$scratch/signature.der" "$2.partial" >/dev/null 2>&1 && return
    done
    fail "$1 is not signed with the trusted key, so nothing was installed"
}

main() {
    [ $# -eq 1 ] || fail "give the URL or the directory of the release: sh install.sh ADDRESS"
    address=${1%/}
    bin_dir=${K0S_INSTALL_PATH:-/usr/local/bin} data_dir=${K0S_DATA_DIR-/var/lib/k0s} key_file=${K0S_RELEASE_KEY:-/etc/k0s/release.pub}
    case $(uname -m) in
        x86_64) arch=amd64 ;;
        aarch64 | arm64) arch=arm64 ;;
        armv7* | armv8l) arch=arm ;;
        *) fail "there is no k0s for $(uname -m)" ;;
    esac
    command -v openssl >/dev/null || fail "openssl checks the signatures: install it"
    umask 022
    mkdir -p "$bin_dir" "$(dirname "$key_file")" ${data_dir:+"$data_dir/images"} || fail "run this as root"
    k0s=$bin_dir/k0s images=${data_dir:+$data_dir/images/k0s-images.tar}
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch" "$k0s.partial" ${images:+"$images.partial"}' EXIT
    { cat "$key_file" 2>/dev/null || echo "$key"; } | awk -v to="$scratch/key." '/BEGIN/ { n++ } n { print >(to n) }'

    verified "k0s-$release-$arch" "$k0s"
    [ -z "$images" ] || verified "k0s-airgap-bundle-$release-$arch" "$images"
    chmod 755 "$k0s.partial"
    sync
    [ -e "$key_file" ] || echo "$key" >"$key_file"
    [ -z "$images" ] || mv -f "$images.partial" "$images"
    mv -f "$k0s.partial" "$k0s"
    echo "k0s $release is installed as $k0s. Start a cluster with: k0s install controller --single --start"
}

# A script that was cut off does nothing.
main "$@"
