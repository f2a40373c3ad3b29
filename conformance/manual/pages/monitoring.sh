# shellcheck shell=bash
# Functions for docs/operating/monitoring.md.

# Starts a controller, and then changes its configuration file, so that the status asks for a restart.
start_controller_with_a_warning() {
    save /etc/k0s/k0s.yaml <<<'spec: {}'
    start_controller "$API_ALONE"
    save /etc/k0s/k0s.yaml <<<'spec: {api: {sans: [kubernetes.example.com]}}'
    eventually here 'k0s status | grep spec.api.sans'
}

# Gives the machine `prometheus` the certificates and the manual's files, with controller-1 as the only target.
set_up_prometheus() {
    copy '/root/ca.crt /root/client.crt /root/client.key' prometheus
    at prometheus 'cp /run/checkout/docs/operating/prometheus/{prometheus,alerts}.yaml .'
    at prometheus "sed -i 's/targets: .*/targets: [\"192.0.2.11:9444\"]/' prometheus.yaml"
}

# Does what a Prometheus in the cluster would do: finds the endpoint of the Service, and sends the token of its service account.
scrape_as_service_account() {
    local slices='k0s kubectl -n kube-system get endpointslices -l kubernetes.io/service-name=k0s-metrics' address token
    here 'k0s kubectl create namespace monitoring; k0s kubectl -n monitoring create serviceaccount prometheus'
    token=$(here k0s kubectl -n monitoring create token prometheus)
    eventually here "$slices | grep 9444"
    address=$(here "$slices -o jsonpath='{..addresses[0]}:{..ports[?(@.name==\"https\")].port}'")
    here "curl -fsS --cacert ca.crt --oauth2-bearer $token https://$address/metrics | grep ^k0s_ready"
}
