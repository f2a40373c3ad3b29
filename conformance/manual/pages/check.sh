# shellcheck shell=bash
# Functions for docs/operating/check.md.

# Starts a single node, and waits for its system pods. On a busy machine, their start would use up the check's time limit.
start_settled_node() {
    start_single_node
    eventually here k0s kubectl top node controller-1
}
