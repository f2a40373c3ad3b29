#!/bin/sh
# Installs k0s @RELEASE@ and its images, after checking their checksums and signatures. `make release` fills in the release, the key and the address.
#
# Usage, as root: sh install.sh [ADDRESS]    ADDRESS is the URL or the directory from which this script came.
#                                            It is optional if the release was made with --url.
#
# Variables: K0S_INSTALL_PATH  directory for k0s (/usr/local/bin)
#            K0S_DATA_DIR      data directory, which gets the images (/var/lib/k0s). If it is empty, no images are installed.
#            K0S_RELEASE_KEY   public key to trust (/etc/k0s/release.pub). If that file does not exist, the key below is written to it.
#            K0S_ALLOW_DOWNGRADE  set to 1 to replace a k0s of a newer release
set -eu

release='@RELEASE@'
key='@KEY@'
published_at='@ADDRESS@'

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

# verified NAME FILE: downloads NAME to FILE.partial, and checks its checksum and signature.
verified() {
    fetch "$1" "$2.partial"
    fetch "$1.sha256" "$scratch/sum"
    fetch "$1.sig" "$scratch/signature"
    [ "$(sha256sum <"$2.partial" | cut -d' ' -f1)" = "$(head -n1 "$scratch/sum" | cut -d' ' -f1)" ] ||
        fail "$1 does not match its checksum, so nothing was installed"
    base64 -d <"$scratch/signature" >"$scratch/signature.der" || fail "$1.sig is damaged, so nothing was installed"
    # The key file has two keys while the release key is being rotated.
    for trusted in "$scratch"/key.*; do
        openssl dgst -sha256 -verify "$trusted" -signature "$scratch/signature.der" "$2.partial" >/dev/null 2>&1 && return
    done
    fail "$1 is not signed with the trusted key, so nothing was installed"
}

# One key signs every file of every release, so a signature does not prove a file's kind or release. Read both from its contents.
check_contents() {
    # Check the magic bytes first, because the shell would run any other file as a script.
    case $(head -c4 "$k0s.partial" | tr -d '\000') in
        ?ELF | '#!'*) found=$("$k0s.partial" version 2>/dev/null </dev/null) || found="no k0s binary that runs on this machine" ;;
        *) found="no program" ;;
    esac
    [ "$found" = "$release" ] || fail "k0s-$release-$arch is $found, so nothing was installed"
    [ -z "$images" ] || tar -xOf "$images.partial" index.json 2>/dev/null | grep -qF "/kube-proxy:$(echo "$release" | tr + -)-" ||
        fail "k0s-airgap-bundle-$release-$arch does not have the images of this release, so nothing was installed"
}

# is_newer A B: succeeds if the release A is newer than the release B.
is_newer() {
    printf '%s\n' "$1" "$2" | sed 's/-[^+]*//; s/k0s//' |
        awk -F'[^0-9]+' '{ rank[NR] = sprintf("v%09d%09d%09d%09d", $2, $3, $4, $5) } END { exit !(rank[1] > rank[2]) }'
}

main() {
    case $#,$published_at in 0,*://*) set -- "$published_at" ;; esac
    [ $# -eq 1 ] || fail "give the URL or the directory of the release: sh install.sh ADDRESS"
    address=${1%/}
    bin_dir=${K0S_INSTALL_PATH:-/usr/local/bin} data_dir=${K0S_DATA_DIR-/var/lib/k0s} key_file=${K0S_RELEASE_KEY:-/etc/k0s/release.pub}
    case $(uname -m) in
        x86_64) arch=amd64 ;;
        aarch64 | arm64) arch=arm64 ;;
        armv7* | armv8l) arch=arm ;;
        *) fail "there is no k0s for $(uname -m)" ;;
    esac
    command -v openssl >/dev/null || fail "openssl is needed to check the signatures: install it"
    umask 022
    mkdir -p "$bin_dir" "$(dirname "$key_file")" ${data_dir:+"$data_dir/images"} || fail "run this as root"
    k0s=$bin_dir/k0s images=${data_dir:+$data_dir/images/k0s-images.tar}
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch" "$k0s.partial" ${images:+"$images.partial"}' EXIT
    { cat "$key_file" 2>/dev/null || echo "$key"; } | awk -v to="$scratch/key." '/BEGIN/ { n++ } n { print >(to n) }'

    installed=$("$k0s" version 2>/dev/null </dev/null) || installed=
    if is_newer "$installed" "$release" && [ "${K0S_ALLOW_DOWNGRADE:-}" != 1 ]; then
        fail "$k0s is $installed, and $release is older: to downgrade, set K0S_ALLOW_DOWNGRADE=1"
    fi
    verified "k0s-$release-$arch" "$k0s"
    [ -z "$images" ] || verified "k0s-airgap-bundle-$release-$arch" "$images"
    chmod 755 "$k0s.partial"
    check_contents
    [ -z "$installed" ] || [ "$installed" = "$release" ] || ln -f "$k0s" "$k0s.previous" 2>/dev/null || cp -p "$k0s" "$k0s.previous"
    sync
    [ -e "$key_file" ] || echo "$key" >"$key_file"
    [ -z "$images" ] || mv -f "$images.partial" "$images"
    mv -f "$k0s.partial" "$k0s"
    echo "k0s $release is installed as $k0s. Start a cluster with: k0s install controller --single --start"
}

# All work starts in this last line, so a truncated download of the script does nothing.
main "$@"
