//! Several controllers on one database server.

use std::collections::BTreeMap;

use serde_json::Value;
use testkit::database::{Database, Durable, Engine};
use testkit::node::Cluster;
use testkit::node::network::Network;
use testkit::wait::until;
use testkit::{effort, requirement};

use crate::controllers::{join, no_acknowledged_write_is_lost, start};
use crate::refusals::error_of;

/// All controllers write to the database at the same time. There is no raft group, so there are no members.
#[test]
fn controllers_on_one_database_survive_each_other_and_its_crash() {
    if !requirement::is_root("controllers_on_one_database_survive_each_other_and_its_crash") {
        return;
    }
    let database = Database::start(Engine::Postgres, Durable::Yes).unwrap();
    // A Unix socket can be reached from every network namespace.
    let (directory, port) = (database.dir().display(), database.port());
    let data_source = format!("postgres://postgres:hunter2@/k0s?host={directory}&port={port}");
    let network = Network::new(3);
    let mut machines: BTreeMap<usize, Cluster> =
        (1..=3).map(|machine| (machine, with_common_name(&network, machine))).collect();
    machines.values_mut().for_each(|machine| machine.use_data_source(&data_source));
    machines.values_mut().for_each(Cluster::run_api_alone_unless_long);
    start(&mut machines, 1);
    machines.get_mut(&1).unwrap().wait_until_up();
    let token = machines[&1].k0s(&["token", "create", "--role=controller"]);
    join(&mut machines, 2, &token);
    machines.get_mut(&2).unwrap().wait_until_up();
    until("both controllers to be counted", || {
        machines[&2].log().contains("2 controllers are running").then_some(())
    });
    operators_see_the_database(&machines[&2], &format!("PostgreSQL database k0s at {directory}"));

    let mut gaps = vec![no_acknowledged_write_is_lost(&network, &mut machines, 2, 1, |machines| {
        machines.get_mut(&1).unwrap().kill();
    })];
    let mut survivor = 2;
    if effort::is_long() {
        start(&mut machines, 1);
        join(&mut machines, 3, &token);
        for machine in [1, 3] {
            machines.get_mut(&machine).unwrap().wait_until_up();
        }
        gaps.push(no_acknowledged_write_is_lost(&network, &mut machines, 3, 2, |machines| {
            machines.get_mut(&2).unwrap().kill();
        }));
        survivor = 1;
    }
    gaps.push(no_acknowledged_write_is_lost(&network, &mut machines, survivor, 3, |_| {
        database.command("crash").unwrap();
        database.command("start").unwrap();
    }));
    eprintln!("time without a write when controllers and then the database were killed: {gaps:?}");
}

/// Returns a machine with the same host name as all the others, like a clone of a disk image.
fn with_common_name(network: &Network, machine: usize) -> Cluster {
    let on_machine = network.on(machine);
    let renamed = ["sh", "-c", "hostname clone; exec \"$@\"", "sh"];
    Cluster::through(&on_machine.iter().map(String::as_str).chain(renamed).collect::<Vec<_>>())
}

fn operators_see_the_database(machine: &Cluster, name: &str) {
    let status = machine.k0s(&["status"]);
    for line in [&format!("Database: {name}\n"), "Database latency: ", "Database lag: "] {
        assert!(status.contains(line), "{line}: {status}");
    }
    let status = machine.k0s(&["status", "-o", "json"]);
    assert!(!status.contains("hunter2"), "{status}");
    let status: Value = serde_json::from_str(&status).unwrap();
    let (latency, lag) = (&status["Database"]["LatencySeconds"], &status["Database"]["LagSeconds"]);
    assert!(latency.as_f64().unwrap() < 10.0 && lag.as_f64().unwrap() < 10.0, "{}", status["Database"]);
    machine.k0s(&["backup", "--save-path", machine.dir().to_str().unwrap()]);
    let error = error_of(machine.command(&["etcd", "member-list"]));
    assert!(
        error.contains("PostgreSQL, which has no members") && error.contains("kubectl get leases"),
        "{error}"
    );
}
