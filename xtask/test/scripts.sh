#!/usr/bin/env bash
# Lints the Go, shell and Python files of the checkout, except those that unlinted.txt lists.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
cd "$here/../.."

go_files=() shell_files=() python_files=()
while read -r file; do
    case $file in
        *.go) go_files+=("$file") ;;
        *.sh) shell_files+=("$file") ;;
        *.py) python_files+=("$file") ;;
        *)
            case $(head -n 1 "$file" | tr -d '\0') in
                '#!'*python*) python_files+=("$file") ;;
                '#!'*sh) shell_files+=("$file") ;;
            esac
            ;;
    esac
done < <(
    find . \( -name .git -o -path ./target -o -path ./.run \) -prune -o \
        -type f \( -name '*.go' -o -name '*.sh' -o -name '*.py' -o -perm -u+x \) -printf '%P\n' |
        grep -vxFf "$here/unlinted.txt" | sort
)

# go vet checks whole packages, so its findings in the unlinted files of a package are left out.
vet() {
    local dir=$1 findings package=(.)
    [ "$(go -C "$dir" env GOMOD)" != /dev/null ] || mapfile -t package < <(find "$dir" -maxdepth 1 -name '*.go' -printf '%f\n')
    # These are the flags of xtask/src/go.rs, so that the later build can reuse the packages that go vet compiles.
    findings=$(CGO_ENABLED=0 GOGC=400 go -C "$dir" vet -tags grpcnotrace -trimpath -gcflags='all=-dwarf=false -c=1 -d=gcstart=512' "${package[@]}" 2>&1) && return
    ! grep -vE '^(#|go: downloading )' <<<"$findings" | sed "s|^\(\./\)\?|$dir/|" |
        grep -vFf <(sed 's/$/:/' "$here/unlinted.txt")
}

status=0
if [ ${#go_files[@]} -gt 0 ]; then
    changes=$(gofmt -d "${go_files[@]}") || status=1
    [ -z "$changes" ] || { echo "$changes" && status=1; }
    while read -r dir; do
        vet "$dir" || status=1
    done < <(dirname "${go_files[@]}" | sort -u)
fi
if [ ${#shell_files[@]} -gt 0 ]; then
    shellcheck "${shell_files[@]}" || status=1
fi
if [ ${#python_files[@]} -gt 0 ]; then
    ruff=$("$here/tool.sh" ruff)
    options=(--quiet --isolated --no-cache --line-length 120)
    "$ruff" check "${options[@]}" "${python_files[@]}" || status=1
    "$ruff" format --diff "${options[@]}" "${python_files[@]}" || status=1
fi
exit "$status"
