spec:
  api: {address: 192.0.2.1}
  telemetry: {enabled: false}
  featureGates: [{name: WatchListClient, enabled: false, components: [kube-proxy]}]
  images: {default_pull_policy: Never}
  network:
    clusterDomain: site.test
    dualStack: {enabled: true, IPv6podCIDR: "fd00::/108", IPv6serviceCIDR: "fd01::/108"}
    nodeLocalLoadBalancing: {enabled: true}
    kubeProxy: {mode: ipvs, ipvs: {strictARP: true, syncPeriod: 1m}, nodePortAddresses: [192.0.2.0/24], extraArgs: {v: "3"}}
    kuberouter: {autoMTU: false, mtu: 1300, hairpin: Allowed, ipMasq: true, metricsPort: 8081, extraArgs: {advertise-pod-cidr: "false"}}
