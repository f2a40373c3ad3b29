//! Removes the test pods of a failed Plan, and orders the machines to remove the image bundles that the Plan has added.
//!
//! Invariant: the bundles stay while a machine keeps the Plan's release, because the add-ons may already use their images.
//! The order is an annotation, so a machine that is off obeys it later. `artifacts::bundles` has the machine's side.

use std::time::Duration;

use futures::{StreamExt, stream};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, Client};
use serde_json::json;
use worker::role::readiness::diagnosis::CHECK_LABEL;

use crate::config::release::Release;
use crate::kubernetes::reconcile::api;
use crate::operation::rollout::{Rollout, SYSTEM};
use crate::upgrade::artifacts::bundles::DISCARD_ORDER;
use crate::upgrade::fleet::{Fleet, Id, Member};
use crate::upgrade::plan::Plan;
use crate::upgrade::signal::Role;

/// Time limit for the cleanup. It is half of the limit of the enclosing step, which must also write the Plan's final state.
const REMOVED_WITHIN: Duration = Duration::from_secs(60);
/// The order to remove image bundles is written to at most this many machines concurrently.
const ORDERS_IN_FLIGHT_MAX: usize = 16;

/// Cleans up after a failed Plan. Errors are only logged, because they must not keep the Plan from ending.
pub async fn remove(client: &Client, fleet: &Fleet, rollout: &Rollout, plan: &Plan) {
    let work = async {
        if let Err(error) = remove_test_pods(client).await {
            tracing::warn!("cannot remove the test pods of the Plan {}: {}", plan.id, api::reason(&error));
        }
        let machines = machines_with_bundles(fleet, rollout, plan);
        let orders =
            stream::iter(machines).for_each_concurrent(ORDERS_IN_FLIGHT_MAX, |id| order(client, id, plan));
        orders.await;
    };
    if tokio::time::timeout(REMOVED_WITHIN, work).await.is_err() {
        tracing::warn!("the cleanup after the Plan {} has not finished within {REMOVED_WITHIN:?}", plan.id);
    }
}

/// Removes the Jobs and pods of `k0s check`. They remain when a release fails its trial and is killed in the middle of its check.
/// The check's other objects are owned by its Job.
async fn remove_test_pods(client: &Client) -> kube::Result<()> {
    // Skip the pods that pull images, because `cluster::images` removes them.
    let of_checks = ListParams::default().labels(&format!("{CHECK_LABEL},{CHECK_LABEL}!=pull"));
    let at_once = DeleteParams::background().grace_period(0);
    Api::<Job>::namespaced(client.clone(), SYSTEM).delete_collection(&at_once, &of_checks).await?;
    Api::<Pod>::namespaced(client.clone(), SYSTEM).delete_collection(&at_once, &of_checks).await.map(drop)
}

async fn order(client: &Client, (role, name): Id, plan: &Plan) {
    let patch = json!({"metadata": {"annotations": {DISCARD_ORDER: plan.attempt}}});
    if let Err(error) = api::optional(api::merge(&role.objects(client), &name, patch).await) {
        tracing::warn!(
            "cannot order {name} to remove the images of the Plan {}: {}",
            plan.id,
            api::reason(&error)
        );
    }
}

/// The machines that may have bundles to remove. All controllers are included. A controller gets its bundles through an upgrade
/// request (signal) on its Node, and `fleet` does not show that request.
fn machines_with_bundles(fleet: &Fleet, rollout: &Rollout, plan: &Plan) -> Vec<Id> {
    let upgrade = plan.upgrade();
    let updates = plan.commands.iter().filter(|command| !command.is_airgap && !command.is_forced);
    let releases: Vec<_> = updates.filter_map(|command| Release::parse(&command.version)).collect();
    let keeps_release = |(id, member): (&Id, &Member)| {
        let runs_it =
            id.0 == Role::Controller && member.release().is_some_and(|runs| releases.contains(&runs));
        (runs_it || member.standing.upgrade.starts_with(&upgrade))
            && !rollout.rolls_back(&member.standing.upgrade)
    };
    if fleet.0.iter().any(keeps_release) {
        return Vec::new();
    }
    let reached =
        fleet.0.iter().filter(|(id, member)| id.0 == Role::Controller || member.signalled == plan.attempt);
    reached.map(|(id, _)| id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::machine_release::MachineRelease;
    use crate::operation::rollout::Stage;

    #[test]
    fn the_bundles_are_removed_unless_a_machine_keeps_the_release() {
        let object = json!({"spec": {"commands": [{"k0supdate": {"version": "1.2.4"}}]}});
        let plan = Plan::of(&serde_json::from_value(object).unwrap());
        let by_plan = plan.upgrade();
        for (runs, upgrade, stage, expected) in [
            ("1.2.3", "", Stage::Ended, "controller reached"),
            ("1.2.4", by_plan.as_str(), Stage::RollingBack, "controller reached"),
            ("1.2.4", by_plan.as_str(), Stage::Ended, ""),
            ("1.2.4", "command 1", Stage::RollingBack, ""),
        ] {
            let standing =
                MachineRelease { runs: runs.to_owned(), upgrade: upgrade.to_owned(), ..Default::default() };
            let machines = [
                (Role::Controller, "controller", Member { standing, ..Member::default() }),
                (Role::Worker, "reached", Member { signalled: plan.attempt.clone(), ..Member::default() }),
                (Role::Worker, "unreached", Member::default()),
            ];
            let fleet = Fleet(machines.map(|(role, name, member)| ((role, name.to_owned()), member)).into());
            let rollout = Rollout { stage, upgrades: vec![by_plan.clone()], ..Rollout::default() };
            let names =
                Vec::from_iter(machines_with_bundles(&fleet, &rollout, &plan).into_iter().map(|id| id.1));
            assert_eq!(names.join(" "), expected, "{runs} {stage:?}");
        }
    }
}
