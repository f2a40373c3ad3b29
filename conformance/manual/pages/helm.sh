# shellcheck shell=bash
# Functions for docs/operating/helm.md.

# Starts https://charts.example.com with the charts `shop` and `blog`. The certificate of its CA is /run/shared/charts-ca.crt.
start_repository() {
    new_machine charts 192.0.2.50 charts.example.com
    package_chart shop
    package_chart blog
    save serve.py charts <<'END'
import base64, http.server
from https import serve

class WithLogin(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        if self.headers["Authorization"] == "Basic " + base64.b64encode(b"me:secret").decode():
            super().do_GET()
        else:
            self.send_error(401)

serve("/run/shared/charts", WithLogin)
END
    new_server_certificate charts DNS:charts.example.com
    at charts 'cd /srv
        helm repo index .
        setsid --fork python3 -B /root/serve.py </dev/null >/var/log/repository.log 2>&1'
    eventually at charts curl -fsS --cacert /run/shared/charts-ca.crt --user me:secret https://charts.example.com/index.yaml
}

# The chart has one ConfigMap, which shows the value `replicas` and the revision of the release.
package_chart() {
    save "$1/Chart.yaml" charts <<<"{apiVersion: v2, name: $1, version: 1.2.3}"
    save "$1/templates/settings.yaml" charts <<'END'
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {text: "replicas {{ .Values.replicas }}, revision {{ .Release.Revision }}"}
END
    at charts "helm package $1 --destination /srv >/dev/null"
}

write_files_for_secrets() {
    here 'echo "replicas: 3" >values.yaml; echo me >username; echo secret >password; cp /run/shared/charts-ca.crt ca.crt'
}

# Arguments: the namespace of a release, and the text that its ConfigMap must have.
release_has() { here "k0s kubectl -n $1 get configmap settings -o jsonpath={.data.text} | grep -x '$2'"; }

release_is_gone() { here "k0s kubectl -n $1 wait --for=delete configmap/settings"; }
