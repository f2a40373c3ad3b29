# shellcheck shell=bash
# Functions for docs/operating/virtual-address.md.

# The page needs no pods, so the controllers run only the API.
start_two_controllers() {
    start_controller "$API_ALONE"
    join_controller controller-2 "$API_ALONE"
}

# The page has restarted controller-1. This restarts controller-2, and waits until a new kubeconfig works through the virtual IP.
finish_the_restarts() {
    wait_until_ready controller-1
    at controller-2 k0s restart
    wait_until_ready controller-2 controller-1
    eventually here "k0s status | grep 'is held by'"
    here k0s kubeconfig admin | at laptop 'cat >admin.conf; grep https://192.0.2.100:6443 admin.conf'
    eventually at laptop kubectl --kubeconfig admin.conf get --raw /readyz
}
