# shellcheck shell=bash
# Functions for docs/operating/logins.md. The machine `login` stands in for the identity provider and for the webhook.

readonly ISSUER=https://login.example.com

base64url() { basenc --base64url --wrap=0 | tr -d =; }

# kube-controller-manager must run, because it fills the ClusterRole `view` with its rules. The page restarts k0s before it needs the
# Kubernetes API, so this waits only for the certificates.
start_cluster() {
    start_login_service
    here k0s install controller --start --disable-components=kube-scheduler,konnectivity-server,metrics-server
    eventually here test -e /var/lib/k0s/pki/admin.conf
}

# Serves the OIDC discovery document and the public key, and answers token reviews.
start_login_service() {
    new_machine login 192.0.2.50 login.example.com
    new_server_certificate login DNS:login.example.com
    openssl genrsa -out tokens.key 2048 2>/dev/null
    local modulus
    modulus=$(openssl rsa -in tokens.key -noout -modulus | cut -d= -f2 | basenc --base16 --decode | base64url)
    save /srv/keys login <<<"{\"keys\": [{\"kty\": \"RSA\", \"e\": \"AQAB\", \"n\": \"$modulus\"}]}"
    save /srv/.well-known/openid-configuration login <<<"{\"issuer\": \"$ISSUER\", \"jwks_uri\": \"$ISSUER/keys\"}"
    save /root/server.py login <<'END'
import http.server, json
from https import serve

class Handler(http.server.SimpleHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        is_valid = review["spec"]["token"] == "token-of-jane" and self.headers["Authorization"] == "Bearer SECRET"
        review["status"] = {"authenticated": is_valid, "user": {"username": "jane-by-webhook"}}
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(review).encode())

serve("/run/shared/login", Handler)
END
    at login 'cd /srv; setsid --fork python3 /root/server.py </dev/null >/root/server.log 2>&1'
    eventually at login curl --fail --cacert /run/shared/login-ca.crt "$ISSUER/keys"
}

# Like `save`, but puts the certificate of the login service's CA in place of PEM_OF_THE_CA.
save_with_ca() {
    local text
    text=$(cat)
    save "$1" <<<"${text/PEM_OF_THE_CA/$(sed '2,$s/^/        /' login-ca.crt)}"
}

# Prints an ID token for Jane that expires in the given number of seconds.
id_token() {
    local claims text
    claims="{\"iss\": \"$ISSUER\", \"aud\": \"kubernetes\", \"exp\": $(($(date +%s) + $1)),
        \"email\": \"jane@example.com\", \"groups\": [\"developers\"]}"
    text=$(printf '{"alg": "RS256"}' | base64url).$(printf %s "$claims" | base64url)
    echo "$text.$(printf %s "$text" | openssl dgst -sha256 -sign tokens.key | base64url)"
}

# Gives the user a token for the webhook, and a stand-in for kubelogin that prints an ID token.
set_up_laptop() {
    save jane.token <<<token-of-jane
    save /usr/local/bin/kubectl-oidc_login <<END
#!/bin/sh
echo '{"apiVersion": "client.authentication.k8s.io/v1beta1", "kind": "ExecCredential", "status": {"token": "$(id_token 86400)"}}'
END
    here chmod +x /usr/local/bin/kubectl-oidc_login
}

# The test has typed both alternatives of the page. This logs in with the webhook's token, and removes it so that the plugin is used.
try_webhook_and_return_to_oidc() {
    eventually here 'kubectl --cluster=k0s --user=jane auth whoami | grep jane-by-webhook'
    here kubectl config unset users.jane.token >/dev/null
    eventually here kubectl --cluster=k0s --user=jane auth can-i list pods
}

log_in_with_expired_token() {
    here "! kubectl auth whoami --token=$(id_token -3600) 2>refusal"
    here grep -q Unauthorized refusal
}
