//! Long operations that conflict must refuse each other.
//! One controller runs, and the others exist only as objects like those that `+k0s.101` writes.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use testkit::node::Cluster;
use testkit::process::{Process, run, stderr};
use testkit::wait::until;

use crate::charts::apply;
use crate::refusals::error_of;
use crate::upgrade::{apply_plan, broken, description, platforms, sha256};
use crate::{moves, rotation};

/// This rotation restarts nothing, and then waits for `drop-old`.
const ROTATE: [&str; 3] = ["certificate", "rotate", "--ca=datastore"];

#[test]
fn conflicting_operations_are_refused_with_a_remedy_that_works() {
    let mut cluster = Cluster::new();
    cluster.run_api_alone();
    cluster.use_storage_of_config("etcd");
    cluster.install_copy();
    let new = broken(cluster.dir(), "new", "exit 1");
    cluster.start();
    cluster.wait_until_up();
    cluster.wait_until_ready();
    until("the ControlNode", || {
        (!cluster.try_kubectl(&["get", "controlnodes", "-oname"]).stdout.is_empty()).then_some(())
    });
    assert_eq!(operations(&cluster), [""; 0]);

    no_rotation_begins_while_the_cluster_rolls_back(&cluster);
    no_second_controller_is_upgraded_without_force(&cluster, &new);
    no_upgrade_begins_during_a_move(&cluster, &new);
    a_rotation_waits_for_a_move_that_has_begun_an_instant_earlier(&cluster);
    no_upgrade_plan_or_export_begins_during_a_rotation(&cluster, &new);
    nothing_begins_after_an_export(&cluster);

    cluster.kill();
    let mut upgrade = cluster.command(&["upgrade", "--no-trial", new.to_str().unwrap()]);
    let output = upgrade.output().unwrap();
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stderr).contains("going ahead"),
        "{output:?}"
    );
}

/// Returns the operations that `k0s status` shows. The status omits an operation if it cannot read that operation's record quickly.
fn operations(cluster: &Cluster) -> Vec<String> {
    let status: Value = serde_json::from_str(&cluster.k0s(&["status", "-o", "json"])).unwrap();
    let listed = status["Operations"].as_array().into_iter().flatten();
    listed.map(|operation| operation["Operation"].as_str().unwrap().to_owned()).collect()
}

fn until_shown(cluster: &Cluster, operation: &str) {
    until("the status to show the operation", || (operations(cluster) == [operation]).then_some(()));
}

fn dry_upgrade(cluster: &Cluster, new: &Path) -> Command {
    cluster.command(&["upgrade", "--dry-run", new.to_str().unwrap()])
}

/// Finds the command in the error message `refusal` that starts with `beginning`, and runs it.
fn follow(cluster: &Cluster, refusal: &str, beginning: &str) {
    let quoted =
        refusal.split('`').find(|part| part.starts_with(beginning)).unwrap_or_else(|| panic!("{refusal}"));
    match Vec::from_iter(quoted.split(' ')).as_slice() {
        ["k0s", "kubectl", arguments @ ..] => cluster.kubectl(arguments),
        ["k0s", arguments @ ..] => cluster.k0s(arguments),
        _ => panic!("{quoted}"),
    };
}

fn no_rotation_begins_while_the_cluster_rolls_back(cluster: &Cluster) {
    let told = json!({"runs": "v1.37.9+k0s.999", "upgrade": "plan a 1 0 noon", "previous": controller::release::K0S});
    let metadata = json!({"name": "gone", "annotations": {"k0s.k0sproject.io/release": told.to_string()}});
    let record = json!({"stage": "Withdrawn", "upgrades": ["plan a 1 "]}).to_string();
    for remedy in ["k0s kubectl delete configmap", "k0s kubectl delete controlnode"] {
        apply(
            cluster,
            &json!({"apiVersion": "autopilot.k0sproject.io/v1beta2", "kind": "ControlNode", "metadata": metadata}),
        );
        let status = json!({"status": {"k0sVersion": told["runs"]}}).to_string();
        cluster.kubectl(&[
            "patch",
            "controlnode",
            "gone",
            "--subresource=status",
            "--type=merge",
            "-p",
            &status,
        ]);
        cluster.kubectl(&[
            "create",
            "configmap",
            "-nkube-system",
            "k0s-upgrade",
            &format!("--from-literal=record={record}"),
        ]);
        let refusal = error_of(cluster.command(&ROTATE));
        assert!(refusal.contains("a rollback of the cluster is in flight"), "{refusal}");
        follow(cluster, &refusal, remedy);
        assert_eq!(operations(cluster), [""; 0]);
    }
}

fn no_second_controller_is_upgraded_without_force(cluster: &Cluster, new: &Path) {
    let metadata = json!({
        "name": "k0s-ctrl-other",
        "namespace": "kube-node-lease",
        "labels": {"app.kubernetes.io/component": "controller", "app.kubernetes.io/name": "k0s"},
        "annotations": {
            "k0s.k0sproject.io/node": "other", "k0s.k0sproject.io/address": "127.9.9.9", "k0s.k0sproject.io/on-trial": "true",
        },
    });
    apply(cluster, &json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata}));
    let refusal = error_of(dry_upgrade(cluster, new));
    assert!(refusal.contains("the controller other is testing") && refusal.contains("--force"), "{refusal}");
    run(dry_upgrade(cluster, new).arg("--force"));
    follow(cluster, &refusal, "k0s kubectl delete lease");
    assert_eq!(operations(cluster), [""; 0]);
}

fn no_upgrade_begins_during_a_move(cluster: &Cluster, new: &Path) {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let database = format!("--data-source=postgres://k0s@{}/k0s", silent.local_addr().unwrap());
    // The database never answers, so the move times out after a while. Start a new move for each attempt.
    let during_a_move = |mut command: Command| {
        until("a refusal during the move", || {
            let mut moving =
                Process::spawn(&mut moves::command(cluster, &["--to=postgres", &database])).unwrap();
            until("the move", || (operations(cluster) == ["Move"] || !moving.is_running()).then_some(()));
            let output = command.output().unwrap();
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            (said.contains("a move of the datastore is in flight") && !output.status.success())
                .then_some(said)
        })
    };
    for command in [dry_upgrade(cluster, new), cluster.command(&["upgrade", "--rollback"])] {
        assert!(during_a_move(command).contains("`k0s datastore move --cancel`"));
    }
    let cancelled = moves::command(cluster, &["--cancel"]).output().unwrap();
    assert_eq!(operations(cluster), [""; 0], "{cancelled:?}");
}

fn a_rotation_waits_for_a_move_that_has_begun_an_instant_earlier(cluster: &Cluster) {
    const CLAIM: &str = "k0s.k0sproject.io/operation";
    let content = json!({"operation": "Move", "controller": "127.9.9.9"}).to_string();
    let metadata = json!({"name": "earlier", "namespace": "kube-system", "labels": {CLAIM: "true"}, "annotations": {CLAIM: content}});
    let spec = json!({"renewTime": "2999-01-01T00:00:00.000000Z"});
    apply(
        cluster,
        &json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": spec}),
    );
    let output = cluster.command(&ROTATE).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let said = stderr(&output);
    let (waiting, refusal) = said.split_once("\nError: ").unwrap_or_else(|| panic!("{said}"));
    assert!(waiting.contains("for another command to end"), "{waiting}");
    assert!(refusal.contains("a move of the datastore is in flight: it is just beginning"), "{refusal}");
    assert_eq!(rotation::status(cluster)["number"], 0);
    follow(cluster, refusal, "k0s kubectl delete lease");
    cluster.k0s(&ROTATE);
    assert_eq!(cluster.kubectl(&["get", "leases", "-nkube-system", "-oname", "-l", CLAIM]), "");
}

fn no_upgrade_plan_or_export_begins_during_a_rotation(cluster: &Cluster, new: &Path) {
    until_shown(cluster, "Rotation");
    until("its line", || {
        cluster.k0s(&["status"]).contains("\nOperation: a rotation of keys is in flight").then_some(())
    });
    let export = cluster.command(&["datastore", "export", cluster.dir().join("export.db").to_str().unwrap()]);
    let refusals =
        [dry_upgrade(cluster, new), export, moves::command(cluster, &["--to=sqlite"])].map(error_of);
    assert!(
        refusals
            .iter()
            .all(|refusal| refusal.contains("a rotation of keys is in flight: it is in the phase Waiting")),
        "{refusals:?}"
    );

    let update = json!({
        "version": "v1.37.9+k0s.999",
        "platforms": platforms(&format!("file://{}", new.display()), &sha256(new)),
        "targets": {"controllers": {"discovery": {"selector": {}}}},
    });
    apply_plan(cluster, "waits", json!([{"k0supdate": update}]));
    until("the Plan to wait", || {
        let plan = cluster.kubectl_json(&["get", "plan", "autopilot"]);
        description(&plan["status"]).contains("waits, because a rotation of keys is in flight").then_some(())
    });
    cluster.kubectl(&["annotate", "plan", "autopilot", "autopilot.k0sproject.io/paused=true"]);
    follow(cluster, &refusals[0], "k0s certificate drop-old");
    let refusal = error_of(cluster.command(&ROTATE));
    assert!(refusal.contains("an Autopilot Plan is in flight"), "{refusal}");
    follow(cluster, &refusal, "k0s kubectl delete plan");
}

fn nothing_begins_after_an_export(cluster: &Cluster) {
    for name in ["first.db", "second.db"] {
        cluster.k0s(&["datastore", "export", cluster.dir().join(name).to_str().unwrap()]);
    }
    let refusal = error_of(cluster.command(&ROTATE));
    assert!(refusal.contains("an export of the datastore is in flight"), "{refusal}");
    follow(cluster, &refusal, "k0s etcd alarm disarm");
    cluster.kubectl(&["create", "configmap", "writable"]);
}
