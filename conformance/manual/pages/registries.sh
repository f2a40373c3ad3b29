# shellcheck shell=bash
# Functions for docs/operating/registries.md.

readonly MIRROR=mirror.example.com:5000

# Starts the mirror, and a node whose configuration file has no settings yet. The node pushes the page's image to the mirror.
start_mirror_and_node() {
    start_mirror
    printf 'apiVersion: k0s.k0sproject.io/v1beta1\nkind: ClusterConfig\n' | save /etc/k0s/k0s.yaml controller-1
    start_single_node --disable-components=coredns,metrics-server
    here cp /run/shared/mirror-ca.crt .
    eventually here k0s ctr images push --local --tlscacert mirror-ca.crt --user puller:secret $MIRROR/shop/web:1.0 k0s.test/tools:1
}

# The mirror has a certificate from the private CA mirror-ca.crt, and the user `puller` with the password `secret`.
start_mirror() {
    new_machine mirror 192.0.2.50 mirror.example.com
    new_server_certificate mirror DNS:mirror.example.com
    save htpasswd mirror <<'END'
puller:$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW
END
    save registry.yaml mirror <<END
version: "0.1"
storage: {inmemory: {}}
auth: {htpasswd: {realm: mirror, path: htpasswd}}
http: {addr: ":5000", tls: {certificate: /run/shared/mirror.crt, key: /run/shared/mirror.key}}
END
    at mirror 'setsid --fork docker-registry serve registry.yaml </dev/null >/var/log/registry.log 2>&1'
    eventually at mirror curl -fsS --cacert /run/shared/mirror-ca.crt --user puller:secret https://$MIRROR/v2/
}

# Waits until k0s has passed the settings to containerd.
wait_for_settings() { eventually here test -e /var/lib/k0s/containerd/registries/registry.example.com/hosts.toml; }

wait_for_pull() { eventually here 'k0s kubectl events --for pod/pull-test | grep -w Pulled'; }

# containerd names the original registry in each request to a mirror.
mirror_was_used() { at mirror "grep -q 'shop/web/manifests/1.0?ns=registry.example.com HTTP/[0-9.]*\" 200' /var/log/registry.log"; }
