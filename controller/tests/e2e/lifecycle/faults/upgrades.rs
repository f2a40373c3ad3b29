//! Makes each step of an upgrade fail, both of a manual upgrade and of a Plan. Does the same for a rollback.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use testkit::wait::until;

use super::{Faults, Kind, follow_advice, run, site, wait_until_ready};
use crate::lifecycle::checks;
use crate::lifecycle::route::START;
use crate::lifecycle::site::Site;
use crate::releases::{self, version};
use crate::upgrade::apply_plan;

const ROLL_BACK: [&str; 2] = ["upgrade", "--rollback"];

pub fn fail_at_every_step_by_hand(kind: Kind) {
    let Some(mut site) = site() else { return };
    let old = site.machines[&1].binary.clone();
    let new = releases::numbered(site.dir.path(), 500);
    let upgrade = ["upgrade", new.to_str().unwrap()];
    let mut of_upgrade = Faults::new(&mut site, 1, kind);
    let mut of_rollback = Faults::new(&mut site, 1, kind);
    loop {
        let upgraded = of_upgrade.run(&mut site, 1, &upgrade);
        if let Some(outcome) = &upgraded {
            follow_advice(&mut site, 1, outcome, &["upgrade --rollback"]);
            if runs(&mut site, [&old, &new]) == old {
                assert!(outcome.is_err(), "the command has reported an upgrade that did not happen");
                // If this attempt has left the new release on trial, k0s would refuse the next attempt. Run the commands that this refusal
                // recommends.
                if let Err(refusal) = run(&mut site, 1, &[&upgrade[..], &["--dry-run"]].concat()) {
                    follow_advice(&mut site, 1, &Err(refusal), &[]);
                }
                continue;
            }
            assert!(!outcome.as_ref().is_err_and(|said| said.contains("has failed its trial")));
        }
        checks::pass_without_backups(with_binary(&mut site, &new), START);

        let rolled_back = of_rollback.run(&mut site, 1, &ROLL_BACK);
        if rolled_back.as_ref().is_some_and(Result::is_err) {
            run(&mut site, 1, &ROLL_BACK).expect("a repeated rollback must complete");
        }
        checks::pass_without_backups(with_binary(&mut site, &old), START);
        if upgraded.is_none() && rolled_back.is_none() {
            break;
        }
    }
    of_upgrade.assert_failed("record the state Installed");
    of_rollback.assert_failed("record the state RolledBack");
    checks::pass(&mut site, START);
}

/// A Plan resumes by itself after a kill. If the Plan fails, the test deletes it and applies a new one.
pub fn fail_at_every_step_of_a_plan(kind: Kind) {
    let Some(mut site) = site() else { return };
    let new = releases::numbered(site.dir.path(), 500);
    let mut faults = Faults::new(&mut site, 1, kind);
    until("the leader to serve Plans", || {
        site.node(1).try_kubectl(&["get", "plans"]).status.success().then_some(())
    });
    faults.arm();
    loop {
        apply_plan(site.node(1), &format!("plan-{}", faults.noted.len()), json!([releases::update(&new)]));
        let failed_before = faults.noted.len();
        let status = end_of_plan(&mut site, &mut faults);
        site.note(format!("# the Plan has ended: {status}"));
        if status["state"] == "Completed" {
            break;
        }
        assert!(faults.noted.len() > failed_before, "no step was made to fail");
        wait_until_ready(&mut site);
        site.k0s(1, &["kubectl", "delete", "plan", "autopilot"]);
    }
    faults.disarm();
    faults.assert_failed("report the phase Some(Restart)");
    checks::pass(with_binary(&mut site, &new), START);
}

fn end_of_plan(site: &mut Site, faults: &mut Faults) -> Value {
    let mut status = Value::Null;
    while status["state"].as_str().is_none_or(|state| state.starts_with("Schedulable")) {
        status = until("the Plan to make progress", || {
            site.restart(&site.ended());
            let listed = site.node(1).try_kubectl(&["get", "plan", "autopilot", "-o", "json"]);
            let now = serde_json::from_slice::<Value>(&listed.stdout).ok()?["status"].take();
            (faults.note_new(site) || now != status).then_some(now)
        });
    }
    status
}

/// Waits until the installed k0s binary is also the running one. Returns the element of `binaries` that has this release.
fn runs(site: &mut Site, binaries: [&PathBuf; 2]) -> PathBuf {
    until("the installed binary to run", || {
        wait_until_ready(site);
        let installed = version(&site.node(1).dir().join("k0s"));
        let binary = binaries.into_iter().find(|binary| version(binary) == installed)?;
        (site.status(1, "Version") == [installed]).then(|| binary.clone())
    })
}

fn with_binary<'a>(site: &'a mut Site, binary: &Path) -> &'a mut Site {
    site.machine(1).binary = binary.to_owned();
    wait_until_ready(site);
    site
}
