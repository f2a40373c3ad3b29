# Cilium replaces both the network provider and kube-proxy.
spec:
  network:
    provider: custom
    kubeProxy:
      disabled: true
