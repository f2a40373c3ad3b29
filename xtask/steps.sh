# shellcheck shell=bash
# Numbered steps of a long build, for `make run` and `make install`. Their messages go to a log, and one line shows the progress.
#
# Usage: source this file, then: result=$(step 2/5 TITLE COMMAND...)

build_log=$K0S_CACHE_DIR/build.log
mkdir -p "$K0S_CACHE_DIR"
: >"$build_log"

# Prints the last line of the log. Cargo's progress bar is shortened to its count of crates.
progress() {
    tail -c 2000 "$build_log" | tr '\r' '\n' | sed -E 's/\x1b\[[0-9;]*[A-Za-z]//g; s/^ *Building \[.*\] *([0-9]+\/[0-9]+).*/\1 crates/; s/^ +//' |
        awk 'NF { last = $0 } END { print substr(last, 1, 40) }'
}

elapsed() { printf '%d:%02d' $((($1) / 60)) $((($1) % 60)); }

# Shows the progress until stdin is closed. On a terminal it rewrites one line, and otherwise it prints a line every minute.
show_progress() {
    local started=$SECONDS every=60 format='      %s  %s\n'
    [ ! -t 2 ] || every=1 format='\r\033[K      %s  %s'
    # shellcheck disable=SC2059 # It is one of the two formats above.
    while read -r -t "$every" _ || [ $? -gt 128 ]; do
        printf "$format" "$(elapsed $((SECONDS - started)))" "$(progress)" >&2
    done
    [ ! -t 2 ] || printf '\r\033[K' >&2
    [ $((SECONDS - started)) -lt 5 ] || echo "      took $(elapsed $((SECONDS - started)))" >&2
}

step() {
    echo "[$1] $2" >&2
    # The pipe carries no data, and only closes when the command exits. The command's stdout is this function's stdout.
    { { CARGO_TERM_PROGRESS_WHEN=always CARGO_TERM_PROGRESS_WIDTH=80 "${@:3}" >&3 2>>"$build_log" && true; } | show_progress; } 3>&1 && return
    sed 's/.*\r//' "$build_log" | tail -n 30 >&2
    echo "This step has failed. All messages are in $build_log" >&2
    return 1
}
