# shellcheck shell=bash
# Functions for docs/operating/cluster-api.md.

# Creates a Plan without a checksum, as k0smotron does. The Plan names the running release, so nothing is downloaded.
# The test of docs/operating/autopilot.md runs a real upgrade.
apply_plan() {
    local version architecture
    version=$(here k0s version)
    architecture=$(dpkg --print-architecture)
    here k0s kubectl apply -f - <<END
apiVersion: autopilot.k0sproject.io/v1beta2
kind: Plan
metadata: {name: autopilot}
spec:
  id: shop
  timestamp: now
  commands:
    - k0supdate:
        version: $version
        platforms:
          linux-$architecture: {url: "https://example.com/k0s/k0s-$version-$architecture"}
        targets:
          controllers: {discovery: {static: {nodes: [controller-1]}}}
END
}
