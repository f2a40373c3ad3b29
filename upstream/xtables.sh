#!/bin/sh
# Runs Debian's iptables with the libraries beside it, so that it works on hosts that have others or none.
program=$(readlink -f "$0")
libraries=${program%/*}/xtables
XTABLES_LIBDIR=$libraries/extensions
export XTABLES_LIBDIR
exec "$libraries/ld.so" --library-path "$libraries" --argv0 "${0##*/}" "$libraries/${program##*/}" "$@"
