//! The leader's next steps for a Plan and its machines. Pure.
//!
//! Invariant: a machine gets its signal only when the stored status says that it is its turn, and its last state only when its signal
//! is closed. Nothing advances while a signal of another Plan is open.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::ResourceExt;

use super::targets::{self, Discovered};
use crate::reconcile::{Decision, Subject};
use crate::resources::plan::{self as resource, Progress, State, Status, TargetState};
use crate::upgrade::plan::{self, ATTEMPT, Action, Plan};
use crate::upgrade::signal::{Phase, Role, Signal};

pub const SUBJECT: &str = "Plan autopilot";
const ROUND_EVERY: Duration = Duration::from_secs(2);

/// A machine's role and name.
pub type Id = (Role, String);

#[derive(Default)]
pub struct Facts {
    pub object: Option<resource::Plan>,
    /// Of the current command, while it has no targets.
    pub discovered: Option<Discovered>,
    /// Those with an open signal, and those of the current command that are due, if they exist.
    pub machines: BTreeMap<Id, Machine>,
    pub now: String,
}

#[derive(Debug, Clone, Default)]
pub struct Machine {
    pub platform: String,
    pub signal: Option<Signal>,
    pub is_open: bool,
    /// Time for which this leader has seen this signal. Times in the objects are from other clocks.
    pub waited: Duration,
    /// The reason why it could not restart at the last attempt.
    pub obstacle: Option<String>,
}

#[derive(Debug)]
pub enum Step {
    Record(Box<Record>),
    /// Replaces the first signal of the machine by the second.
    Machine(Change, Id, Box<(Option<Signal>, Signal)>),
}

#[derive(Debug)]
pub enum Change {
    Open,
    /// Checks these controllers and drains the node first.
    Clear(Vec<String>),
    /// Uncordons the node first.
    Close,
}

/// A change of the Plan's object.
#[derive(Debug)]
pub struct Record {
    pub object: resource::Plan,
    pub status: Status,
    /// Annotations for the machines whose turn begins.
    pub holds: Vec<String>,
}

/// The object's status, unless it is about an earlier specification.
pub fn stored(object: &resource::Plan, plan: &Plan) -> Option<Status> {
    object.status.clone().filter(|status| match object.annotations().get(ATTEMPT) {
        Some(attempt) => *attempt == plan.attempt,
        // A Plan that upstream k0s has ended stays so.
        None => status.state.is_final(),
    })
}

/// The place of the command that runs.
pub fn current(plan: &Plan, status: &Status) -> Option<usize> {
    let open = status.commands.iter().position(|command| command.state != State::Completed);
    open.filter(|at| !status.state.is_final() && *at < plan.commands.len())
}

pub fn decide(facts: &Facts, decision: &mut Decision<Step>) {
    let plan = facts.object.as_ref().map(|object| (object, Plan::of(object)));
    let stored = plan.as_ref().and_then(|(object, plan)| stored(object, plan));
    let running = plan.as_ref().filter(|_| stored.as_ref().is_some_and(|status| !status.state.is_final()));
    if let Some(reason) = stored.as_ref().and_then(Status::failure) {
        let remedy =
            "remove the cause, then change the Plan or its id; deleting it lets an UpdateConfig go on";
        decision.problem(Subject::error(SUBJECT).remedy(remedy), reason);
    }
    let has_other_signals = close_other_signals(facts, running.map(|(_, plan)| &plan.attempt), decision);
    decision.again_after = (has_other_signals || running.is_some()).then_some(ROUND_EVERY);
    let Some((object, plan)) = plan.filter(|_| !has_other_signals) else { return };
    let (mut status, mut holds) = (stored.clone().unwrap_or_else(|| plan.begin()), Vec::new());
    if let Some(at) = stored.as_ref().and_then(|stored| current(&plan, stored)) {
        let progress = &mut status.commands[at];
        match facts.discovered.clone() {
            Some(discovered) => targets::enter(discovered, &plan.commands[at], progress, &facts.now),
            None => holds = advance(facts, (&plan, at), progress, decision),
        }
        status.settle();
    }
    if Some(&status) != stored.as_ref() || object.annotations().get(ATTEMPT) != Some(&plan.attempt) {
        decision.step(
            Subject::warning(SUBJECT),
            Step::Record(Box::new(Record { object: object.clone(), status, holds })),
        );
    }
}

fn change(decision: &mut Decision<Step>, (id, machine): (&Id, &Machine), change: Change, signal: Signal) {
    let step = Step::Machine(change, id.clone(), Box::new((machine.signal.clone(), signal)));
    decision.step(Subject::warning(SUBJECT).key(format!("{id:?}")), step);
}

/// Withdraws the signals of a Plan that has changed, ended or gone, after the machine's trial. Returns true if there are any.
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
            _ => signal.in_phase_at(Phase::Failed, "the Plan was changed or deleted", &facts.now),
        };
        change(decision, (id, machine), Change::Close, closed);
    }
    has_any
}

/// How a machine stands whose turn it is.
enum Standing {
    /// With what it does or waits for.
    InFlight(Option<String>),
    /// It has failed, and its signal is being closed.
    Failing,
    Ended(Result<(), String>),
}

/// Takes the next steps of the current command. Returns the holds of the machines whose turn begins.
fn advance(
    facts: &Facts,
    (plan, at): (&Plan, usize),
    progress: &mut Progress,
    decision: &mut Decision<Step>,
) -> Vec<String> {
    let (mut notes, mut holds, mut has_failed) = (Vec::new(), Vec::new(), false);
    for (role, n) in progress.due(plan.commands[at].concurrent()) {
        let target = progress.targets(role)[n].clone();
        let (id, is_pending) = ((role, target.name.clone()), target.state == TargetState::SignalPending);
        let standing = match facts
            .machines
            .get(&id)
            .map(|machine| (machine, plan.signal(at, &machine.platform)))
        {
            _ if is_pending && has_failed => continue,
            _ if is_pending && plan.is_paused => {
                notes.push(format!("{}: waits, because the Plan has the annotation {}", id.1, plan::PAUSED));
                continue;
            }
            None => Standing::Ended(Err("its object was deleted".to_owned())),
            Some((_, None)) => Standing::Ended(Err("the Plan has no file for its platform".to_owned())),
            Some(_) if is_pending => {
                holds.push(plan::hold(role, &target.name));
                Standing::InFlight(None)
            }
            Some((machine, Some(planned))) => {
                let (standing, next) = follow((role, machine), planned, progress, &facts.now);
                if let Some((kind, signal)) = next {
                    change(decision, (&id, machine), kind, signal);
                }
                standing
            }
        };
        has_failed |= matches!(standing, Standing::Failing | Standing::Ended(Err(_)));
        let state = match standing {
            Standing::InFlight(_) | Standing::Failing => TargetState::SignalSent,
            Standing::Ended(Ok(())) => TargetState::SignalCompleted,
            Standing::Ended(Err(_)) => TargetState::SignalApplyFailed,
        };
        if state != target.state {
            progress.targets_mut(role)[n] =
                resource::Target { state, last_updated_timestamp: facts.now.clone(), ..target };
        }
        match standing {
            Standing::InFlight(Some(note)) => notes.push(format!("{}: {note}", id.1)),
            Standing::Ended(Err(reason)) => progress.fail(&id.1, &reason),
            _ => {}
        }
    }
    progress.settle(&notes);
    holds
}

fn follow(
    (role, machine): (Role, &Machine),
    planned: Signal,
    progress: &Progress,
    now: &str,
) -> (Standing, Option<(Change, Signal)>) {
    let Some(signal) = machine.signal.as_ref().filter(|signal| signal.asks_the_same_as(&planned)) else {
        return (
            Standing::InFlight(None),
            Some((Change::Open, Signal { created: now.to_owned(), ..planned })),
        );
    };
    let is_closed = !machine.is_open && matches!(signal.phase(), Some(Phase::Completed | Phase::Failed));
    let obstacle = machine.obstacle.as_ref();
    match plan::next(signal, machine.waited) {
        Action::Wait => (Standing::InFlight(signal.phase().map(|phase| format!("{phase:?}"))), None),
        Action::Clear => {
            let controllers = progress.targets(role).iter().filter(|_| role == Role::Controller);
            let clear = Change::Clear(controllers.map(|target| target.name.clone()).collect());
            let note = obstacle.map(|obstacle| format!("waits, because {obstacle}"));
            (Standing::InFlight(note), Some((clear, signal.in_phase_at(Phase::ApplyingUpdate, "", now))))
        }
        Action::Complete if is_closed => (Standing::Ended(Ok(())), None),
        Action::Complete => {
            (Standing::InFlight(None), Some((Change::Close, signal.in_phase_at(Phase::Completed, "", now))))
        }
        Action::Fail(reason) if is_closed => (Standing::Ended(Err(reason)), None),
        Action::Fail(reason) => {
            let reason = obstacle.map_or(reason.clone(), |obstacle| format!("{reason}: {obstacle}"));
            (Standing::Failing, Some((Change::Close, signal.in_phase_at(Phase::Failed, &reason, now))))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::autopilot::Pilot;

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
            Step::Record(record) => {
                let progress = &record.status.commands[0];
                let states: Vec<_> =
                    progress.targets(Role::Worker).iter().map(|target| target.state).collect();
                format!("{states:?} {} {}", record.holds.len(), progress.description)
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
}
