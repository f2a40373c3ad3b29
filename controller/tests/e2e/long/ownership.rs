//! Backups when the target disappears, when a controller's disk is cloned, and when restored files are older than their objects.

use std::fs;
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use testkit::node::Cluster;
use testkit::process::run;
use testkit::wait::until;

use crate::pods::apply;
use crate::refusals::error_of;
use crate::scheduled::{add_manifest, config_maps, list, saved, until_status, write};

fn controller(backup: &Value) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.run_api_alone();
    crate::scheduled::configure(&cluster, backup);
    cluster
}

fn start(cluster: &mut Cluster) {
    cluster.start();
    cluster.wait_until_up();
}

#[test]
fn a_controller_reclaims_its_backup_target_from_a_clone_of_its_disk() {
    let target = tempfile::tempdir().unwrap();
    let backup = json!({"target": target.path(), "schedule": "@yearly", "keep": 1});
    let (mut original, mut copy) = (controller(&backup), controller(&backup));
    start(&mut original);
    let first = original.k0s(&["backup", "now"]);
    original.signal("STOP");
    fs::create_dir_all(copy.data_dir()).unwrap();
    run(Command::new("cp")
        .arg("-a")
        .args(["db", "pki"].map(|name| original.data_dir().join(name)))
        .arg(copy.data_dir()));
    start(&mut copy);
    write(&copy, "of-copy");
    copy.k0s(&["backup", "now"]);
    assert!(target.path().join(first.trim()).exists());
    original.signal("CONT");

    // Without `continuous`, a change of the manifests triggers a new archive.
    add_manifest(&original, "of-original");
    until_status(&original, "a copy of this cluster has written");
    until("the next archive", || (!target.path().join(first.trim()).exists()).then_some(()));
    assert!(error_of(copy.command(&["backup", "now"])).contains("another copy of this cluster"));
    assert!(list(&original).iter().all(|archive| archive["ofCopy"] == false));
    assert!(!original.k0s(&["history", "show", "cm", "-ndefault"]).contains("of-copy"));
}

#[test]
fn a_restore_with_outdated_files_deletes_no_object_and_resumes_no_plan() {
    let dir = tempfile::tempdir().unwrap();
    let (target, away) = (dir.path().join("target"), dir.path().join("away"));
    let backup = json!({"target": target, "schedule": "@yearly", "continuous": true});
    let (mut original, mut restored) = (controller(&backup), controller(&backup));
    start(&mut original);
    add_manifest(&original, "old");
    original.k0s(&["backup", "now"]);
    saved(&original, "first");

    // Simulate a target disk that is unmounted and mounted again. No change may be lost.
    fs::rename(&target, &away).unwrap();
    add_manifest(&original, "new");
    until_status(&original, "lacks the backups that this cluster has written");
    fs::remove_dir_all(&target).ok();
    fs::rename(&away, &target).unwrap();

    apply(
        &original,
        "kind: Node\napiVersion: v1\nmetadata: {name: a, labels: {kubernetes.io/os: linux, kubernetes.io/arch: amd64}}",
    );
    let update = json!({"version": "v9.9.9+k0s.1", "platforms": {"linux-amd64": {"url": "https://localhost/k0s", "sha256": "0".repeat(64)}}, "targets": {"workers": {"discovery": {"static": {"nodes": ["a"]}}}}});
    let plan = json!({"apiVersion": "autopilot.k0sproject.io/v1beta2", "kind": "Plan", "metadata": {"name": "autopilot"}, "spec": {"id": "1", "timestamp": "now", "commands": [{"k0supdate": update}]}});
    apply(&original, &plan.to_string());
    until("the signal", || original.kubectl(&["get", "plan", "-oyaml"]).contains("SignalSent").then_some(()));
    let chart = "kind: Chart\napiVersion: helm.k0sproject.io/v1beta1\nspec: {chartName: /absent, namespace: a}\nmetadata: {name: k0s-addon-chart-db, namespace: kube-system, annotations: {helm.k0sproject.io/declared: 'true'}}";
    original.kill();
    original.arguments.push("--disable-components=helm".to_owned());
    start(&mut original);
    apply(&original, chart);
    saved(&original, "last");
    assert_eq!(list(&original).len(), 2);
    assert!(!until_status(&original, "Backup pause: ").contains("Backup gap"));
    original.kill();

    fs::remove_dir_all(target.join("files")).unwrap();
    let output =
        restored.command(&["restore", target.to_str().unwrap(), "--config-out=/dev/null"]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("lacks the newest configuration"), "{output:?}");
    start(&mut restored);
    for sign in [
        "would delete ConfigMap default/new",
        "would uninstall k0s-addon-chart-db",
        "the cluster was restored from a backup that was taken during this operation",
    ] {
        until_status(&restored, sign);
    }
    let kept = || restored.kubectl_json(&["get", "configmap/new"])["metadata"]["deletionTimestamp"].is_null();
    assert!(kept());
    add_manifest(&restored, "new");
    until("the confirmation", || {
        (!restored.data_dir().join("manifests/apps/.restored").exists()).then_some(())
    });
    add_manifest(&restored, "newer");
    assert!(kept() && config_maps(&restored).contains_key("last"));
}

#[test]
fn a_restart_changes_no_file_that_would_trigger_an_archive() {
    let target = tempfile::tempdir().unwrap();
    let mut cluster = controller(&json!({"target": target.path(), "schedule": "@yearly"}));
    let [before, after] = [(); 2].map(|()| {
        start(&mut cluster);
        cluster.k0s(&["backup", "now"]);
        let mut read = Command::new("curl");
        read.arg("--unix-socket").arg(cluster.run_dir().join("kine/kine.sock"));
        read.args([
            "-s",
            "http://localhost/v3/kv/range",
            "-d",
            &json!({"key": STANDARD.encode("/k0s/backup/record")}).to_string(),
        ]);
        let reply: Value = serde_json::from_str(&run(&mut read)).unwrap();
        cluster.kill();
        serde_json::from_slice::<Value>(&STANDARD.decode(reply["kvs"][0]["value"].as_str().unwrap()).unwrap())
            .unwrap()
    });
    assert_eq!(before["saved"]["files"].as_str().unwrap(), after["saved"]["files"]);
}
