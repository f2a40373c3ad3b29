//! `k0s upgrade --rollback --cluster`: records the rollback of the last upgrade, and watches the controllers carry it out.

use std::time::Duration;

use anyhow::{Context, bail};
use kube::{Client, ResourceExt};
use serde_json::json;
use tokio::time::{Instant, sleep};
use worker::host::causes::with_causes;
use worker::host::progress;

use crate::kubernetes::reconcile::api;
use crate::kubernetes::resources::plan::{self as resource, State};
use crate::operation::rollout::Rollout;
use crate::operation::upgrade_record::BY_HAND;
use crate::upgrade::Installed;
use crate::upgrade::autopilot::leftovers;
use crate::upgrade::fleet::{self, Fleet};
use crate::upgrade::plan::Plan;
use crate::upgrade::rollback::begin;
use crate::upgrade::trial::probes::Prober;

const LOOK_EVERY: Duration = Duration::from_secs(1);
const REFUSED: &str = "the cluster cannot be rolled back, and nothing was changed";

/// Rolls the cluster back, and waits for it. `within` is the time limit for each machine.
pub async fn roll_back(prober: &Prober, installed: &Installed, within: Duration) -> anyhow::Result<()> {
    let client = prober.client()?;
    let read = tokio::try_join!(Fleet::read(&client), Rollout::read(&client));
    let (fleet, mut rollout) = read.context(
        "this controller's API does not answer: use another controller, or run this command without --cluster on each machine",
    )?;
    if fleet.to_roll_back(&rollout).is_empty() {
        rollout = begin::record_rollback(prober, installed, &fleet, &rollout).await.context(REFUSED)?;
    }
    let bar = progress::waiting("rolling the cluster back");
    let mut left = String::new();
    let mut since = Instant::now();
    let mut has_upgraded = !fleet.upgraded(&rollout).is_empty();
    let mut failure = String::new();
    while since.elapsed() < within {
        sleep(LOOK_EVERY).await;
        // Requests may fail for a while, because this controller restarts too.
        let look = async { stop_plan(&client, &rollout).await.and(Fleet::read(&client).await) };
        let fleet = match look.await {
            Ok(fleet) => fleet,
            Err(error) => {
                failure = format!(" (the last request has failed: {})", with_causes(&error));
                continue;
            }
        };
        failure.clear();
        let in_flight = fleet.0.iter().filter(|(_, member)| member.has_open_signal);
        let now =
            fleet::named(fleet.to_roll_back(&rollout).into_iter().chain(in_flight).map(|(id, _)| &id.1));
        has_upgraded |= !fleet.upgraded(&rollout).is_empty();
        if now.is_empty() {
            // Erase the progress line, or the result would be appended to it.
            drop(bar);
            match fleet::named(fleet.upgraded(&rollout).iter().map(|(id, _)| &id.1)).as_str() {
                "" if !has_upgraded => eprintln!(
                    "stopped the Plan, which had upgraded no machine. To roll back the upgrade before that Plan, run this command again"
                ),
                "" => eprintln!("the cluster has its old release again"),
                off => {
                    eprintln!(
                        "the cluster has its old release again; these machines are offline, and will roll back when they \
                        return: {off}"
                    )
                }
            }
            return Ok(());
        }
        if now != left {
            tracing::info!("waiting for {now}");
            (left, since) = (now, Instant::now());
        }
    }
    bail!(
        "the rollback continues in the background, but is still waiting for {left}: see `k0s status` there{failure}"
    )
}

/// Marks the running Autopilot Plan as failed. A leader that runs `+k0s.100` does not read the stored record of the upgrade, so it
/// would not notice the rollback and would continue the Plan.
async fn stop_plan(client: &Client, rollout: &Rollout) -> kube::Result<()> {
    let plans = resource::Plan::api(client);
    let Some(object) = plans.get_opt(resource::NAME).await? else { return Ok(()) };
    let plan = Plan::of(&object);
    let running = plan.status_in(&object).filter(|status| !status.state.is_final());
    if let Some(mut status) = running.filter(|_| plan.attempt == rollout.attempt) {
        status.describe(State::ApplyFailed, BY_HAND.to_owned());
        let patch = json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status});
        api::merge_status(&plans, resource::NAME, patch).await?;
        leftovers::remove(client, &Fleet::read(client).await?, rollout, &plan).await;
    }
    Ok(())
}
