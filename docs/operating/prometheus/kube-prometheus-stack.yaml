# Values for the chart kube-prometheus-stack. Start controllers and workers with --enable-metrics-scraper.
# The chart's dashboards and alerts stay on. Its own monitors would look for pods, and these components are none.
kubeEtcd: &no-pods
  service: {enabled: false}
  serviceMonitor: {enabled: false}
kubeScheduler: *no-pods
kubeControllerManager: *no-pods

prometheus:
  additionalServiceMonitors:
    - name: k0s
      namespaceSelector: {matchNames: [kube-system]}
      selector:
        matchLabels: {app.kubernetes.io/name: k0s, app.kubernetes.io/component: metrics}
      endpoints:
        - &controllers
          port: https
          scheme: https
          bearerTokenFile: /var/run/secrets/kubernetes.io/serviceaccount/token
          tlsConfig: {caFile: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
          relabelings: [{targetLabel: job, replacement: k0s}]
        # With an external etcd, leave this one out.
        - <<: *controllers
          path: /metrics/etcd
          relabelings: [{targetLabel: job, replacement: etcd}]
        - <<: *controllers
          path: /metrics/kube-scheduler
          relabelings: [{targetLabel: job, replacement: kube-scheduler}]
        - <<: *controllers
          path: /metrics/kube-controller-manager
          relabelings: [{targetLabel: job, replacement: kube-controller-manager}]
  prometheusSpec:
    additionalScrapeConfigs:
      - job_name: k0s-worker
        scheme: https
        authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
        tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
        kubernetes_sd_configs: [{role: node}]
        relabel_configs:
          - {source_labels: [__meta_kubernetes_node_label_node_k0sproject_io_role], regex: control-plane, action: drop}
          - {source_labels: [__address__], regex: '(.*):\d+', replacement: '$1:9444', target_label: __address__}
