//! The first phase of a Plan: every machine downloads and examines its new binary, and then the cluster is checked. Nothing
//! restarts. Pure.
//!
//! A machine waits in `Cordoning` until its turn, and stays `SignalPending` in the Plan. So machines and leaders that run
//! `+k0s.100` can take part unchanged.

use std::collections::BTreeSet;

use super::facts::{self, Change, Facts, Step, change};
use crate::config::release::{Kubernetes, Release};
use crate::kubernetes::reconcile::Decision;
use crate::kubernetes::resources::plan::{self as resource, State, Status, TargetState};
use crate::operation::rollout::Rollout;
use crate::upgrade::fleet::{self, Fleet};
use crate::upgrade::plan::{self, ANSWER_WITHIN, Action, Command, Plan};
use crate::upgrade::signal::{Phase, Role, Signal};

/// The number of workers that download at a time. Controllers download one at a time, so that the first controller can relay
/// its file to the others.
const DOWNLOADS_MAX: usize = 10;

pub fn is_due(plan: &Plan, status: &Status, rollout: &Rollout) -> bool {
    let is_checked = rollout.attempt == plan.attempt && (plan.is_paused || !rollout.was_paused);
    let has = |state| status.targets().any(|target| target.2 == state);
    let restarts =
        status.current().and_then(|at| plan.commands.get(at)).is_some_and(|command| !command.is_airgap);
    restarts
        && !is_checked
        && !plan.is_reopened
        && has(TargetState::SignalPending)
        && !has(TargetState::SignalSent)
}

/// False for a Plan that changes only workers, which conflicts with no other operation.
pub fn restarts_controllers(fleet: &Fleet, plan: &Plan, status: &Status) -> bool {
    status.targets().any(|(at, id, state)| {
        let runs = fleet.0.get(&id).and_then(|member| member.release());
        let changes = |command: &Command| command.is_forced || runs != Release::parse(&command.version);
        id.0 == Role::Controller
            && state == TargetState::SignalPending
            && plan.commands.get(at).is_some_and(changes)
    })
}

pub fn advance(
    facts: &Facts,
    (object, plan): (&resource::Plan, &Plan),
    status: &mut Status,
    decision: &mut Decision<Step>,
) {
    let to_roll_back = facts.fleet.to_roll_back(&facts.rollout);
    let rolling_back =
        to_roll_back.first().map(|(id, _)| format!("{} is still rolling back the last upgrade", id.1));
    if let Some(reason) = rolling_back.or(facts.unready.clone()) {
        return match status.state == State::Schedulable && facts.waited > ANSWER_WITHIN.min(plan.patience()) {
            true => {
                status.describe(State::ApplyFailed, format!("the Plan could not begin, because {reason}"))
            }
            false => status.describe(State::Schedulable, format!("waits, because {reason}")),
        };
    }
    let Some(busy) = get_files(facts, plan, status, decision) else { return };
    if !busy.is_empty() {
        return status.describe(
            State::SchedulableWait,
            format!("getting and examining the files on {}", fleet::named(busy)),
        );
    }
    // Do not check the cluster while the UpdateConfig's time window is closed. The results would be outdated when it opens.
    if let Some(reason) = facts.closed_window.as_ref().filter(|_| facts.objection.is_none()) {
        return status.describe(State::SchedulableWait, format!("waits, because {reason}"));
    }
    let (state, description) =
        facts.objection.clone().unwrap_or((State::SchedulableWait, "checking the cluster".to_owned()));
    if !state.is_final() {
        let releases: Vec<_> = (0..plan.commands.len()).map(|at| release_of(facts, plan, at)).collect();
        let waiting = status
            .targets()
            .filter(|(_, id, state)| *state == TargetState::SignalPending && !facts.fleet.is_off(id));
        let steps = waiting
            .filter_map(|(at, id, _)| Some((id, Kubernetes::parse(releases[at].as_ref()?)?.minor)))
            .collect();
        let last = releases.into_iter().flatten().last().unwrap_or_default();
        facts::check(decision, &plan.attempt, Step::Examine(Box::new(object.clone()), steps, last));
    }
    status.describe(state, description);
}

/// Sends each machine an upgrade request (signal) for its first command. Returns the machines that are still busy with that
/// command, or `None` if a machine has failed.
fn get_files(
    facts: &Facts,
    plan: &Plan,
    status: &mut Status,
    decision: &mut Decision<Step>,
) -> Option<Vec<String>> {
    let mut seen = BTreeSet::new();
    let mut busy = Vec::new();
    let mut room = DOWNLOADS_MAX;
    let first = status
        .targets()
        .filter(|(_, id, state)| *state != TargetState::SignalCompleted && seen.insert(id.clone()));
    let waiting: Vec<_> = first
        .filter(|(_, id, state)| *state == TargetState::SignalPending && !facts.fleet.is_off(id))
        .collect();
    for (at, id, _) in waiting {
        let Some(machine) = facts.machines.get(&id) else { continue };
        let Some(planned) = plan.signal(at, &machine.platform) else { continue };
        // Wait if upstream's leader has already begun to restart this machine.
        let restarts = |signal: &Signal| {
            signal.attempt.is_empty()
                && signal.plan_id == plan.id
                && matches!(signal.phase(), Some(Phase::ApplyingUpdate | Phase::Restart))
        };
        if machine.signal.as_ref().is_some_and(restarts) && machine.waited < ANSWER_WITHIN {
            busy.push(id.1);
            continue;
        }
        // Upstream's agent may restart as soon as it has the binary. So a machine with that agent gets its upgrade request (signal)
        // only when its turn begins.
        if facts
            .fleet
            .0
            .get(&id)
            .is_some_and(|member| member.release().map_or(facts.is_from_upstream, Release::is_upstream))
        {
            continue;
        }
        match machine.signal.as_ref().filter(|signal| machine.is_open && signal.asks_the_same_as(&planned)) {
            None if room == 0 => continue,
            None => change(
                decision,
                (&id, machine),
                Change::Open,
                Signal { created: facts.now.clone(), ..planned },
            ),
            Some(signal) if signal.phase() == Some(Phase::Cordoning) => continue,
            Some(signal) => match plan::next(signal, machine.waited) {
                Action::Wait => {}
                Action::Clear | Action::Complete => continue,
                Action::Fail(reason) => {
                    status.describe(State::SchedulableWait, String::new());
                    let progress = &mut status.commands[at];
                    progress.set(&id, TargetState::SignalApplyFailed, &facts.now);
                    progress.fail(&id.1, &reason);
                    progress.settle(&[], false);
                    return None;
                }
            },
        }
        room = if id.0 == Role::Controller { 0 } else { room.saturating_sub(1) };
        busy.push(id.1);
    }
    Some(busy)
}

/// The release of a command's binary. With `forceupdate`, the command's `version` can be anything, so the release is taken from
/// the machines' upgrade requests (signals).
fn release_of(facts: &Facts, plan: &Plan, at: usize) -> Option<String> {
    let command = Some(&plan.commands[at]).filter(|command| !command.is_airgap)?;
    let signals = facts.machines.values().filter_map(|machine| machine.signal.as_ref());
    let mut own = signals
        .filter(|signal| command.is_forced && signal.attempt == plan.attempt && signal.command.id == at);
    let told = own.find_map(|signal| {
        Some(&signal.status.as_ref()?.message).filter(|told| Release::parse(told).is_some())
    });
    Some(told.unwrap_or(&command.version).clone())
}
