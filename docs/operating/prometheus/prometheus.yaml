# Scrapes the controllers from outside the cluster. Put in their addresses.
global:
  scrape_interval: 30s
  evaluation_interval: 30s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: k0s
    scheme: https
    tls_config: &tls {ca_file: ca.crt, cert_file: client.crt, key_file: client.key}
    static_configs: &controllers
      - targets: ["192.0.2.1:9444", "192.0.2.2:9444", "192.0.2.3:9444"]
  - {job_name: etcd, metrics_path: /metrics/etcd, scheme: https, tls_config: *tls, static_configs: *controllers}
  - {job_name: apiserver, metrics_path: /metrics/kube-apiserver, scheme: https, tls_config: *tls, static_configs: *controllers}
  - {job_name: kube-scheduler, metrics_path: /metrics/kube-scheduler, scheme: https, tls_config: *tls, static_configs: *controllers}
  - {job_name: kube-controller-manager, metrics_path: /metrics/kube-controller-manager, scheme: https, tls_config: *tls, static_configs: *controllers}
