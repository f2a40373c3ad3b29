# shellcheck shell=bash
# Functions for docs/operating/manifests.md.

# Writes the reader's two manifests. The cluster has no node, so the image is never pulled.
write_manifests() {
    here 'k0s kubectl create deployment web --image=nginx --dry-run=client -o yaml >deployment.yaml'
    here 'k0s kubectl create service clusterip web --tcp=80 --dry-run=client -o yaml >service.yaml'
}
