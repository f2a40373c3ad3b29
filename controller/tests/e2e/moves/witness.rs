//! A cluster that has moved to raft gets a witness, on which each command of `k0s datastore` and `k0s etcd` runs.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use serde_json::Value;
use testkit::disk;
use testkit::node::Cluster;
use testkit::node::network::{Network, address};
use testkit::process::{run, stderr};

use super::{RAFT, move_to, refusal, restart};
use crate::controllers::{join, on, until_healthy};
use crate::refusals::error_of;

/// The controller was started with `--storage=sqlite`. After the move, its status, run directory and backups must not name SQLite.
fn nothing_names_sqlite(controller: &Cluster) {
    let status: Value = serde_json::from_str(&controller.k0s(&["status", "-o", "json"])).unwrap();
    assert_eq!(status["ClusterConfig"]["spec"]["storage"]["type"], "etcd");
    assert!(!fs::read_to_string(controller.run_dir().join("k0s.yaml")).unwrap().contains("type: sqlite"));
    let saved = controller.dir().join("saved");
    fs::create_dir(&saved).unwrap();
    controller.k0s(&["backup", "--save-path", saved.to_str().unwrap()]);
    let archive = saved.read_dir().unwrap().next().unwrap().unwrap().path();
    let texts = run(Command::new("tar").arg("-xOf").arg(archive).args(["k0s.yaml", "k0s-origin.json"]));
    assert!(texts.contains("type: raft") && !texts.contains("sqlite"), "{texts}");
}

#[test]
fn each_command_works_on_a_witness_or_names_a_controller() {
    if !disk::is_possible("each_command_works_on_a_witness_or_names_a_controller") {
        return;
    }
    let network = Network::new(2);
    let mut machines = BTreeMap::from([1, 2].map(|machine| (machine, on(&network, machine))));
    let port = machines[&1].port;
    for (machine, flag) in machines.values_mut().zip(["--storage=sqlite", "--witness"]) {
        let config = fs::read_to_string(machine.config()).unwrap();
        fs::write(machine.config(), config.replace(&machine.port.to_string(), &port.to_string())).unwrap();
        machine.port = port;
        machine.run_api_alone();
        machine.arguments.push(flag.to_owned());
    }
    let controller = machines.get_mut(&1).unwrap();
    controller.start();
    controller.wait_until_up();
    move_to(controller, RAFT);
    nothing_names_sqlite(controller);
    restart(controller);
    let token = controller.k0s(&["token", "create", "--role=controller"]);
    let listed: Value = serde_json::from_str(&controller.k0s(&["etcd", "member-list"])).unwrap();
    let name = listed["members"].as_object().unwrap().keys().next().unwrap();
    join(&mut machines, 2, &token);
    machines.get_mut(&2).unwrap().wait_until_up();
    let witness = &machines[&2];
    until_healthy(witness);

    assert!(refusal(witness, &["--to=sqlite"]).contains(&format!("on a controller ({name})")));
    assert!(
        error_of(witness.command(&["datastore", "rollback"])).contains(&format!("on the controller {name}"))
    );
    let file = witness.dir().join("export.db");
    let exported = witness.command(&["datastore", "export", file.to_str().unwrap()]).output().unwrap();
    assert!(exported.status.success() && stderr(&exported).contains("is left out"), "{exported:?}");
    assert!(witness.k0s(&["etcd", "alarm", "list"]).contains("CORRUPT"));
    let reconnect = format!("etcd reconnect {}", address(1));
    for line in [
        "etcd alarm disarm",
        "datastore prune",
        "etcd member-list",
        "etcd status",
        "etcd compact",
        "etcd defrag",
        &reconnect,
        "etcd leave",
    ] {
        witness.k0s(&Vec::from_iter(line.split(' ')));
    }
    assert!(!machines[&1].k0s(&["etcd", "member-list"]).contains(&address(2)));
}
