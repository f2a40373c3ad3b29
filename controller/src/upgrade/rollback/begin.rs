//! Begins the rollback of the whole cluster for `k0s upgrade --rollback --cluster`. Checks that the rollback is possible, and
//! writes it to the rollout, which is the cluster's record of its last upgrade.

use super::machine;
use crate::kubernetes::reconcile::{Failure, api};
use crate::kubernetes::resources::plan::{self as resource, NAME};
use crate::operation::gate::Operation;
use crate::operation::permit::{self, GateError};
use crate::operation::rollout::{Rollout, Stage};
use crate::operation::survey::Surveyor;
use crate::operation::upgrade_record::{BY_HAND, UpgradeRecord, UpgradeState};
use crate::upgrade::Installed;
use crate::upgrade::fleet::Fleet;
use crate::upgrade::plan::Plan;
use crate::upgrade::signal::Role;
use crate::upgrade::trial::probes::Prober;

/// Shorter upgrade ids are ignored. A node can report any id, and a short one would match other machines' ids as a prefix.
const ID_BYTES_MIN: usize = 24;

#[derive(Debug, thiserror::Error)]
pub enum BeginError {
    #[error("the cluster runs without Autopilot: run `k0s upgrade --rollback` on each machine")]
    NoAutopilot,
    #[error("{0}: apply a Plan for the earlier release")]
    ControllerStays(String),
    #[error("no machine has an upgrade that it could roll back")]
    NothingUpgraded,
    /// The previous release would no longer be able to run.
    #[error("{0}")]
    TooLate(String),
    #[error(transparent)]
    Gate(#[from] GateError),
    #[error("{0}: run the command again")]
    Api(#[from] Failure),
}

/// Checks that the rollback is possible. Then writes and returns the new rollout, which is the cluster's record of its last
/// upgrade. `last` is the rollout that is stored now.
pub async fn record_rollback(
    prober: &Prober,
    installed: &Installed,
    fleet: &Fleet,
    last: &Rollout,
) -> Result<Rollout, BeginError> {
    let client = prober.client()?;
    let surveyor = Surveyor::of(&prober.paths, &prober.config.spec);
    permit::check(&surveyor, Operation::ClusterRollback).await?;
    let plan = api::optional(resource::Plan::api(&client).get(NAME).await).map_err(Failure::from)?;
    let rollout = rollback_record(fleet, last, plan.as_ref())?;
    if let Some(reason) = fleet.point_of_no_return(&client, &rollout).await.map_err(Failure::from)? {
        return Err(BeginError::TooLate(reason));
    }
    let own = UpgradeRecord::read(&prober.paths).ok().flatten();
    if own.is_some_and(|own| own.state == UpgradeState::Installed && rollout.covers(&own.id)) {
        machine::examine(&prober.paths, installed).await.map_err(BeginError::TooLate)?;
    }
    permit::with(&surveyor, Operation::ClusterRollback, |_| rollout.write(&client))
        .await?
        .map_err(Failure::from)?;
    Ok(rollout)
}

/// Builds the record that tells the cluster to roll back the running Plan. If no Plan is running, the record asks for a rollback
/// of the upgrades that installed the newest release.
fn rollback_record(
    fleet: &Fleet,
    last: &Rollout,
    object: Option<&resource::Plan>,
) -> Result<Rollout, BeginError> {
    if fleet.of_role(Role::Controller).next().is_none() {
        return Err(BeginError::NoAutopilot);
    }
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
            let stays = format!(
                "{name} cannot roll back, because it has no record of an upgrade to {}",
                member.standing.runs
            );
            match (member.standing.upgrade.as_str(), role) {
                ("", Role::Controller) => return Err(BeginError::ControllerStays(stays)),
                ("", Role::Worker) => tracing::warn!("{stays}"),
                (upgrade, _) if upgrade.len() < ID_BYTES_MIN => tracing::warn!("{stays}"),
                (upgrade, _) if next.covers(upgrade) => {}
                (upgrade, _) => next.upgrades.push(upgrade.to_owned()),
            }
        }
        if fleet.upgraded(&next).is_empty() {
            return Err(BeginError::NothingUpgraded);
        }
    }
    Ok(Rollout { stage: Stage::RollingBack, reason: BY_HAND.to_owned(), ..next })
}
