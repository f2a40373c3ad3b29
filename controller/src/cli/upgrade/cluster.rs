//! `k0s upgrade --rollback --cluster`: records the rollback of the last upgrade, and watches the controllers carry it out.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use kube::{Client, ResourceExt};
use serde_json::json;
use tokio::time::{Instant, sleep};
use worker::host::progress;

use crate::kubernetes::reconcile::api;
use crate::kubernetes::resources::plan::{self as resource, State};
use crate::operation::rollout::{Rollout, Stage};
use crate::operation::upgrade_record::{BY_HAND, UpgradeRecord};
use crate::upgrade::Installed;
use crate::upgrade::fleet::{self, Fleet};
use crate::upgrade::plan::Plan;
use crate::upgrade::rollback::machine;
use crate::upgrade::signal::Role;
use crate::upgrade::trial::probes::Prober;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A node may name any id, and a shorter one would be the beginning of other machines' ids.
const ID_BYTES_MIN: usize = 24;
const REFUSED: &str = "the cluster cannot go back, and nothing was changed";

/// `within` is the time for each machine.
pub async fn roll_back(prober: &Prober, installed: &Installed, within: Duration) -> anyhow::Result<()> {
    let client = prober.client()?;
    let read = tokio::try_join!(Fleet::read(&client), Rollout::read(&client));
    let (fleet, mut rollout) = read.context(
        "this controller's API does not answer: use another, or leave out --cluster on each machine",
    )?;
    let object =
        api::optional(resource::Plan::api(&client).get(crate::kubernetes::resources::plan::NAME).await)?;
    if fleet.to_roll_back(&rollout).is_empty() {
        rollout = rollback_record(&fleet, &rollout, object.as_ref()).context(REFUSED)?;
        if let Some(reason) = fleet.point_of_no_return(&client, &rollout).await? {
            bail!("{REFUSED}: {reason}");
        }
        if UpgradeRecord::read(&prober.paths)?.is_some_and(|own| {
            own.state == crate::operation::upgrade_record::UpgradeState::Installed && rollout.covers(&own.id)
        }) {
            machine::examine(&prober.paths, installed).await.map_err(anyhow::Error::msg).context(REFUSED)?;
        }
        rollout.write(&client).await.context("cannot record it: run this again")?;
    }
    let _bar = progress::waiting("taking the cluster back");
    let (mut left, mut since) = (String::new(), Instant::now());
    let mut has_upgraded = !fleet.upgraded(&rollout).is_empty();
    while since.elapsed() < within {
        sleep(LOOK_EVERY).await;
        // This controller restarts, too.
        let (Ok(()), Ok(fleet)) = (stop_plan(&client, &rollout).await, Fleet::read(&client).await) else {
            continue;
        };
        let in_flight = fleet.0.iter().filter(|(_, member)| member.has_open_signal);
        let now =
            fleet::named(fleet.to_roll_back(&rollout).into_iter().chain(in_flight).map(|(id, _)| &id.1));
        has_upgraded |= !fleet.upgraded(&rollout).is_empty();
        if now.is_empty() {
            match fleet::named(fleet.upgraded(&rollout).iter().map(|(id, _)| &id.1)).as_str() {
                "" if !has_upgraded => eprintln!(
                    "stopped the Plan, which had upgraded no machine; once more takes back the upgrade before it"
                ),
                "" => eprintln!("the cluster has its old release again"),
                off => {
                    eprintln!("the cluster has its old release again; these follow when they are back: {off}")
                }
            }
            return Ok(());
        }
        if now != left {
            tracing::info!("waiting for {now}");
            (left, since) = (now, Instant::now());
        }
    }
    bail!("the cluster goes on without this command, but still waits for {left}: see `k0s status` there")
}

/// The record that rolls back a running Plan, or else the upgrades that have brought the newest release.
fn rollback_record(
    fleet: &Fleet,
    last: &Rollout,
    object: Option<&resource::Plan>,
) -> anyhow::Result<Rollout> {
    ensure!(
        fleet.of_role(Role::Controller).next().is_some(),
        "it runs without Autopilot: run `k0s upgrade --rollback` on each machine"
    );
    let plan = object.map(Plan::of);
    let mut next =
        plan.as_ref().map_or(last.clone(), |plan| last.continued_by(&plan.attempt, plan.upgrade()));
    let is_running =
        object.is_some_and(|object| object.status.as_ref().is_none_or(|status| !status.state.is_final()));
    if !is_running || plan.is_some_and(|plan| plan.is_reopened) {
        let newest = fleet.0.values().filter_map(|member| member.release()).max();
        if fleet.upgraded(&next).iter().any(|(_, member)| member.release() != newest) {
            next.upgrades.clear();
        }
        for ((role, name), member) in fleet.0.iter().filter(|(_, member)| member.release() == newest) {
            let stays = format!("{name} has no upgrade to {} that it could take back", member.standing.runs);
            match (member.standing.upgrade.as_str(), role) {
                ("", Role::Controller) => bail!("{stays}: apply a Plan for the earlier release"),
                ("", Role::Worker) => tracing::warn!("{stays}"),
                (upgrade, _) if upgrade.len() < ID_BYTES_MIN => tracing::warn!("{stays}"),
                (upgrade, _) if next.covers(upgrade) => {}
                (upgrade, _) => next.upgrades.push(upgrade.to_owned()),
            }
        }
        ensure!(!fleet.upgraded(&next).is_empty(), "no machine has an upgrade that it could take back");
    }
    Ok(Rollout { stage: Stage::RollingBack, reason: BY_HAND.to_owned(), ..next })
}

/// A leader of release 100 does not read the record.
async fn stop_plan(client: &Client, rollout: &Rollout) -> kube::Result<()> {
    let plans = resource::Plan::api(client);
    let Some(object) = plans.get_opt(crate::kubernetes::resources::plan::NAME).await? else { return Ok(()) };
    let plan = Plan::of(&object);
    let running = plan.status_in(&object).filter(|status| !status.state.is_final());
    if let Some(mut status) = running.filter(|_| plan.attempt == rollout.attempt) {
        status.describe(State::ApplyFailed, BY_HAND.to_owned());
        let patch = json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status});
        api::merge_status(&plans, crate::kubernetes::resources::plan::NAME, patch).await?;
    }
    Ok(())
}
