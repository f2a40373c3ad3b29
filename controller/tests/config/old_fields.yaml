spec:
  api:
    tunneledNetworkingMode: false
    extraArgs: {bind-address: 192.0.2.10}
  extensions:
    storage: {type: "", create_default_storage_class: false}
  images:
    calico:
      flexvolume: {image: calico/pod2daemon-flexvol, version: v3.16.2}
    kubeproxy: {image: k8s.gcr.io/kube-proxy, version: v1.21.2}
  network:
    provider: custom
    calico: {withWindowsNodes: false, overlay: ""}
