# shellcheck shell=bash
# Every command of a page has its own shell, which begins with this file. The file passes variables, aliases and the working
# directory from one command to the next, as in a single terminal.

shopt -s expand_aliases
set -a
# shellcheck disable=SC1090 # The previous command has written the file.
[ ! -e ~/.shell ] || . ~/.shell
echo $$ >>/run/terminals

save_shell() {
    # A command in the background must not overwrite what later commands have saved.
    [ "$(tail -n 1 /run/terminals)" != $$ ] || { export -p && alias && printf 'cd %q\n' "$PWD"; } >~/.shell
}
trap save_shell EXIT
