//! Reopens a completed Plan for *late* workers, which were powered off or have joined with an earlier release. Pure.
//!
//! Invariant: a Plan is reopened only while its controllers still run its release, and never for a worker with a later release.
//! A Plan from an UpdateConfig stays completed until the maintenance window opens, so that it blocks no other operation while it waits.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;

use super::facts::{Facts, Step};
use crate::config::release::Release;
use crate::kubernetes::reconcile::Decision;
use crate::kubernetes::resources::plan::{State, Status, Target, TargetState};
use crate::upgrade::plan::Plan;
use crate::upgrade::releases::drift;
use crate::upgrade::signal::Role;

/// If a worker that had missed the upgrade fails, it gets its upgrade request (signal) again after this pause. The worker does
/// not repeat a failed trial.
const AGAIN_AFTER: Duration = Duration::from_secs(3600);
/// The interval at which the UpdateConfig's time window is polled, because no watch fires when the window opens.
const WINDOW_CHECKED_EVERY: Duration = Duration::from_secs(10);
const ROLLED_BACK: &str = "the Plan's upgrade was rolled back";

/// The release that the Plan installs last. `None` if the Plan brings only images.
fn release(facts: &Facts, plan: &Plan) -> Option<Release> {
    let last = plan.commands.iter().rfind(|command| !command.is_airgap)?;
    Release::parse(if facts.rollout.attempt == plan.attempt && last.is_forced {
        &facts.rollout.to
    } else {
        &last.version
    })
}

/// The workers that run an earlier release than the Plan's, and that this Plan has never reached.
pub fn newcomers<'a>(facts: &'a Facts, plan: &Plan) -> Vec<&'a String> {
    let to = release(facts, plan);
    // If no machine runs the Plan's release, the Plan is outdated or comes from upstream's k0s.
    let is_in_use = facts.fleet.0.values().any(|member| member.release() == to);
    let workers = facts
        .fleet
        .of_role(Role::Worker)
        .filter(|(_, member)| !member.is_off && !drift::is_new(member, facts.time));
    workers
        .filter(|(_, member)| is_in_use && member.release() < to && member.signalled != plan.attempt)
        .map(|(name, _)| name)
        .collect()
}

/// Reopens a completed Plan if workers have missed the upgrade. Returns true if the Plan now runs again.
pub fn reopen(facts: &Facts, plan: &Plan, status: &mut Status, decision: &mut Decision<Step>) -> bool {
    if facts.rollout.rolls_back(&plan.upgrade()) {
        status.describe(State::Completed, ROLLED_BACK.to_owned());
        return false;
    }
    let to = release(facts, plan);
    let fleet = &facts.fleet.0;
    if status.targets().any(|(_, id, _)| {
        id.0 == Role::Controller && fleet.get(&id).is_some_and(|member| member.release() != to)
    }) {
        return false;
    }
    let newcomers = newcomers(facts, plan);
    let nodes = BTreeSet::from_iter(fleet.iter().map(|(id, member)| member.node.as_ref().unwrap_or(&id.1)));
    let mut waiting = Vec::new();
    for (at, (command, progress)) in plan.commands.iter().zip(&mut status.commands).enumerate() {
        let Some(targets) = progress.k0supdate.as_mut().or(progress.airgapupdate.as_mut()) else { continue };
        let selected = facts.discovered.get(&at).and_then(|found| found.as_ref().ok());
        let mut joining = newcomers.clone();
        joining.retain(|name| selected.is_some_and(|(_, workers)| workers.contains_key(*name)));
        if !joining.is_empty() {
            // Forget deleted nodes. Otherwise the Plan would outgrow its size limit in a cluster that keeps replacing its machines.
            targets.workers.retain(|target| nodes.contains(&target.name));
        }
        for name in &joining {
            targets
                .workers
                .retain(|target| target.name != **name || target.state == TargetState::SignalApplyFailed);
            if !targets.workers.iter().any(|target| target.name == **name) {
                let state = TargetState::SignalMissingNode;
                targets.workers.push(Target {
                    name: name.to_string(),
                    state,
                    last_updated_timestamp: String::new(),
                });
            }
        }
        let newest =
            if command.is_airgap || command.is_forced { to } else { Release::parse(&command.version) };
        for target in &mut targets.workers {
            let member = fleet.get(&(Role::Worker, target.name.clone()));
            if member.is_none_or(|member| member.is_off || newest.is_some() && member.release() > newest)
                || waiting.contains(&target.name)
            {
                continue;
            }
            let since = target.last_updated_timestamp.parse::<Timestamp>().unwrap_or_default();
            match target.state {
                TargetState::SignalApplyFailed
                    if facts.time.duration_since(since).unsigned_abs() < AGAIN_AFTER =>
                {
                    waiting.push(target.name.clone());
                    decision.again_after.get_or_insert(AGAIN_AFTER);
                }
                TargetState::SignalMissingNode | TargetState::SignalApplyFailed
                    if facts.closed_window.is_some() =>
                {
                    decision.again_after = Some(WINDOW_CHECKED_EVERY);
                }
                TargetState::SignalMissingNode | TargetState::SignalApplyFailed => {
                    (target.state, target.last_updated_timestamp) =
                        (TargetState::SignalPending, facts.now.clone());
                    progress.state = State::SchedulableWait;
                }
                _ => {}
            }
        }
    }
    status.settle();
    !status.state.is_final()
}
