spec:
  storage: { type: sqlite }
  network:
    kuberouter:
      mtu: 1400
