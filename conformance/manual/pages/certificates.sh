# shellcheck shell=bash
# Functions for docs/operating/certificates.md. The page uses four clusters in turn, and only some sections have a worker.

readonly PKI=/var/lib/k0s/pki
readonly ONLY_API=--disable-components=kube-controller-manager,kube-scheduler,konnectivity-server,metrics-server
readonly FOR_WORKERS=--disable-components=metrics-server

## Rotations

# The pod is there so that a rotation has an older pod to list.
start_cluster_with_pod() {
    start_controller "$FOR_WORKERS"
    join_worker worker-1
    here k0s kubectl create deployment web --image=k0s.test/tools:1 -- sleep 86400
    eventually here k0s kubectl rollout status deployment/web --timeout=30s
}

restart_pod() {
    here k0s kubectl rollout restart deployment/web
    eventually here k0s kubectl rollout status deployment/web --timeout=30s
}

# Replaces the cluster by a controller without workers whose Secrets are encrypted.
start_controller_with_encryption() {
    discard_all
    save /etc/k0s/k0s.yaml <<<'spec: {api: {encryptSecrets: true}}'
    start_controller "$ONLY_API"
    here k0s kubectl create secret generic example --from-literal=password=example
    eventually here "k0s secrets-encrypt status | grep -x 'Stage: done'"
}

# Starts a rotation of the CA, and interrupts the command as soon as it reports the phase Trust.
begin_rotation() {
    # shellcheck disable=SC2016 # The machine's shell expands these words.
    here 'k0s certificate rotate --ca >rotation.log 2>&1 &
        until grep -qs ^Trust rotation.log; do kill -0 $!; sleep 0.05; done
        kill $!'
}

drop_old_keys() {
    here k0s certificate drop-old
    wait_until_ready
}

# Creates a join token, whose ID the page calls abcdef.
create_token() {
    here 'k0s token create --wait >/dev/null'
    use abcdef "$(here k0s token list | awk 'NR == 2 { print $1 }')"
}

## Certificates from outside k0s

# Writes my-ca.crt and my-ca.key. Arguments: the CA's name, and its lifetime in days.
make_own_ca() {
    here "openssl req -x509 -newkey rsa:2048 -nodes -days $2 -subj '/CN=$1' \
        -addext keyUsage=digitalSignature,keyCertSign -keyout my-ca.key -out my-ca.crt 2>/dev/null"
}

# Issues a CA again with the same key and subject. Arguments: the path of its files without the extension, and the days from now.
reissue() {
    here "openssl x509 -in $1.crt -signkey $1.key -days $2 -out reissued.crt; cp reissued.crt $1.crt"
}

let_cas_expire_soon() {
    local ca
    for ca in ca front-proxy-ca etcd/ca; do reissue "$PKI/$ca" 30; done
}

# Writes api.crt and api.key for the name api.example.com, and their CA api-ca.crt.
make_serving_certificate() {
    echo '192.0.2.11 api.example.com' >>"$SITE/hosts"
    here 'request() { openssl req -x509 -newkey rsa:2048 -nodes -days 90 "$@" 2>/dev/null; }
        request -subj "/CN=Public CA" -keyout api-ca.key -out api-ca.crt
        request -subj /CN=api.example.com -CA api-ca.crt -CAkey api-ca.key -keyout api.key -out api.crt \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:api.example.com'
}

set_up_laptop() {
    here k0s kubeconfig admin | save /root/.kube/config laptop
    copy /root/api-ca.crt laptop
}

## A lost CA

# From its next start, the controller runs the components that a worker needs.
allow_workers() { here k0s install controller --force "$FOR_WORKERS"; }

back_up() { here 'k0s backup --save-path - >backup.tar.gz'; }

# Returns the cluster to the CA that it had before the replacement, and gives the worker a token with that CA.
restore_backup() {
    here "k0s stop; mv $PKI /var/lib/replaced-pki; k0s restore --replace backup.tar.gz; k0s start"
    wait_until_ready
    here 'k0s token create --role=worker --expiry=1h --wait >token'
    copy /root/token worker-1
}

## A missed rotation

# Starts three controllers, and rotates the CA while the third is powered off.
miss_a_rotation() {
    discard_all
    start_three_controllers "$ONLY_API"
    power_off controller-3
    here 'k0s certificate rotate --ca; k0s certificate drop-old --ignore=controllers' >/dev/null
    power_on controller-3
    eventually at controller-3 "k0s status | grep 'has dropped the key'"
}
