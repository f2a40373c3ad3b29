//! Machines are killed in the middle of a Plan.

use serde_json::json;
use testkit::node::host;
use testkit::wait::until;

use crate::programs::field;
use crate::releases::{self, Site};
use crate::upgrade::apply_plan;

#[test]
fn a_plan_outlasts_kills_of_its_leader_and_of_machines_on_trial() {
    if !host::is_possible("a_plan_outlasts_kills_of_its_leader_and_of_machines_on_trial") {
        return;
    }
    let mut site = Site::new(&["controller-1", "controller-2", "controller-3", "worker-1"], |machine| {
        machine.has_konnectivity = true
    });
    let new = releases::next(site.machines[0].dir());
    apply_plan(&site.machines[0], "killed", json!([releases::update(&new)]));
    // Kill the leader while it downloads the binary, the next controller during its backup, and the other machines while they run the new
    // release on trial.
    for (machine, line) in site.machines.iter_mut().zip([
        "for the Plan killed",
        "Backup step",
        "to become healthy",
        "to become healthy",
    ]) {
        until(line, || machine.log().contains(line).then_some(()));
        machine.kill();
        machine.start();
    }
    let status = || field(&site.machines[0], "default", "plan/autopilot", ".status");
    let last = until("the Plan to end", || Some(status()).filter(|status| !status.contains("Schedulable")));
    assert!(!last.contains("Failed"), "{last}");
    site.ends_on(&releases::version(&new));
}
