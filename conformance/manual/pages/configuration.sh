# shellcheck shell=bash
# Functions for docs/operating/configuration.md.

# Adds a misspelled field and a wrong value to the configuration file.
add_mistakes() {
    here 'cp /etc/k0s/k0s.yaml valid.yaml; cat >>/etc/k0s/k0s.yaml' <<END
    prot: 6443
  network:
    podCIDR: x
END
}

remove_mistakes() { here mv valid.yaml /etc/k0s/k0s.yaml; }

give_worker_a_token() {
    at controller-1 k0s token create --role=worker | at worker-1 'install -D -m 600 /dev/stdin /etc/k0s/token'
}

# Waits for the ClusterConfig object, and gives the terminal an editor that sets the MTU of kube-router in it.
let_editor_set_mtu() {
    wait_until_ready
    eventually here k0s kubectl -n kube-system get clusterconfig k0s
    save /usr/local/bin/set-mtu <<END
#!/bin/sh -e
kubectl patch --local -f "\$1" --type merge -p '{"spec": {"network": {"kuberouter": {"autoMTU": false, "mtu": $1}}}}' -o yaml >"\$1.new"
mv "\$1.new" "\$1"
END
    here 'chmod +x /usr/local/bin/set-mtu; echo export KUBE_EDITOR=set-mtu >>.shell'
}

# Waits until the settings of kube-router have this MTU, and the controller has reported a result.
wait_for_mtu() {
    eventually here "k0s kubectl -n kube-system get configmaps,daemonsets -o yaml | grep 'mtu.*$1'"
    eventually here 'k0s config status | grep Reconcil'
}
