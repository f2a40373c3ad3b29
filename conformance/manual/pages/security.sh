# shellcheck shell=bash
# Functions for docs/operating/security.md.

# Starts a controller that has a join token, whose ID the page calls abcdef, and another Secret.
start_with_token() {
    start_controller "$API_ALONE"
    here 'k0s token create --wait >/dev/null; k0s kubectl create secret generic example --from-literal=password=example'
    use abcdef "$(here k0s token list | awk 'NR == 2 { print $1 }')"
}
