//! A cluster that a user other than root runs. All its files are below the data directory, and all its processes run as that user.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::process::Command;
use testkit::node::Cluster;
use testkit::programs::{bin_dir, k0s};
use testkit::requirement;

const NOBODY: u32 = 65534;

#[test]
fn an_ordinary_user_runs_a_cluster() {
    if !requirement::is_root("an_ordinary_user_runs_a_cluster") {
        return;
    }
    let mut cluster = Cluster::through(&["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]);
    chown(cluster.dir(), Some(NOBODY), Some(NOBODY)).unwrap();
    cluster.use_executables_others_can_reach();

    cluster.start();
    cluster.wait_until_up();
    let line = cluster.log().lines().find(|line| line.contains("not root")).unwrap().to_owned();
    assert!(line.contains("every component runs as uid 65534"), "{line}");
    for (pid, name) in cluster.processes() {
        assert_eq!(fs::metadata(format!("/proc/{pid}")).unwrap().uid(), NOBODY, "{name}");
    }
    assert!(cluster.kubectl(&["get", "namespaces"]).contains("kube-system"));
    // Root can read the cluster's status, but must not use another user's kubeconfig, which can name commands to execute.
    let as_root = |arguments: &[&str]| {
        let mut command = Command::new(k0s());
        command
            .args(arguments)
            .arg("--data-dir")
            .arg(cluster.data_dir())
            .env_remove("KUBECONFIG")
            .env("PATH", bin_dir())
            .output()
            .unwrap()
    };
    let output = as_root(&["status"]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("Role: controller"), "{output:?}");
    let output = as_root(&["kubectl", "get", "namespaces"]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("belongs to uid 65534"), "{output:?}");
    let output = as_root(&["kubectl", "config", "view"]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("clusters: null"), "{output:?}");

    cluster.k0s(&["stop"]);
    let (status, _) = cluster.wait_until_ended();
    assert!(status.success(), "{status}\n{}", cluster.log());
    assert_eq!(cluster.process_names(), [""; 0]);
}
