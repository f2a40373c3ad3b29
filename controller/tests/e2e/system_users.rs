//! Root runs a cluster on a machine that has the system users of k0s. Checks the user of each process and the owner of each file.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use testkit::node::{Cluster, send};
use testkit::requirement;
use testkit::wait::until;

const API_SERVER: u32 = 64_001;
const SCHEDULER: u32 = 64_002;
const KONNECTIVITY: u32 = 64_003;

/// The modes and owners in the data directory, as observed with upstream k0s. The list has only the files that our k0s writes, and is
/// adjusted for the differences that docs/reference/differences.md describes.
const EXPECTED: &str = "\
755 root .
644 root .k0s-data-dir
755 root bin
600 root datastore
700 root db
755 root kubelet
755 root kubelet/pki
777 root kubelet/pki/kubelet-client-current.pem
600 root kubelet/pki/kubelet-client-first.pem
700 root logs
755 root manifests
751 root pki
600 root pki/admin.conf
644 root pki/admin.crt
600 root pki/admin.key
644 kube-apiserver pki/apiserver-kubelet-client.crt
600 kube-apiserver pki/apiserver-kubelet-client.key
644 root pki/ca.crt
600 kube-apiserver pki/ca.key
600 kube-apiserver pki/ccm.conf
644 kube-apiserver pki/ccm.crt
600 kube-apiserver pki/ccm.key
644 root pki/front-proxy-ca.crt
600 root pki/front-proxy-ca.key
644 kube-apiserver pki/front-proxy-client.crt
600 kube-apiserver pki/front-proxy-client.key
600 konnectivity-server pki/konnectivity.conf
644 konnectivity-server pki/konnectivity.crt
600 konnectivity-server pki/konnectivity.key
600 kube-apiserver pki/sa.key
644 kube-apiserver pki/sa.pub
600 kube-scheduler pki/scheduler.conf
644 kube-scheduler pki/scheduler.crt
600 kube-scheduler pki/scheduler.key
644 kube-apiserver pki/server.crt
600 kube-apiserver pki/server.key
";

#[test]
fn components_run_as_their_system_users_and_own_what_they_read() {
    let can_unshare = Command::new("unshare").args(["--mount", "true"]).status().unwrap().success();
    if !requirement::is_met(can_unshare, "root and mount namespaces", "components_run_as_their_system_users")
    {
        return;
    }
    // The users exist only for this cluster, which runs in a mount namespace with its own /etc/passwd.
    let passwd_dir = tempfile::tempdir().unwrap();
    let passwd = passwd_dir.path().join("passwd");
    let accounts = fs::read_to_string("/etc/passwd").unwrap();
    let account = |name: &str, id: u32| format!("{name}:x:{id}:65534::/nonexistent:/usr/sbin/nologin\n");
    let names = [
        ("kube-apiserver", API_SERVER),
        ("kube-scheduler", SCHEDULER),
        ("konnectivity-server", KONNECTIVITY),
    ];
    let users = names.map(|(name, id)| account(name, id)).concat();
    fs::write(&passwd, accounts + &users).unwrap();
    let bind = format!("mount --bind {} /etc/passwd && exec \"$@\"", passwd.display());
    let mut cluster = Cluster::through(&["unshare", "--mount", "sh", "-c", &bind, "sh"]);
    cluster.use_executables_others_can_reach();
    // These executables include no kubelet, so the worker role fails. The control plane must run anyway.
    cluster.arguments = ["--enable-worker", "--ignore-pre-flight-checks"].map(str::to_owned).into();

    // kube-apiserver's user could not create this directory itself, so k0s must do it.
    let audit_log = cluster.dir().join("audit/audit.log");
    let config = fs::read_to_string(cluster.config()).unwrap();
    let audited = format!("api: {{extraArgs: {{audit-log-path: {}}}, ", audit_log.display());
    fs::write(cluster.config(), config.replace("api: {", &audited)).unwrap();

    cluster.start();
    until("the worker role to fail", || cluster.log().contains("this machine takes no pods").then_some(()));
    cluster.wait_until_up();
    assert!(!cluster.log().contains("system users not found"));
    let running: BTreeMap<String, u32> = cluster
        .processes()
        .into_iter()
        .map(|(pid, name)| (name, fs::metadata(format!("/proc/{pid}")).unwrap().uid()))
        .collect();
    let expected = [
        ("kube-apiserver", API_SERVER),
        ("kube-controller-manager", API_SERVER),
        ("kube-scheduler", SCHEDULER),
    ];
    assert_eq!(running, expected.map(|(name, uid)| (name.to_owned(), uid)).into());
    assert!(cluster.kubectl(&["get", "namespaces"]).contains("kube-system"));

    assert_eq!(fs::metadata(&audit_log).unwrap().uid(), API_SERVER);

    let mut found = Vec::new();
    list(cluster.data_dir(), cluster.data_dir(), &mut found);
    found.sort_by(|a, b| a.split(' ').nth(2).cmp(&b.split(' ').nth(2)));
    assert_eq!(found.concat(), EXPECTED);
    let socket_dir = fs::metadata(cluster.run_dir().join("kine")).unwrap();
    assert_eq!((socket_dir.mode() & 0o777, socket_dir.uid()), (0o700, API_SERVER));

    a_second_signal_does_not_wait(&mut cluster);
}

fn a_second_signal_does_not_wait(cluster: &mut Cluster) {
    let (api_server, _, _) = cluster.component("kube-apiserver").unwrap();
    send("STOP", api_server);
    cluster.signal("INT");
    until("kube-apiserver to be asked to stop", || {
        cluster.log().contains("kube-apiserver: stopping").then_some(())
    });
    cluster.signal("INT");
    let (status, took) = cluster.wait_until_ended();
    assert_eq!(status.code(), Some(1), "{}", cluster.log());
    // Without the second signal, k0s would have waited 20 seconds for kube-apiserver.
    assert!(took < Duration::from_secs(10), "{took:?}");
    until("what was left to be killed", || cluster.processes().is_empty().then_some(()));
}

/// Lists the mode, owner and path of each file, except the run directory, the manifests, and the files of the database and the logs.
fn list(root: &Path, path: &Path, found: &mut Vec<String>) {
    let relative = path.strip_prefix(root).unwrap().to_str().unwrap();
    // Manifests appear a moment after the start.
    if ["db/", "logs/", "run", "manifests/"].iter().any(|skipped| relative.starts_with(skipped)) {
        return;
    }
    let metadata = fs::symlink_metadata(path).unwrap();
    // Debian's adduser gives system users the primary group `nogroup`. No file may belong to that group.
    assert_eq!(metadata.gid(), 0, "{relative}");
    let owner = match metadata.uid() {
        0 => "root",
        API_SERVER => "kube-apiserver",
        SCHEDULER => "kube-scheduler",
        KONNECTIVITY => "konnectivity-server",
        _ => "another user",
    };
    let shown = if relative.is_empty() { "." } else { relative };
    found.push(format!("{:o} {owner} {shown}\n", metadata.mode() & 0o777));
    if metadata.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            list(root, &entry.unwrap().path(), found);
        }
    }
}
