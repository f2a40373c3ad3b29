#!/usr/bin/env bash
# Prints the path of a tool of `make test`. Installs its pinned version into the cache at the first use.
# Usage: xtask/test/tool.sh cargo-deny|cargo-nextest|ruff
set -euo pipefail
here=$(dirname "$(realpath "$0")")

tool=$1
case $tool in
    cargo-nextest) version=0.9.132 ;;
    *) version=$(sed -n 's/^[a-z-]*==\([0-9.]*\) .*/\1/p' "$here/$tool.txt") ;;
esac
root=$K0S_CACHE_DIR/tools/$tool-$version

works() { "$root/bin/$tool" --version >/dev/null 2>&1; }

with_pip() {
    python3 -m venv "$root" &&
        "$root/bin/python" -m pip install --quiet --disable-pip-version-check --require-hashes --requirement "$here/$tool.txt"
}

with_micromamba() {
    command -v micromamba >/dev/null &&
        micromamba create --quiet --yes --no-deps --prefix "$root" --channel conda-forge "$tool=$version" &&
        works
}

with_cargo() {
    echo "No compiled $tool is available. Compiling it takes some minutes, once."
    env -u CARGO_TARGET_DIR cargo install --quiet --locked --force --debug --root "$root" --version "$version" "$@" "$tool"
}

if ! works; then
    rm -rf "$root"
    mkdir -p "$K0S_CACHE_DIR/tools"
    case $tool in
        cargo-deny) with_pip || with_cargo --no-default-features ;;
        cargo-nextest) with_micromamba || with_cargo ;;
        ruff) with_pip ;;
    esac >&2
fi
echo "$root/bin/$tool"
