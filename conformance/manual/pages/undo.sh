# shellcheck shell=bash
# Functions for docs/operating/undo.md.

# Starts a controller with the namespace `shop`. All example times of the page then stand for a moment at which the shop was intact.
start_shop() {
    start_controller "$API_ALONE"
    here 'k0s kubectl create namespace shop
        k0s kubectl create deployment web -n shop --image nginx:1.27
        k0s kubectl create configmap settings -n shop --from-literal currency=EUR' >/dev/null
    wait_for_change 'configmaps/settings'
    local intact=$(($(date +%s) + 1)) time
    eventually is_after "$intact"
    time=$(date -d "@$intact" '+%FT%T')
    use '--at 14:58:33' "--at $time"
    use '--at 1h' "--at $time"
    use '--from 1h' "--from $time"
}

is_after() { [ "$(date +%s)" -gt "$1" ]; }

# Waits until a line of the history matches the pattern.
wait_for_change() { eventually here "k0s history list -n shop | grep '$1'"; }

make_mistakes() {
    here 'k0s kubectl set image -n shop deployment/web nginx=nginx:broken
        k0s kubectl delete configmap settings -n shop' >/dev/null
    wait_for_change 'deleted.*configmaps/settings'
}

# The undo has reverted the Deployment, so `diff` needs another change to show.
scale_web() {
    here k0s kubectl scale -n shop deployment/web --replicas 3 >/dev/null
    eventually here "k0s history show -n shop deploy/web | grep 'replicas: 3'"
}
