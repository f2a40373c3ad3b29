//! Takes the machines of one command through their drains and trials. Pure.
//!
//! Invariant: a machine restarts only when the stored status says that it is the machine's turn. It gets its final state only when
//! its upgrade request (*signal*) is closed. A worker that is off is skipped, unless its trial has begun, because then the new
//! release may have taken it down. Outside of an UpdateConfig's time window, no drain or restart begins, but a drain or restart
//! that has begun continues.

use super::facts::{Change, Facts, Machine, Step, change};
use crate::kubernetes::reconcile::Decision;
use crate::kubernetes::resources::plan::{Progress, Status, TargetState};
use crate::upgrade::fleet;
use crate::upgrade::plan::{self, Action, Plan};
use crate::upgrade::signal::{Phase, Role, Signal};

/// The reason that is stored in a skipped worker's upgrade request (signal) when the leader closes that request. Leaders of other
/// releases compare this text, so it must not be reworded.
const OFF: &str = "it is off";

/// The state of a machine whose turn it is.
enum TurnState {
    /// The machine is being upgraded. The text says what it is doing or waiting for.
    InFlight(Option<String>),
    /// The machine has failed, and the leader is marking the upgrade request (signal) in the machine's annotations as closed.
    Failing,
    Ended(Result<(), String>),
    Off,
}

/// Advances the current command. For each machine whose turn begins, returns the name of the annotation that forbids the machine
/// to restart before its drain (see `plan::hold`).
pub fn advance(
    facts: &Facts,
    (plan, at): (&Plan, usize),
    status: &mut Status,
    decision: &mut Decision<Step>,
) -> Vec<String> {
    let mut notes = Vec::new();
    let mut holds = Vec::new();
    let mut has_failed = false;
    let is_left_out =
        |state| matches!(state, TargetState::SignalMissingNode | TargetState::SignalApplyFailed);
    let left_out: Vec<_> = status
        .targets()
        .filter(|target| target.0 < at && is_left_out(target.2))
        .map(|target| target.1)
        .collect();
    // An image command that precedes a k0s command belongs to the download phase (`staging`). So it runs even if the Plan is
    // paused or its time window is closed.
    let may_wait =
        !plan.commands[at].is_airgap || plan.commands[at..].iter().all(|command| command.is_airgap);
    let is_paused = plan.is_paused && may_wait;
    let for_window =
        facts.closed_window.as_ref().filter(|_| may_wait).map(|reason| format!("waits, because {reason}"));
    let progress = &mut status.commands[at];
    let is_ending = !plan.is_reopened && progress.has(TargetState::SignalApplyFailed);
    for (role, n) in progress.due(plan.commands[at].concurrent(), plan.is_reopened) {
        let target = progress.targets(role)[n].clone();
        let id = (role, target.name.clone());
        let is_pending = target.state == TargetState::SignalPending;
        let standing = match facts
            .machines
            .get(&id)
            .map(|machine| (machine, plan.signal(at, &machine.platform)))
        {
            _ if is_pending && has_failed => continue,
            _ if is_pending && is_paused => {
                notes.push(format!("{}: waits, because the Plan has the annotation {}", id.1, plan::PAUSED));
                continue;
            }
            None if role == Role::Worker => TurnState::Off,
            None => TurnState::Ended(Err("the machine's ControlNode was deleted".to_owned())),
            Some((_, None)) => {
                TurnState::Ended(Err("the Plan has no file for the machine's platform".to_owned()))
            }
            Some((machine, _))
                if left_out.contains(&id)
                    || facts.fleet.is_off(&id) && !has_restarted(machine, is_pending) =>
            {
                let Some(signal) = machine.signal.as_ref().filter(|_| machine.is_open) else {
                    progress.set(&id, TargetState::SignalMissingNode, &facts.now);
                    continue;
                };
                change(
                    decision,
                    (&id, machine),
                    Change::Close,
                    signal.in_phase_at(Phase::Failed, OFF, &facts.now),
                );
                continue;
            }
            Some(_) if is_pending && for_window.is_some() => {
                notes.extend(for_window.iter().map(|note| format!("{}: {note}", id.1)));
                continue;
            }
            // If another machine has failed, the rollback must not wait for the next maintenance window.
            Some((machine, _)) if machine.awaits_window && is_ending => {
                progress.set(&id, TargetState::SignalPending, &facts.now);
                continue;
            }
            Some((machine, _)) if machine.awaits_window => TurnState::InFlight(for_window.clone()),
            // A worker that was skipped, or has failed, starts over with a new upgrade request (signal).
            Some((machine, Some(planned)))
                if is_pending
                    && !machine.is_open
                    && machine.signal.as_ref().is_some_and(|last| last.asks_the_same_as(&planned)) =>
            {
                change(
                    decision,
                    (&id, machine),
                    Change::Open,
                    Signal { created: facts.now.clone(), ..planned },
                );
                continue;
            }
            Some(_) if is_pending => {
                holds.push(plan::hold(role, &target.name));
                TurnState::InFlight(None)
            }
            Some((machine, Some(planned))) => {
                let (standing, next) = follow((role, machine), planned, progress, &facts.now);
                if let Some((kind, signal)) = next {
                    change(decision, (&id, machine), kind, signal);
                }
                standing
            }
        };
        has_failed |= matches!(standing, TurnState::Failing | TurnState::Ended(Err(_)));
        let state = match standing {
            TurnState::InFlight(_) | TurnState::Failing => TargetState::SignalSent,
            TurnState::Ended(Ok(())) => TargetState::SignalCompleted,
            TurnState::Ended(Err(_)) => TargetState::SignalApplyFailed,
            TurnState::Off => TargetState::SignalMissingNode,
        };
        progress.set(&id, state, &facts.now);
        match standing {
            TurnState::InFlight(Some(note)) => notes.push(format!("{}: {note}", id.1)),
            TurnState::Ended(Err(reason)) => progress.fail(&id.1, &reason),
            _ => {}
        }
    }
    let off: Vec<_> = progress
        .targets(Role::Worker)
        .iter()
        .filter(|target| target.state == TargetState::SignalMissingNode)
        .collect();
    if !off.is_empty() {
        notes.push(format!(
            "these workers are skipped until they are back: {}",
            fleet::named(off.iter().map(|target| &target.name))
        ));
    }
    progress.settle(&notes, plan.is_reopened);
    holds
}

/// True if the machine has been told to restart. Also true if the machine has reported a failure, because its Node may then still
/// look as if the machine were powered off.
fn has_restarted(machine: &Machine, is_pending: bool) -> bool {
    let phase = machine.signal.as_ref().and_then(Signal::phase);
    !is_pending && !matches!(phase, None | Some(Phase::Downloading | Phase::Cordoning))
}

fn follow(
    (role, machine): (Role, &Machine),
    planned: Signal,
    progress: &Progress,
    now: &str,
) -> (TurnState, Option<(Change, Signal)>) {
    let Some(signal) = machine.signal.as_ref().filter(|signal| signal.asks_the_same_as(&planned)) else {
        return (
            TurnState::InFlight(None),
            Some((Change::Open, Signal { created: now.to_owned(), ..planned })),
        );
    };
    let is_closed = !machine.is_open && matches!(signal.phase(), Some(Phase::Completed | Phase::Failed));
    let obstacle = machine.obstacle.as_ref();
    match plan::next(signal, machine.waited) {
        Action::Wait => (TurnState::InFlight(signal.phase().map(|phase| format!("{phase:?}"))), None),
        Action::Clear => {
            let controllers = progress.targets(role).iter().filter(|_| role == Role::Controller);
            let clear = Change::Clear(controllers.map(|target| target.name.clone()).collect());
            let note = obstacle.map(|obstacle| format!("waits, because {obstacle}"));
            (TurnState::InFlight(note), Some((clear, signal.in_phase_at(Phase::ApplyingUpdate, "", now))))
        }
        Action::Complete if is_closed => (TurnState::Ended(Ok(())), None),
        Action::Complete => {
            (TurnState::InFlight(None), Some((Change::Close, signal.in_phase_at(Phase::Completed, "", now))))
        }
        Action::Fail(reason) if is_closed && reason == OFF => (TurnState::Off, None),
        Action::Fail(reason) if is_closed => (TurnState::Ended(Err(reason)), None),
        Action::Fail(reason) => {
            let reason = obstacle.map_or(reason.clone(), |obstacle| format!("{reason}: {obstacle}"));
            (TurnState::Failing, Some((Change::Close, signal.in_phase_at(Phase::Failed, &reason, now))))
        }
    }
}

#[cfg(test)]
mod tests {
    use kube::ResourceExt;
    use serde_json::json;

    use super::*;
    use crate::kubernetes::resources::plan::{self as resource, ATTEMPT};
    use crate::upgrade::autopilot::Pilot;

    /// A Plan for two workers at a time: `a`, whose turn has begun, and `b`.
    fn running(phase: Option<Phase>, is_open: bool) -> Facts {
        let update = json!({"platforms": {"": {}}, "targets": {"workers": {"limits": {"concurrent": 2}}}});
        let workers = json!([{"name": "a", "state": "SignalSent"}, {"name": "b", "state": "SignalPending"}]);
        let object = json!({"spec": {"commands": [{"k0supdate": update}]}, "status": {"commands": [{"k0supdate": {"workers": workers}}]}});
        let mut object: resource::Plan = serde_json::from_value(object).unwrap();
        let planned = Plan::of(&object).signal(0, "").unwrap();
        object.annotations_mut().insert(ATTEMPT.to_owned(), planned.attempt.clone());
        let a = Machine {
            signal: phase.map(|phase| planned.in_phase(phase, "why")),
            is_open,
            ..Machine::default()
        };
        let machines = [("a", a), ("b", Machine::default())]
            .map(|(name, machine)| ((Role::Worker, name.to_owned()), machine));
        Facts { object: Some(object), machines: machines.into(), ..Facts::default() }
    }

    fn name(step: &Step) -> String {
        match step {
            Step::Machine(change, (_, name), signals) => format!("{change:?} {name} {:?}", signals.1.phase()),
            Step::Examine(..) | Step::Conclude(_) => "check".to_owned(),
            Step::Record(record) => {
                let progress = &record.status.commands[0];
                let states: Vec<_> =
                    progress.targets(Role::Worker).iter().map(|target| target.state).collect();
                format!("{states:?} {} {}", record.marks.len(), progress.description)
            }
        }
    }

    #[test]
    fn a_machine_ends_when_its_signal_is_closed_and_none_begins_beside_a_failure() {
        let begins = "[SignalSent, SignalSent] 1";
        for (phase, is_open, expected) in [
            (None, false, &["Open a None", begins][..]),
            (Some(Phase::Downloading), true, &["1 a: Downloading"]),
            (Some(Phase::Cordoning), true, &["Clear([]) a Some(ApplyingUpdate)", begins]),
            (Some(Phase::UnCordoning), true, &["Close a Some(Completed)", begins]),
            (Some(Phase::Completed), false, &["[SignalCompleted, SignalSent]"]),
            (Some(Phase::FailedDownload), true, &["Close a Some(Failed)"]),
            (Some(Phase::Failed), false, &["[SignalApplyFailed, SignalPending] 0 a: why"]),
        ] {
            Decision::of::<Pilot>(running(phase, is_open)).check(name, expected);
        }
    }

    #[test]
    fn a_new_plan_waits_until_the_signals_of_the_last_are_closed_after_their_trial() {
        for (phase, is_open, expected) in [
            (Phase::Cordoning, true, &["Close a Some(Failed)"][..]),
            (Phase::Restart, true, &[]),
            (Phase::Failed, false, &["[] 0"]),
        ] {
            let mut facts = running(Some(phase), is_open);
            facts.object.as_mut().unwrap().metadata.uid = Some("new".to_owned());
            Decision::of::<Pilot>(facts).check(name, expected);
        }
    }

    #[test]
    fn a_paused_plan_ends_the_machine_in_flight_and_begins_no_other() {
        let mut facts = running(Some(Phase::Completed), false);
        facts.object.as_mut().unwrap().annotations_mut().insert(plan::PAUSED.to_owned(), "true".to_owned());
        Decision::of::<Pilot>(facts).check(name, &["[SignalCompleted, SignalPending] 0 b: waits"]);
    }

    fn outside_the_window(phase: Phase, is_open: bool) -> Facts {
        Facts { closed_window: Some("it is noon".to_owned()), ..running(Some(phase), is_open) }
    }

    #[test]
    fn outside_the_window_a_turn_in_progress_ends_and_no_other_begins() {
        let waits = "b: waits, because it is noon";
        for (phase, is_open, expected) in [
            (Phase::Cordoning, true, &["Clear([]) a Some(ApplyingUpdate)", waits][..]),
            (Phase::UnCordoning, true, &["Close a Some(Completed)", waits]),
            (Phase::Completed, false, &["[SignalCompleted, SignalPending] 0 b: waits"]),
        ] {
            Decision::of::<Pilot>(outside_the_window(phase, is_open)).check(name, expected);
        }
    }

    #[test]
    fn a_machine_whose_download_has_outlasted_the_window_waits_but_delays_no_rollback() {
        for (other, expected) in [
            (TargetState::SignalPending, "[SignalSent, SignalPending] 0 a: waits, because it is noon"),
            (TargetState::SignalApplyFailed, "[SignalPending, SignalApplyFailed]"),
        ] {
            let mut facts = outside_the_window(Phase::Cordoning, true);
            facts.machines.get_mut(&(Role::Worker, "a".to_owned())).unwrap().awaits_window = true;
            let status = facts.object.as_mut().unwrap().status.as_mut().unwrap();
            status.commands[0].set(&(Role::Worker, "b".to_owned()), other, "");
            Decision::of::<Pilot>(facts).check(name, &[expected]);
        }
    }

    #[test]
    fn a_worker_that_returns_outside_the_window_reopens_the_plan_only_in_the_next_one() {
        for (closed_window, expected) in
            [(Some("it is noon".to_owned()), &[][..]), (None, &["[SignalMissingNode, SignalPending] 1"])]
        {
            let mut facts = Facts { closed_window, ..running(None, false) };
            facts.fleet.0.insert((Role::Worker, "b".to_owned()), fleet::Member::default());
            let status = facts.object.as_mut().unwrap().status.as_mut().unwrap();
            for name in ["a", "b"] {
                status.commands[0].set(&(Role::Worker, name.to_owned()), TargetState::SignalMissingNode, "");
            }
            status.describe(resource::State::Completed, String::new());
            let decision = Decision::of::<Pilot>(facts);
            decision.check(name, expected);
            assert_eq!(decision.again_after.is_some(), expected.is_empty());
        }
    }

    #[test]
    fn a_machine_of_upstream_gets_no_file_before_its_turn() {
        for (is_from_upstream, expected) in [
            (false, &["Open a None", "Open b None", "on a, b"][..]),
            (true, &["check", "checking the cluster"]),
        ] {
            let mut facts = Facts { is_from_upstream, ..running(None, false) };
            facts.fleet.0 = facts.machines.keys().map(|id| (id.clone(), fleet::Member::default())).collect();
            let status = facts.object.as_mut().unwrap().status.as_mut().unwrap();
            status.commands[0].set(&(Role::Worker, "a".to_owned()), TargetState::SignalPending, "");
            Decision::of::<Pilot>(facts).check(name, expected);
        }
    }
}
