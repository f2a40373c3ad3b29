# shellcheck shell=bash
# Functions for docs/operating/operations.md.

# Starts a controller, upgrades it so that it has a release to roll back to, and begins a rotation that restarts nothing.
upgrade_and_begin_a_rotation() {
    start_controller "$API_ALONE"
    # The newer release is this k0s with another number.
    here python3 - <<'END'
import pathlib, subprocess
release = subprocess.check_output(["k0s", "version"]).strip()
content = pathlib.Path("/usr/local/bin/k0s").read_bytes()
pathlib.Path("newer").write_bytes(content.replace(release, release[:-3] + b"999"))
END
    here 'chmod +x newer; k0s upgrade --no-trial ./newer; rm newer'
    wait_until_ready
    here k0s certificate rotate --ca=datastore
    eventually here "k0s status | grep 'in the phase Waiting'"
}

rollback_is_refused() { { here k0s upgrade --rollback 2>&1 || true; } | grep 'a rotation of keys is in flight'; }

nothing_is_in_flight() { here k0s status >status.txt && ! grep ^Operation: status.txt; }
