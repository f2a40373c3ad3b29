//! The leader's next steps for a Plan. Pure.
//!
//! ```text
//! targets ─► `staging` ─► `turns` ─┬─► check of the add-ons ─► Completed ─► `late` ─► `turns`
//!                                  └─► failure ─► `rollback::cluster` ─► ApplyFailed
//! ```
//! Invariant: nothing advances while a machine has an open upgrade request (*signal*) from another Plan. A Plan's final status
//! says which release the machines have ended up with.

use std::time::Duration;

use kube::ResourceExt;

use super::facts::{self, Change, Facts, PlanChange, SUBJECT, Step, change};
use super::{late, staging, targets, turns};
use crate::kubernetes::reconcile::{Decision, Subject};
use crate::kubernetes::resources::plan::{self as resource, State, Status};
use crate::operation::rollout::Stage;
use crate::upgrade::fleet;
use crate::upgrade::plan::{self, ATTEMPT, Plan};
use crate::upgrade::signal::Phase;

const ROUND_EVERY: Duration = Duration::from_secs(2);
/// A failed Plan gets its final state after this time, even if some machines have not rolled back yet.
const BACK_WITHIN: Duration = Duration::from_secs(600);

/// The index of the running command.
pub fn current(plan: &Plan, status: &Status) -> Option<usize> {
    let is_running = !status.state.is_final() && status.failure().is_none();
    status.current().filter(|_| is_running && status.commands.len() == plan.commands.len())
}

pub fn decide(facts: &Facts, decision: &mut Decision<Step>) {
    let plan = facts.object.as_ref().map(|object| (object, Plan::of(object)));
    let stored = plan.as_ref().and_then(|(object, plan)| plan.status_in(object));
    let running = plan
        .as_ref()
        .filter(|(_, plan)| stored.as_ref().is_some_and(|status| current(plan, status).is_some()));
    if let Some(reason) = stored.as_ref().and_then(Status::failure) {
        let remedy = if facts.is_from_channel {
            "if no machine has restarted, the UpdateConfig tries again. Otherwise it waits for the next release. To try this \
             release again, delete the Plan"
        } else {
            "remove the cause, then change the Plan or its id. To let an UpdateConfig continue, delete the Plan"
        };
        decision.problem(Subject::error(SUBJECT).remedy(remedy), reason);
    }
    if running.is_none() {
        decision.postpone(facts::checks());
    }
    let has_other_signals = close_other_signals(facts, running.map(|(_, plan)| &plan.attempt), decision);
    let is_busy = has_other_signals || stored.as_ref().is_some_and(|status| !status.state.is_final());
    decision.again_after = is_busy.then_some(ROUND_EVERY);
    let Some((object, plan)) = plan.filter(|_| !has_other_signals) else { return };
    let mut status = stored.clone().unwrap_or_else(|| plan.begin());
    let mut marks = Vec::new();
    if stored.is_some() && !status.state.is_final() {
        marks = advance(facts, (object, &plan), &mut status, decision);
    }
    if status.state == State::Completed
        && !resource::is_history(object)
        && late::reopen(facts, &plan, &mut status, decision)
    {
        marks.push(plan::REOPENED.to_owned());
    }
    if Some(&status) != stored.as_ref() || object.annotations().get(ATTEMPT) != Some(&plan.attempt) {
        decision.step(
            Subject::warning(SUBJECT),
            Step::Record(Box::new(PlanChange { object: object.clone(), status, marks })),
        );
    }
}

/// Advances a running Plan. For each machine whose turn begins, returns the name of the annotation that forbids the machine to
/// restart before its drain (see `plan::hold`).
fn advance(
    facts: &Facts,
    (object, plan): (&resource::Plan, &Plan),
    status: &mut Status,
    decision: &mut Decision<Step>,
) -> Vec<String> {
    let Some(at) = current(plan, status) else {
        end_failure(facts, plan, status);
        return Vec::new();
    };
    if facts.is_from_channel {
        targets::skip_newer(plan, &facts.fleet, status, &facts.now);
    }
    let mut holds = Vec::new();
    if facts.rollout.rolls_back(&plan.upgrade()) {
        status.describe(State::ApplyFailed, facts.rollout.reason.clone());
    } else if !facts.discovered.is_empty() {
        let before = status.clone();
        for (at, discovered) in facts.discovered.clone() {
            targets::enter(discovered, &plan.commands[at], &mut status.commands[at], &facts.now);
            targets::order(&plan.commands[at], &facts.fleet, &facts.leader, &mut status.commands[at]);
        }
        if let Some(reason) = targets::oversize(object, status) {
            *status = before;
            status.describe(State::IncompleteTargets, reason);
        }
    } else if staging::is_due(plan, status, &facts.rollout) {
        staging::advance(facts, (object, plan), status, decision);
    } else {
        holds = turns::advance(facts, (plan, at), status, decision);
    }
    status.settle();
    if status.state == State::Completed
        && facts.rollout.stage == Stage::Running
        && facts.rollout.attempt == plan.attempt
    {
        let checking = (State::SchedulableWait, "checking the add-ons".to_owned());
        let (state, description) = facts.objection.clone().unwrap_or(checking);
        status.describe(state, description);
        if !state.is_final() {
            facts::check(decision, &plan.attempt, Step::Conclude(Box::new(object.clone())));
        }
    }
    if status.failure().is_some() {
        // Keep the Plan running until the upgrade requests (signals) of all its machines are closed. `end_failure` then sets the
        // final state.
        status.state = State::SchedulableWait;
    }
    holds
}

/// Gives the Plan the state of its failed command, once `rollback::cluster` has finished rolling the machines back.
fn end_failure(facts: &Facts, plan: &Plan, status: &mut Status) {
    let Facts { fleet, rollout, .. } = facts;
    let is_undecided = rollout.stage == Stage::Running
        || rollout.attempt != plan.attempt
            && !fleet.upgraded(&rollout.continued_by(&plan.attempt, plan.upgrade())).is_empty();
    if (is_undecided || !fleet.to_roll_back(rollout).is_empty()) && facts.waited < BACK_WITHIN {
        return;
    }
    let upgraded = fleet::named(fleet.upgraded(rollout).iter().map(|(id, _)| &id.1));
    let outcome = match rollout.stage {
        _ if rollout.attempt != plan.attempt => String::new(),
        _ if upgraded.is_empty() => "; all machines have their old release".to_owned(),
        Stage::RollingBack => {
            format!("; the cluster is rolling back to its old release, and waits for {upgraded}")
        }
        _ => format!("; the new release stays on {upgraded}, because {}", rollout.reason),
    };
    let failed = status
        .commands
        .iter_mut()
        .find(|command| command.state.is_final() && command.state != State::Completed);
    failed.into_iter().for_each(|command| command.description += &outcome);
    status.settle();
}

/// Closes the upgrade requests (signals) of a Plan that has changed, ended or been deleted. A machine in the trial of a new
/// release may finish that trial first. Returns true if any such signal is open.
fn close_other_signals(facts: &Facts, attempt: Option<&String>, decision: &mut Decision<Step>) -> bool {
    let mut has_any = false;
    for (id, machine) in facts.machines.iter().filter(|(_, machine)| machine.is_open) {
        let signal = machine.signal.clone().unwrap_or_default();
        if Some(&signal.attempt) == attempt {
            continue;
        }
        has_any = true;
        let closed = match signal.phase() {
            Some(Phase::ApplyingUpdate | Phase::Restart) if machine.waited < plan::limit(&signal) => continue,
            Some(Phase::UnCordoning) => signal.in_phase_at(Phase::Completed, "", &facts.now),
            Some(Phase::Completed | Phase::Failed | Phase::FailedDownload) => signal,
            _ => signal.in_phase_at(
                Phase::Failed,
                "the Plan has failed, or was changed or deleted",
                &facts.now,
            ),
        };
        change(decision, (id, machine), Change::Close, closed);
    }
    has_any
}
