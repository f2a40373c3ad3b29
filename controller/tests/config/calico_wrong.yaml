spec:
  network:
    provider: calico
    calico:
      vxlanPort: 70000
      vxlanVNI: 16777216
      mtu: -1
      envVars: {"A=B": c}
