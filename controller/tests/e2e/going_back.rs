//! A restore and an undo revert the stored objects, but do not resume the operations that old objects describe.
//! The worker runs no pods, and has no images.

use std::fs;
use std::process::Output;

use testkit::node::network::Network;
use testkit::node::{Cluster, host};
use testkit::process::stderr;
use testkit::wait::until;

use crate::pods::apply;

const REGISTERS_AGAIN: &str = "the cluster has reverted to a state from before this node joined";
/// Objects that describe an unfinished rollback, and a controller that the restored cluster does not have.
const RECORDS: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: k0s-upgrade, namespace: kube-system}
data: {record: '{"stage": "Withdrawn", "upgrades": ["plan a "]}'}
---
apiVersion: autopilot.k0sproject.io/v1beta2
kind: ControlNode
metadata: {name: gone}
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: k0s-ctrl-gone, namespace: kube-node-lease}
"#;

fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn until_found(controller: &Cluster, object: &str) {
    until(object, || controller.try_kubectl(&["get", object]).status.success().then_some(()));
}

fn is_missing(controller: &Cluster, namespace: &str, object: &str) -> bool {
    stderr(&controller.try_kubectl(&["-n", namespace, "get", object])).contains("NotFound")
}

fn until_status_has(machine: &Cluster, text: &str) {
    until(text, || stdout(&machine.command(&["status"]).output().unwrap()).contains(text).then_some(()));
}

#[test]
fn a_restore_ends_the_operations_and_a_later_worker_registers_again() {
    if !host::is_possible("a_restore_ends_the_operations_and_a_later_worker_registers_again") {
        return;
    }
    let network = Network::new(0);
    let mut controller = Cluster::on_own_host("controller", Some(&network));
    controller.arguments = vec!["--disable-components=kube-scheduler".into()];
    controller.start();
    controller.wait_until_up();
    until_found(&controller, "controlnode/controller");
    apply(&controller, RECORDS);
    let directory = controller.dir().join("backups");
    fs::create_dir(&directory).unwrap();
    controller.k0s(&["backup", "--save-path", directory.to_str().unwrap()]);
    let archive = fs::read_dir(&directory).unwrap().next().unwrap().unwrap().path();

    let mut worker = Cluster::on_own_host("late", Some(&network));
    fs::remove_dir_all(worker.data_dir().join("images")).unwrap();
    worker.be_a_worker();
    worker.arguments.push(controller.k0s(&["token", "create"]).trim().to_owned());
    worker.start();
    // The worker writes this annotation once it has seen its Node.
    let until_worker_has_reported = |controller: &Cluster| {
        until("the worker's report", || {
            stdout(&controller.try_kubectl(&["get", "node/late", "-oyaml"]))
                .contains("k0s.k0sproject.io/status")
                .then_some(())
        })
    };
    until_worker_has_reported(&controller);

    controller.kill();
    let config = controller.config();
    controller.k0s(&[
        "restore",
        "--replace",
        archive.to_str().unwrap(),
        "--config",
        config.to_str().unwrap(),
    ]);
    controller.start();
    controller.wait_until_up();
    let record = controller.kubectl_json(&["-n", "kube-system", "get", "configmap/k0s-upgrade"]);
    assert!(record["data"]["record"].as_str().unwrap().contains(r#""stage":"Ended""#), "{record}");
    assert!(is_missing(&controller, "default", "controlnode/gone"));
    assert!(is_missing(&controller, "kube-node-lease", "lease/k0s-ctrl-gone"));
    until_worker_has_reported(&controller);

    controller.kubectl(&["-n", "kube-system", "create", "configmap", "ordinary"]);
    let time = jiff::Timestamp::now().to_string();
    controller.kubectl(&["-n", "kube-system", "delete", "configmap", "ordinary", "k0s-upgrade"]);
    let undone = controller.k0s(&["history", "undo", "-n", "kube-system", "configmaps", "--at", &time]);
    assert!(undone.contains("configmaps/ordinary in kube-system: created"), "{undone}");
    assert!(is_missing(&controller, "kube-system", "configmap/k0s-upgrade"));

    controller.kubectl(&["delete", "node/late"]);
    until_status_has(&worker, "the cluster has no node late");
    assert_eq!(worker.log().matches(REGISTERS_AGAIN).count(), 1, "a deleted node stays deleted");
}
