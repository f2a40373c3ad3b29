function __k0s_is_kubectl
    set -l words (commandline -opc)
    contains -- "$words[2]" kubectl kc
end

# kubectl prints one candidate on each line, and then a colon with these bits:
# 4 means "offer no files", and 8 and 16 "offer only files".
function __k0s_kubectl
    set -l words (commandline -opc)
    set -l typed (commandline -ct)
    set -l lines ($words[1] kubectl __complete $words[3..] "$typed" 2>/dev/null)
    set -l bits (string replace -rf '^:(\d+)$' '$1' -- $lines ':0')[1]
    set -l flag (string match -r -- '^-.*=' "$typed")
    set -l candidates (string match -rv '^:\d+$' -- $lines ':0')
    if test $bits -lt 8 -o $bits -ge 32; and set -q candidates[1]
        printf '%s\n' "$flag"$candidates
    else if test (math "floor($bits / 4) % 2") = 0
        __fish_complete_path "$typed"
    end
end

complete -c k0s -n __k0s_is_kubectl -f -a '(__k0s_kubectl)'
