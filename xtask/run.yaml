# The configuration of `make run` when it runs pods. The cluster has its own network namespace, so kubeconfigs must name its address.
# With localhost they would not work outside of that namespace.
spec:
  api:
    onlyBindToAddress: true
