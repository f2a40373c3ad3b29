_k0s() {
    if (( CURRENT > 2 )) && [[ $words[2] == (kubectl|kc) ]]; then
        _k0s_kubectl
    else
        _k0s_generated "$@"
    fi
}

# kubectl prints one candidate on each line, and then a colon with these bits:
# 2 means "add no space", 4 "offer no files", and 8 and 16 "offer only files".
_k0s_kubectl() {
    local -a lines candidates suffix
    local line bits=0
    lines=(${(f)"$($words[1] kubectl __complete "${(@Q)words[3,CURRENT]}" 2>/dev/null)"})
    for line in $lines; do
        case $line in
            :<->) bits=${line#:} ;;
            *) candidates+=("${${line//:/\\:}/$'\t'/:}") ;;
        esac
    done
    (( bits & 24 )) && candidates=()
    (( bits & 2 )) && suffix=(-S '')
    compset -P '-*='
    _describe kubectl candidates "${suffix[@]}" || (( bits & 4 )) || _files
}
