//! A witness that runs pods takes part in an upgrade and in a rotation of all keys.

use std::fs;

use serde_json::json;
use testkit::node::{Cluster, host};
use testkit::wait::until;

use crate::controllers::until_healthy;
use crate::programs::field;
use crate::releases::{self, Site};
use crate::rotation::ROTATE_ALL;
use crate::upgrade::apply_plan;

#[test]
fn a_witness_with_pods_gets_new_releases_and_new_keys() {
    if !host::is_possible("a_witness_with_pods_gets_new_releases_and_new_keys") {
        return;
    }
    let mut site = Site::new(&["controller-1", "controller-2"], |machine| machine.has_konnectivity = true);
    site.join("controller-3", |machine| {
        machine.arguments.extend(["--witness", "--enable-worker"].map(str::to_owned))
    });
    let (first, witness) = (&site.machines[0], &site.machines[2]);
    witness.wait_until_ready();
    let new = releases::next(first.dir());
    apply_plan(first, "all", json!([releases::update(&new)]));
    let status = || field(first, "default", "plan/autopilot", ".status");
    let last = until("the Plan to end", || {
        Some(status()).filter(|status| status.contains("state") && !status.contains("Schedulable"))
    });
    assert!(!last.contains("Failed"), "{last}");

    until("the leases to show the end of all trials", || {
        (!first.kubectl(&["get", "leases", "-A", "-oyaml"]).contains("on-trial: \"true\"")).then_some(())
    });
    let keys = |machine: &Cluster| {
        ["ca.key", "etcd/ca.crt", "sa.key"]
            .map(|file| fs::read(machine.data_dir().join("pki").join(file)).unwrap())
    };
    let old = keys(witness);
    first.k0s(&ROTATE_ALL);
    first.k0s(&["certificate", "drop-old"]);
    assert!(keys(witness) == keys(first) && keys(witness).iter().all(|key| !old.contains(key)));
    site.machines[2].kill();
    site.machines[2].start();
    site.ends_on(&releases::version(&new));
    until_healthy(&site.machines[2]);
}
