#!/usr/bin/env bash
# The check before a release. Runs the named parts or groups of xtask/test/long-parts.sh, or all, and continues after a failure.
#
# Usage, as root: make test-long [PART='[--list | --again] [PART | GROUP]...']
#
#   --list   print the state of the parts on this commit, and run none
#   --again  also run the parts that have passed on this commit
#
# Results are kept in $K0S_CACHE_DIR/test-long/COMMIT, so the same command continues an interrupted run. They are neither read nor
# written while the checkout differs from its commit, or one of the variables in CHANGES_PARTS is set.
#
# Each run has a new seed, which it prints. K0S_TEST_SEED repeats it, and implies --again.
set -euo pipefail
cd "$(dirname "$0")/.."
: "${K0S_CACHE_DIR:?run this through make}"

readonly PARTS=xtask/test/long-parts.sh
readonly CHANGES_PARTS=(FUZZ_SECONDS SOAK_DURATION K0S_KUBERNETES K0S_TEST_OLD_KINE K0S_TEST_K0S K0S_TEST_KINE)
# A part that takes longer is marked, but does not fail: the machine may be slow, or its caches empty.
readonly PART_SECONDS_MAX=3600

# Prints the reason why results would not be valid for the commit. Prints nothing if they would be valid.
obstacle() {
    local variable changes
    for variable in "${CHANGES_PARTS[@]}"; do
        [ -z "${!variable:-}" ] || { echo "$variable is set" && return; }
    done
    if [ -z "$commit" ] || ! changes=$(git --no-optional-locks status --porcelain --untracked-files=normal); then
        echo "git cannot read the checkout"
    elif [ -n "$changes" ]; then
        echo "the checkout has uncommitted changes"
    elif [ "$(git rev-parse HEAD)" != "$commit" ]; then
        echo "the checkout has moved to another commit"
    fi
}

# Succeeds if results can be saved for the commit. After it has failed once, it fails for the rest of the run.
is_remembering() {
    [ -z "$reason" ] || return 1
    reason=$(obstacle)
    [ -z "$reason" ] || { echo "Results are not remembered: $reason." && return 1; }
}

run_part() {
    local part=$1 started=$SECONDS result=ok
    echo "== $part (K0S_TEST_SEED=$K0S_TEST_SEED)"
    "$PARTS" "$part" || result=FAILED status=1
    results[$part]="$result $((SECONDS - started)) $K0S_TEST_SEED"
    if is_remembering; then
        mkdir -p "$records"
        echo "${results[$part]}" >"$records/$part"
    fi
}

has_passed() { [[ ${results[$1]:-} == ok\ * ]]; }

print_row() { printf '%-20s %-8s %7s  %s\n' "$@"; }

print_results() {
    local part result seconds seed remark passed=0
    echo
    print_row PART RESULT SECONDS K0S_TEST_SEED
    for part in "${chosen[@]}"; do
        read -r result seconds seed <<<"${results[$part]:-pending}"
        remark=
        [ "${seconds:-0}" -le "$PART_SECONDS_MAX" ] || remark=' (took more than an hour)'
        print_row "$part" "$result" "${seconds:--}" "${seed:--}$remark"
    done
    for part in "${all[@]}"; do
        if has_passed "$part"; then passed=$((passed + 1)); fi
    done
    [ -n "$reason" ] || echo "$passed of ${#all[@]} parts have passed on $commit."
}

choose() {
    local part found=
    for part in "${all[@]}"; do
        [ "$1" = "$part" ] || [ "$1" = "${part%%-*}" ] || continue
        found=yes
        [[ " ${chosen[*]} " == *" $part "* ]] || chosen+=("$part")
    done
    [ -n "$found" ] || { echo "No part is called $1. The parts: ${all[*]}" >&2 && exit 2; }
}

names=$("$PARTS")
mapfile -t all <<<"$names"
chosen=() only_list='' again=${K0S_TEST_SEED:+yes}
for argument in "$@"; do
    case $argument in
        --list) only_list=yes ;;
        --again) again=yes ;;
        *) choose "$argument" ;;
    esac
done
[ ${#chosen[@]} -gt 0 ] || chosen=("${all[@]}")
export K0S_TEST_SEED=${K0S_TEST_SEED:-$((RANDOM * 32768 + RANDOM))}

commit=$(git rev-parse --verify HEAD) || commit=
records=$K0S_CACHE_DIR/test-long/$commit reason='' status=0
# "RESULT SECONDS SEED" by part.
declare -A results
if is_remembering; then
    for part in "${all[@]}"; do
        [ ! -f "$records/$part" ] || results[$part]=$(<"$records/$part")
    done
fi

# Without this, Ctrl-C would end only a part that handles the signal, and the next part would begin.
trap 'exit 130' INT
if [ -z "$only_list" ]; then
    for part in "${chosen[@]}"; do
        if [ -z "$again" ] && has_passed "$part"; then
            echo "== $part has passed on this commit; PART='--again $part' repeats it"
        else
            run_part "$part"
        fi
    done
fi
print_results
exit "$status"
