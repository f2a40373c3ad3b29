//! The facts of one round of a Plan, and the leader's steps. Plain data.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;

use super::targets::Discovered;
use crate::kubernetes::reconcile::{Decision, Subject};
use crate::kubernetes::resources::plan::{self as resource, State, Status};
use crate::operation::rollout::Rollout;
use crate::upgrade::fleet::{Fleet, Id};
use crate::upgrade::preflight;
use crate::upgrade::signal::Signal;

pub const SUBJECT: &str = "Plan autopilot";
/// Time limit of a step that checks the cluster. It is generous, because the checks have their own time limits, which grow with
/// the size of the cluster.
const CHECKED_WITHIN: Duration = Duration::from_hours(6);

#[derive(Default)]
pub struct Facts {
    pub object: Option<resource::Plan>,
    /// The machines that match each command, by the command's index. They are looked up only if the command has no targets yet, or
    /// if it may gain workers that have missed the upgrade (see `late`).
    pub discovered: BTreeMap<usize, Discovered>,
    /// The existing machines that have an open upgrade request (signal), or whose turn it is. During the download phase
    /// (`staging`), this has all machines.
    pub machines: BTreeMap<Id, Machine>,
    pub fleet: Fleet,
    pub rollout: Rollout,
    /// The name of this controller's ControlNode.
    pub leader: String,
    /// True if an UpdateConfig has made the Plan.
    pub is_from_channel: bool,
    /// Set while the UpdateConfig's time window is closed: the reason why no machine may begin its turn now.
    pub closed_window: Option<String>,
    /// True if the cluster still has the RBAC rules of upstream's agents. It is set only during the download phase (`staging`).
    pub is_from_upstream: bool,
    /// The reason why the Plan may not send its first upgrade request (signal). Either another operation conflicts with the Plan,
    /// or one of the Plan's controllers is not ready.
    pub unready: Option<String>,
    /// If a check of the cluster has not passed: the state that the Plan gets, and the reason.
    pub objection: Option<(State, String)>,
    /// How long this leader has seen the commands in their current states.
    pub waited: Duration,
    pub time: Timestamp,
    /// `time` as text, for the timestamps in objects.
    pub now: String,
}

#[derive(Debug, Clone, Default)]
pub struct Machine {
    pub platform: String,
    pub signal: Option<Signal>,
    pub is_open: bool,
    /// How long this leader has seen the machine's current upgrade request (signal). The objects' timestamps are not used, because
    /// they come from other machines' clocks.
    pub waited: Duration,
    /// The reason why the machine could not restart at the last attempt.
    pub obstacle: Option<String>,
    /// True if it is the machine's turn, but the maintenance window closed before the machine's drain began. That can happen while
    /// the machine downloads its files.
    pub awaits_window: bool,
}

#[derive(Debug)]
pub enum Step {
    Record(Box<PlanChange>),
    /// Carries out the change, and replaces the machine's upgrade request (signal). The pair has the old request and the new one.
    Machine(Change, Id, Box<(Option<Signal>, Signal)>),
    /// Checks the cluster for the given `preflight` steps, and then begins the upgrade. The string is the new release.
    Examine(Box<resource::Plan>, Vec<preflight::Step>, String),
    /// Checks the add-ons, and ends the rollout.
    Conclude(Box<resource::Plan>),
}

#[derive(Debug)]
pub enum Change {
    Open,
    /// Lets the machine restart, after checking the named controllers and draining the machine's node.
    Clear(Vec<String>),
    /// Uncordons the machine's node, and then marks the machine's upgrade request (signal) as closed.
    Close,
}

/// A change of the Plan's object.
#[derive(Debug)]
pub struct PlanChange {
    pub object: resource::Plan,
    pub status: Status,
    /// Names of annotations that are set to the id of the Plan's attempt before the status is written.
    pub marks: Vec<String>,
}

pub fn change(decision: &mut Decision<Step>, (id, machine): (&Id, &Machine), change: Change, signal: Signal) {
    let step = Step::Machine(change, id.clone(), Box::new((machine.signal.clone(), signal)));
    decision.step(Subject::warning(SUBJECT).key(format!("{id:?}")), step);
}

/// Schedules a check of the cluster. A change of the Plan's attempt cancels it.
pub fn check(decision: &mut Decision<Step>, attempt: &str, step: Step) {
    decision.step(checks(), step).edition(attempt).within(CHECKED_WITHIN);
}

pub fn checks() -> Subject {
    Subject::warning(SUBJECT).key("checks")
}
