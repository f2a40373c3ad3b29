//! Every flag of `k0s upgrade` works on a witness, and a Plan upgrades the leader and the witness last.

use controller::release::K0S;
use serde_json::json;
use testkit::node::host;
use testkit::programs::{bin_dir, k0s};
use testkit::wait::until;

use crate::programs::field;
use crate::releases::{self, Site};
use crate::upgrade::{apply_plan, sha256};

#[test]
fn every_flag_of_upgrade_works_on_a_witness() {
    if !host::is_possible("every_flag_of_upgrade_works_on_a_witness") {
        return;
    }
    let mut site = Site::new(&["controller-2", "controller-3"], |machine| machine.run_api_alone());
    site.join("controller-1", |machine| machine.arguments.push("--witness".to_owned()));
    let first = &site.machines[0];
    let witness = &site.machines[2];
    let file = releases::next(first.dir());
    let new = file.to_str().unwrap();
    let next = releases::version(&file);
    let runs = |release: &str| {
        let line = format!("Version: {release}\n");
        until(&line, || witness.wait_until_ready().contains(&line).then_some(()));
        let told = || field(first, "default", "controlnode/controller-1", ".metadata.annotations");
        until("the witness to tell its release", || {
            told().contains(&format!(r#"runs\":\"{release}"#)).then_some(())
        });
    };
    runs(K0S);

    witness.k0s(&["upgrade", new, "--dry-run", "--ignore=budgets,removed-apis"]);
    let images = format!("--images={}", bin_dir().join("test-images.tar").display());
    witness.k0s(&["upgrade", new, "--sha256", &sha256(&file), "--timeout=4m", "--force", &images]);
    runs(&next);
    witness.k0s(&["upgrade", k0s().to_str().unwrap(), "--allow-downgrade", "--dry-run"]);
    witness.k0s(&["upgrade", "--rollback", "--cluster"]);
    runs(K0S);
    witness.k0s(&["upgrade", new, "--no-trial"]);
    runs(&next);
    witness.k0s(&["upgrade", "--rollback"]);
    runs(K0S);

    apply_plan(first, "order", json!([releases::update(&file)]));
    let names =
        || field(first, "default", "plan/autopilot", ".status.commands[0].k0supdate.controllers[*].name");
    let order = until("the targets", || Some(names()).filter(|names| !names.is_empty()));
    assert_eq!(order, "controller-3 controller-2 controller-1");
}
