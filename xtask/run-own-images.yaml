# Like run.yaml, for a cluster whose system images are built on this machine. A system pod waits for its image instead of pulling it.
spec:
  api:
    onlyBindToAddress: true
  images:
    default_pull_policy: Never
