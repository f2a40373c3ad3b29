# shellcheck shell=bash
# Functions for docs/operating/disaster-recovery.md.

# shellcheck source=conformance/manual/pages/scheduled-backups.sh
. "$MANUAL/pages/scheduled-backups.sh"

# Starts controller-1 and worker-1. The backups can be read as the directory /mnt/backup, and as s3://example/cluster.
start_cluster() {
    start_bucket
    create_age_key
    mount_bucket controller-1
    save /etc/k0s/encryption.yaml <<END
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers:
      - aescbc: {keys: [{name: first, secret: "$(openssl rand -base64 32)"}]}
END
    save /etc/k0s/k0s.yaml <<END
spec:
  api:
    extraArgs: {encryption-provider-config: /etc/k0s/encryption.yaml}
  backup: {target: /mnt/backup, continuous: true, encryptTo: [$(cat backup.pub)]}
END
    start_controller --disable-components=metrics-server
    join_worker worker-1
    here k0s kubectl create secret generic login --from-literal password=example
    # A controller that runs pods would have this Node. Real pods on the controller would only make the test slower.
    here k0s kubectl create -f - <<<'{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "controller-1"}}'
    save_a_change last
}

# Gives a machine the directory of the backups, and their private key.
bring_backups() {
    mount_bucket "$1"
    at "$1" cp /run/shared/backup.key .
}
