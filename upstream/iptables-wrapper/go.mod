module k0s.invalid/upstream/iptables-wrapper

go 1.26.0

tool sigs.k8s.io/iptables-wrappers/cmd/iptables-wrapper

require (
	k8s.io/utils v0.0.0-20260626114624-be93311217bd // indirect
	sigs.k8s.io/iptables-wrappers v1.0.0 // indirect
)
