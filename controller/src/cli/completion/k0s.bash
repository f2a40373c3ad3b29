# The arguments are the program, the word at the cursor, and the word before it.
_k0s() {
    if [[ $COMP_CWORD -gt 1 && (${COMP_WORDS[1]} == kubectl || ${COMP_WORDS[1]} == kc) ]]; then
        _k0s_kubectl "$@"
        return
    fi
    local flag=$3 listed=
    # bash splits --flag=value into three words.
    [[ $flag == = ]] && flag=${COMP_WORDS[COMP_CWORD - 2]}
    # In a list such as a,b,c only the last item is completed.
    [[ $flag == -* && $2 == *,* ]] && listed=${2%,*},
    _k0s_generated "$1" "${2#"$listed"}" "$flag"
    COMPREPLY=("${COMPREPLY[@]/#/$listed}")
}

# kubectl prints one candidate on each line, and then a colon with these bits:
# 2 means "add no space", 4 "offer no files", and 8 and 16 "offer only files".
_k0s_kubectl() {
    local line=${COMP_LINE:0:COMP_POINT} words candidate bits=0
    read -ra words <<<"$line"
    [[ $line == *[[:space:]] ]] && words+=("")
    local typed=${words[${#words[@]} - 1]}
    [[ $typed == -*=* ]] && typed=${typed#*=}
    # bash replaces only the part of a word that follows a colon.
    local kept=${typed%"$2"}
    COMPREPLY=()
    while IFS=$'\t' read -r candidate _; do
        case $candidate in
            :[0-9]*) bits=${candidate#:} ;;
            "$typed"*) COMPREPLY+=("${candidate#"$kept"}") ;;
        esac
    done < <("$1" kubectl __complete "${words[@]:2}" 2>/dev/null)
    ((bits & 24)) && COMPREPLY=()
    ((bits & 2)) && compopt -o nospace 2>/dev/null
    ((bits & 4)) && compopt +o default +o bashdefault 2>/dev/null
    return 0
}
