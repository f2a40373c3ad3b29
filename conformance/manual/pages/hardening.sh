# shellcheck shell=bash
# Functions for docs/operating/hardening.md. The `sh` blocks of the page are run by controller/tests/e2e/hardening.rs.

# Starts a controller with the namespaces of the page's examples, a Deployment, and a Secret that hardening will encrypt.
start_with_workloads() {
    start_controller --disable-components=kube-scheduler,konnectivity-server
    here 'k0s kubectl create namespace storage
        k0s kubectl create namespace shop
        k0s kubectl create deployment web -n shop --image=k0s.test/tools:1
        k0s kubectl create secret generic web -n shop --from-literal=password=example'
    eventually here k0s kubectl get serviceaccount default
}
