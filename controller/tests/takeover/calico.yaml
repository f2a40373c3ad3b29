spec:
  api: {address: 192.0.2.1}
  telemetry: {enabled: false}
  network: {provider: calico}
