//! Three controllers roll back a move to another storage, and return to the data from before the move.

use std::fs;

use testkit::node::network::Network;
use testkit::node::{Cluster, host};
use testkit::process::stderr;

use super::history::stored;
use super::{RAFT, move_to, upstream};
use crate::controllers::until_healthy;
use crate::refusals::error_of;

const ROLLBACK: &[&str] = &["datastore", "rollback"];

/// Runs a rollback that must fail, and returns its standard error. The stores that it opens may log warnings before the error.
fn refusal(machine: &Cluster) -> String {
    let output = machine.command(ROLLBACK).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    stderr(&output)
}

fn stop(machine: &mut Cluster) {
    machine.signal("TERM");
    assert!(machine.wait_until_ended().0.success());
}

#[test]
fn one_of_three_controllers_rolls_back_and_the_others_must_join_it() {
    if !host::is_possible("one_of_three_controllers_rolls_back_and_the_others_must_join_it") {
        return;
    }
    let network = Network::new(0);
    let mut machines = upstream::replaced_one_by_one(&network, Cluster::run_api_alone);
    machines[0].kubectl(&["create", "configmap", "before"]);
    let before = stored(&machines[0]);
    move_to(&machines[0], RAFT);
    machines[0].kubectl(&["create", "configmap", "after"]);
    let after = *stored(&machines[0]).keys().last().unwrap();

    assert!(machines[0].k0s(&["datastore", "rollback", "--dry-run"]).contains("would be lost"));
    assert!(refusal(&machines[0]).contains("k0s must be stopped"));
    stop(&mut machines[0]);
    assert!(refusal(&machines[0]).contains("k0s still runs on controller-2"));
    machines[1..].iter_mut().for_each(stop);
    assert!(refusal(&machines[1]).contains("Run this command on controller-1"));
    assert!(machines[0].k0s(ROLLBACK).contains("All writes after revision"));
    assert!(machines[0].k0s(ROLLBACK).contains("already"));

    // The two other controllers still form a quorum in the store that the rollback has abandoned.
    machines[1..].iter_mut().for_each(Cluster::start);
    machines[1..].iter_mut().for_each(Cluster::wait_until_up);
    machines[0].start();
    machines[0].wait_until_up();
    let token = machines[0].dir().join("token");
    fs::write(&token, machines[0].k0s(&["token", "create", "--role=controller"])).unwrap();
    for machine in &mut machines[1..] {
        assert!(!machine.wait_until_ended().0.success());
        assert!(error_of(machine.controller(&[])).contains("run `k0s restore --rejoin` here"));
        machine.k0s(&["restore", "--rejoin"]);
        machine.arguments.push(format!("--token-file={}", token.display()));
        machine.start();
        machine.wait_until_up();
        until_healthy(machine);
        assert_eq!(stored(machine), before);
    }
    machines[2].kubectl(&["create", "configmap", "later"]);
    assert!(*stored(&machines[0]).keys().last().unwrap() > after);
}
