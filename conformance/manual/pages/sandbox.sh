# shellcheck shell=bash
# Functions for docs/operating/sandbox.md.

# Waits until the sandbox in the background serves its API, and prints the sandbox's directory.
running_directory() {
    eventually here 'kubectl --kubeconfig /var/tmp/k0s-scratch-*/kubeconfig get namespace default'
    here 'dirname /var/tmp/k0s-scratch-*/kubeconfig'
}

note_directory() { use /var/tmp/k0s-scratch-Ab3dEf "$(running_directory)"; }

# Ends the sandbox as the reader does, and checks that its directory is gone.
stop_sandbox() {
    press_ctrl_c
    eventually here '! ls -d /var/tmp/k0s-scratch-*'
}

# Gives the machine `laptop` an archive and the continuous backups of a cluster. The page's "24h" stands for a time at which the
# ConfigMap `settings` still existed.
make_backups() {
    save /etc/k0s/k0s.yaml controller-1 <<<'spec: {backup: {target: /mnt/backup, continuous: true}}'
    at controller-1 mkdir /mnt/backup
    start_controller "$API_ALONE"
    eventually here "k0s status | grep '^Backup reaches'"
    here 'k0s kubectl create namespace shop; k0s kubectl create configmap settings -n shop --from-literal currency=EUR'
    eventually here "k0s history list -n shop | grep configmaps/settings"
    use '--at 24h' "--at $(date '+%FT%T.%N')"
    here 'k0s backup --save-path - >k0s_backup_2027-01-05T14_02_00_000Z.tar.gz; k0s kubectl delete configmap settings -n shop'
    eventually here "k0s history list -n shop | grep 'deleted.*configmaps/settings'"
    here k0s stop
    copy '/root/k0s_backup_* /mnt/backup' laptop
    on laptop
}

expect_earlier_state() { here kubectl --kubeconfig "$(running_directory)/kubeconfig" get configmap settings -n shop; }
