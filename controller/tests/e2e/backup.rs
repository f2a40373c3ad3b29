//! Restores the backup of a running cluster on another host, and then restores it again over that cluster with `--replace`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use serde_json::Value;
use testkit::node::Cluster;
use testkit::process::stderr;
use testkit::wait::until;

use crate::refusals::error_of;

/// A command prefix that runs the rest of the command line under another host name.
const ELSEWHERE: [&str; 5] = ["unshare", "--uts", "sh", "-c", "hostname elsewhere; exec \"$0\" \"$@\""];

pub struct Backup {
    archive: PathBuf,
    /// A ConfigMap that the archive contains.
    saved: Value,
    /// Revision that the cluster reached after the backup.
    revision: u64,
}

fn revision(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

impl Backup {
    pub fn of(cluster: &Cluster) -> Backup {
        cluster.kubectl(&["create", "configmap", "saved", "--from-literal=a=b"]);
        let directory = cluster.dir().join("backups");
        fs::create_dir(&directory).unwrap();
        cluster.k0s(&["backup", "--save-path", directory.to_str().unwrap()]);
        let archive = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).next().unwrap();
        assert_eq!(fs::metadata(&archive).unwrap().permissions().mode() & 0o777, 0o600);
        let error = error_of(cluster.command(&["restore", archive.to_str().unwrap()]));
        assert!(error.contains("k0s must be down"), "{error}");
        cluster.kubectl(&["create", "configmap", "later"]);
        let revision = revision(&cluster.kubectl_json(&["get", "configmap", "later"]));
        Backup { archive, saved: cluster.kubectl_json(&["get", "configmap", "saved"]), revision }
    }

    pub fn restore_elsewhere(self) {
        let Backup { archive, saved, revision: last } = self;
        let mut cluster = match rustix::process::geteuid().is_root() {
            true => Cluster::through(&ELSEWHERE),
            false => Cluster::new(),
        };
        cluster.run_api_alone_unless_long();
        cluster.use_storage_of_config("etcd");
        let configuration = cluster.dir().join("absent/restored.yaml");
        let config_out = format!("--config-out={}", configuration.display());
        let restore = |cluster: &Cluster, archive: &PathBuf| {
            cluster.command(&["restore", &config_out, archive.to_str().unwrap()])
        };
        let tampered = cluster.dir().join("tampered.tar.gz");
        let mut bytes = fs::read(&archive).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&tampered, bytes).unwrap();
        let error = error_of(restore(&cluster, &tampered));
        assert!(error.contains("the archive is damaged"), "{error}");
        let left = fs::read_dir(cluster.data_dir()).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(left.collect::<Vec<_>>(), ["run"]);

        // Simulate a restore that was killed between its last steps.
        fs::create_dir_all(cluster.data_dir().join("restoring/db")).unwrap();
        fs::create_dir_all(cluster.data_dir().join("pki")).unwrap();
        fs::write(cluster.data_dir().join("pki/ca.key"), "of another archive").unwrap();
        let error = error_of(cluster.controller(&[]));
        assert!(error.contains("was interrupted: repeat `k0s restore`"), "{error}");
        let output = restore(&cluster, &archive).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(fs::read_to_string(&configuration).unwrap().contains("k0sApiPort"));

        cluster.start();
        cluster.wait_until_up();
        assert_eq!(cluster.kubectl_json(&["get", "configmap", "saved"]), saved);
        assert!(!cluster.try_kubectl(&["get", "configmap", "later"]).status.success());
        // Revisions must continue above those of the old cluster. Otherwise clients would think that they have already seen the new changes.
        cluster.kubectl(&["create", "configmap", "new"]);
        assert!(revision(&cluster.kubectl_json(&["get", "configmap", "new"])) > last);
        let replace = |cluster: &Cluster| {
            let mut command = restore(cluster, &archive);
            command.arg("--replace");
            command
        };
        assert!(error_of(replace(&cluster)).contains("k0s must be down"));
        cluster.kill();
        let error = error_of(restore(&cluster, &archive));
        assert!(error.contains("already contains a cluster: add --replace"), "{error}");

        let output = replace(&cluster).output().unwrap();
        let kept = cluster.data_dir().join("db/retired-by-restore-1");
        assert!(output.status.success() && stderr(&output).contains(kept.to_str().unwrap()), "{output:?}");
        assert!(kept.join("db/raft").is_dir());
        cluster.start();
        cluster.wait_until_up();
        assert_eq!(cluster.kubectl_json(&["get", "configmap", "saved"]), saved);
        assert!(stderr(&cluster.try_kubectl(&["get", "configmap", "new"])).contains("NotFound"));
        until("the replaced data to be deleted", || (!kept.exists()).then_some(()));
    }
}
