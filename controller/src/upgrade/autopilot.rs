//! The leader's side of Autopilot: carries out the Plan `autopilot`, one machine after the other.
//!
//! ```text
//! UpdateConfig ─► channel ─► Plan ─► signals (`upgrade::agent` follows them) ─► checks ─► drain ─► trial ─► uncordon
//! ```
//! A *signal* is the upgrade request in a machine's annotations, and the *rollout* is the ConfigMap `k0s-upgrade`.
//!
//! Invariant: all state is in the Plan, the signals and the rollout, so another leader continues where this one has stopped. A
//! Plan reaches its final state only after every node that it has cordoned is uncordoned. `next` decides, and this file observes
//! and acts.

mod channel;
pub(crate) mod checks;
pub(crate) mod drain;
pub(crate) mod events;
mod facts;
mod late;
pub mod lease;
pub(crate) mod leftovers;
mod next;
mod origin;
mod reader;
mod relay;
pub(crate) mod rights;
mod staging;
mod succession;
mod targets;
mod turns;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::{Timestamp, Zoned};
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use tokio::time::Instant;

pub use self::channel::Channels;
use self::facts::{Change, Facts, Machine, PlanChange, Step};
use self::origin::Origin;
use self::reader::{Marks, Reader, Selection, Stored};
pub use self::relay::Relay;
use crate::config::release::Release;
use crate::kubernetes::reconcile::{Decision, Failure, Memory, Part, Subject, Watches, api};
use crate::kubernetes::resources::plan::{self as resource, NAME, State, Status, TargetState};
use crate::operation::rollout::Rollout;
use crate::os::fault;
use crate::upgrade::artifacts::relay::RELAYS;
use crate::upgrade::context::Context;
use crate::upgrade::fleet::{Fleet, Id};
use crate::upgrade::plan::{self, ATTEMPT, Plan, RESTARTED};
use crate::upgrade::signal::{self, Phase, Role, Signal};

pub struct Pilot {
    cx: Context,
    plans: Api<resource::Plan>,
    reader: Reader,
    seen: Memory<BTreeMap<Id, Seen>>,
    /// The Plan's attempt and the states of its commands, with the time at which this leader first saw them.
    states: Memory<Option<(String, Vec<State>, Instant)>>,
    objection: Memory<Option<Objected>>,
}

/// The result of a check that has not passed.
struct Objected {
    attempt: String,
    since: Instant,
    objection: (State, String),
}

/// The leader's memory of one machine. It is reset when the machine's upgrade request (signal) changes, and when the
/// machine's turn begins or ends.
struct Seen {
    has_turn: bool,
    signal: Option<Signal>,
    since: Instant,
    obstacle: Option<String>,
    /// The UIDs of the pods that were on the node when its drain began.
    pods: Option<BTreeSet<String>>,
}

impl Part for Pilot {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::warning(facts::SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let client = &self.cx.client;
        let Stored { object, rollout, update_config } = self.reader.stored().await?;
        let fleet = self.cx.fleet()?;
        let mut facts =
            Facts { fleet, rollout, time: Timestamp::now(), now: signal::now(), ..Facts::default() };
        facts.leader = self.cx.settings.control_node();
        if let Some(origin) = object.as_ref().and_then(Origin::of) {
            let strategy = update_config.as_ref().map(|config| &config.spec.upgrade_strategy);
            facts.closed_window = origin.closed_window(strategy, &Zoned::now());
            facts.is_from_channel = true;
        }
        let plan = object.as_ref().map(Plan::of);
        let stored = plan
            .as_ref()
            .zip(object.as_ref())
            .and_then(|(plan, object)| Some((plan, plan.status_in(object)?)));
        let running =
            stored.as_ref().and_then(|(plan, status)| Some((*plan, status, next::current(plan, status)?)));
        let is_staging =
            running.is_some_and(|(plan, status, _)| staging::is_due(plan, status, &facts.rollout));
        facts.is_from_upstream =
            is_staging && crate::cluster::addons::bootstrap_rbac::serves_upstreams_plan(client).await?;
        let selection = if is_staging { Selection::All } else { Selection::WithOpenSignal };
        facts.machines = self.machines(running, selection).await?;
        if facts.closed_window.is_some() {
            self.await_window(&mut facts).await?;
        }
        if let Some((plan, status)) = &stored {
            if status.state == State::Completed {
                let newcomers = late::newcomers(&facts, plan).into_iter();
                let newcomers = Vec::from_iter(newcomers.map(|name| (Role::Worker, name.clone())));
                if !newcomers.is_empty() {
                    facts.discovered = self.reader.discover_for(plan, &newcomers).await?;
                }
            }
            for (at, (command, progress)) in plan.commands.iter().zip(&status.commands).enumerate() {
                if running.is_some() && !progress.has_targets() {
                    facts.discovered.insert(at, targets::discover(client, command).await?);
                }
            }
            if is_staging && !facts.machines.values().any(|machine| machine.is_open) {
                let names: Vec<_> = status
                    .targets()
                    .filter(|(_, id, _)| id.0 == Role::Controller)
                    .map(|(_, id, _)| id.1)
                    .collect();
                if staging::restarts_controllers(&facts.fleet, plan, status) {
                    facts.unready = checks::conflict_of_plan(&self.cx).await?;
                }
                if facts.unready.is_none() {
                    facts.unready = checks::unhealthy_controller(&self.cx, &names).await?;
                }
            }
            self.recall(plan, status, &mut facts);
        }
        Ok(Facts { object, ..facts })
    }

    fn decide(facts: Facts, decision: &mut Decision<Step>) {
        next::decide(&facts, decision);
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        let outcome = self.carry_out(step).await;
        self.reader.note_step(step);
        outcome
    }
}

impl Pilot {
    pub fn new(cx: Context, watches: &mut Watches) -> Pilot {
        let plans = cx.define(watches);
        let reader = Reader::new(&cx, watches);
        watches.value(&cx.fleet);
        Pilot {
            cx,
            plans,
            reader,
            seen: Memory::default(),
            states: Memory::default(),
            objection: Memory::default(),
        }
    }

    async fn carry_out(&self, step: &Step) -> Result<(), Failure> {
        let (object, objection) = match step {
            Step::Record(record) => return self.record(record).await,
            Step::Machine(change, id, signals) => return self.change(change, id, signals).await,
            Step::Examine(object, steps, to) => (object, checks::examine(&self.cx, object, steps, to).await?),
            Step::Conclude(object) => (object, checks::conclude(&self.cx, object).await?),
        };
        let attempt = Plan::of(object).attempt;
        let mut last = self.objection.get();
        let since =
            last.take().filter(|last| last.attempt == attempt).map_or_else(Instant::now, |last| last.since);
        *last = objection.map(|objection| Objected { attempt, since, objection });
        Ok(())
    }

    /// Called while the UpdateConfig's maintenance window is closed. A machine whose drain has not begun must then wait, even if it
    /// is that machine's turn and its new binary is ready. This resets the timeouts of such machines, and the timeout of the checks.
    async fn await_window(&self, facts: &mut Facts) -> kube::Result<()> {
        self.objection.get().take_if(|last| !last.objection.0.is_final());
        let is_ready = |seen: &Seen| {
            seen.has_turn
                && seen.pods.is_none()
                && seen.signal.as_ref().and_then(Signal::phase) == Some(Phase::Cordoning)
        };
        let ready: Vec<_> =
            self.seen.get().iter().filter(|(_, seen)| is_ready(seen)).map(|(id, _)| id.clone()).collect();
        for id in ready {
            // Another leader may have begun the drain.
            if let Some(node) = node_of(&facts.fleet, &id)
                && drain::has_begun(&self.cx.client, &node).await?
            {
                continue;
            }
            self.seen.get().entry(id.clone()).and_modify(|seen| seen.since = Instant::now());
            facts.machines.entry(id).and_modify(|machine| machine.awaits_window = true);
        }
        Ok(())
    }

    fn recall(&self, plan: &Plan, status: &Status, facts: &mut Facts) {
        let states = Vec::from_iter(status.commands.iter().map(|command| command.state));
        let mut seen = self.states.get();
        seen.take_if(|last| (&last.0, &last.1) != (&plan.attempt, &states));
        facts.waited = seen.get_or_insert((plan.attempt.clone(), states, Instant::now())).2.elapsed();
        if let Some(Objected { since, objection: (state, reason), .. }) =
            self.objection.get().as_ref().filter(|last| last.attempt == plan.attempt)
        {
            let is_late = !state.is_final() && !plan.is_paused && since.elapsed() > plan.patience();
            facts.objection = Some((if is_late { State::ApplyFailed } else { *state }, reason.clone()));
        }
    }

    async fn machines(
        &self,
        running: Option<(&Plan, &Status, usize)>,
        selection: Selection,
    ) -> Result<BTreeMap<Id, Machine>, Failure> {
        let mut due = Vec::new();
        let mut in_turn = BTreeSet::new();
        if let Some((plan, status, at)) = running {
            for (role, n) in status.commands[at].due(plan.commands[at].concurrent(), plan.is_reopened) {
                let target = &status.commands[at].targets(role)[n];
                let id = (role, target.name.clone());
                in_turn.extend((target.state == TargetState::SignalSent).then(|| id.clone()));
                due.push(id);
            }
        }
        Ok(self.remember(self.reader.machines(selection, due).await?, &in_turn))
    }

    fn remember(&self, machines: BTreeMap<Id, Marks>, in_turn: &BTreeSet<Id>) -> BTreeMap<Id, Machine> {
        let mut all = self.seen.get();
        all.retain(|id, seen| {
            seen.has_turn == in_turn.contains(id)
                && machines.get(id).is_some_and(|machine| machine.signal == seen.signal)
        });
        let known = |(id, Marks { platform, signal, is_open, .. }): (Id, Marks)| {
            let seen = all.entry(id.clone()).or_insert_with(|| Seen {
                has_turn: in_turn.contains(&id),
                signal: signal.clone(),
                since: Instant::now(),
                obstacle: None,
                pods: None,
            });
            let waited = seen.since.elapsed();
            let obstacle = seen.obstacle.clone();
            (id, Machine { platform, is_open, signal, waited, obstacle, awaits_window: false })
        };
        machines.into_iter().map(known).collect()
    }

    /// Writes a change of the Plan, in this order: the annotations that forbid machines to restart before their drain (`plan::hold`),
    /// then the status that lets those machines begin, then the annotation that says which attempt the status describes.
    async fn record(&self, PlanChange { object, status, marks }: &PlanChange) -> Result<(), Failure> {
        let plan = Plan::of(object);
        let has_run = plan.status_in(object).is_some_and(|stored| !stored.state.is_final());
        if has_run && status.state.is_final() && status.failure().is_some() {
            let rollout = Rollout::read(&self.cx.client).await?;
            leftovers::remove(&self.cx.client, &self.cx.fleet()?, &rollout, &plan).await;
        }
        let mut version = object.resource_version();
        let relays = relay::urls(&self.cx)?;
        let mut annotations: BTreeMap<_, _> =
            marks.iter().map(|mark| (mark.as_str(), &plan.attempt)).collect();
        if object.annotations().get(RELAYS).map_or("", String::as_str) != relays {
            annotations.insert(RELAYS, &relays);
        }
        if !annotations.is_empty() {
            let patch = json!({"metadata": {"resourceVersion": version, "annotations": annotations}});
            version = self.merge_metadata(patch).await?;
        }
        if object.status.as_ref() != Some(status) {
            api::merge_status(
                &self.plans,
                NAME,
                json!({"metadata": {"resourceVersion": version}, "status": status}),
            )
            .await?;
            if plan.status_in(object).is_none_or(|stored| stored.state != status.state) {
                tracing::info!("the Plan {} is in the state {:?}", plan.id, status.state);
            }
        }
        if object.annotations().get(ATTEMPT) != Some(&plan.attempt) {
            self.annotate(ATTEMPT, Some(&plan.attempt)).await?;
        }
        events::tell(&self.cx, object, events::between(&plan, plan.status_in(object).as_ref(), status)).await;
        lease::sign(&self.cx).await;
        Ok(())
    }

    async fn annotate(&self, name: &str, value: Option<&str>) -> kube::Result<()> {
        api::optional(self.merge_metadata(json!({"metadata": {"annotations": {name: value}}})).await)
            .map(drop)
    }

    /// Returns the Plan's new version. The reply has only the metadata, because the status grows with the number of machines.
    async fn merge_metadata(&self, patch: Value) -> kube::Result<Option<String>> {
        Ok(self
            .plans
            .patch_metadata(NAME, &PatchParams::default(), &Patch::Merge(patch))
            .await?
            .resource_version())
    }

    /// Carries out `change`, and replaces the machine's upgrade request (signal). Writes no request if the machine has changed the
    /// request since the leader read it.
    async fn change(
        &self,
        change: &Change,
        id: &Id,
        (old, new): &(Option<Signal>, Signal),
    ) -> Result<(), Failure> {
        let client = &self.cx.client;
        let (role, name) = id;
        fault::step(format_args!("signal the phase {:?}", new.phase()))?;
        let node = node_of(&self.cx.fleet()?, id);
        let is_open = match change {
            Change::Open => {
                if *role == Role::Worker {
                    rights::grant(client).await?;
                }
                Some(true)
            }
            Change::Clear(controllers) => {
                let told = old.as_ref().and_then(|old| old.status.as_ref()).map(|status| &status.message);
                let release = told.filter(|told| !told.is_empty()).or(new
                    .command
                    .k0supdate
                    .as_ref()
                    .map(|file| &file.version));
                let unready = match (role, release) {
                    (Role::Worker, Some(release)) => checks::older_server(&self.cx, id, release).await?,
                    (Role::Worker, None) => None,
                    (Role::Controller, _) => checks::obstacle_to_turn(&self.cx, name, controllers).await?,
                };
                let obstacle = match (unready, node) {
                    (None, Some(node)) => self.drain(id, &node, new.healthy_within()).await?,
                    (unready, _) => unready,
                };
                if let Some(obstacle) = obstacle {
                    self.seen.get().entry(id.clone()).and_modify(|seen| seen.obstacle = Some(obstacle));
                    return Ok(());
                }
                self.annotate(RESTARTED, Some(&new.attempt)).await?;
                self.annotate(&plan::hold(*role, name), None).await?;
                None
            }
            Change::Close => {
                if let Some(node) = node {
                    drain::uncordon(client, &node).await?;
                }
                Some(false)
            }
        };
        let Some(machine) =
            targets::get(client, *role, name).await?.filter(|machine| Signal::of(machine) == *old)
        else {
            return Ok(());
        };
        // Leave the URL's credentials out of the upgrade request (signal) only if all releases involved read the URL from the Plan.
        // An earlier release may run on the machine or lead the cluster, now or after this Plan.
        let target = new.command.k0supdate.iter().flat_map(|file| Release::parse(&file.version)).map(Some);
        let is_understood = self.cx.fleet().is_ok_and(|fleet| {
            let mut releases = fleet.0.values().map(|member| member.release()).chain(target);
            releases.all(|release| release.is_some_and(Release::reads_url_from_plan))
        });
        let new = if is_understood { new.without_credentials() } else { Signal::clone(new) };
        new.write(&role.objects(client), &machine, is_open).await?;
        if matches!(change, Change::Close) {
            self.annotate(&plan::hold(*role, name), None).await?;
        }
        Ok(())
    }

    /// Advances the drain of a node. Returns the obstacle that it still waits for, or `None` when it is finished.
    async fn drain(&self, id: &Id, node: &str, within: Duration) -> kube::Result<Option<String>> {
        let mut pods = self.seen.get().get(id).and_then(|seen| seen.pods.clone());
        // Wait for the network add-on for only half of the drain's time, because a powered-off node blocks a DaemonSet forever.
        let may_wait = self.seen.get().get(id).is_some_and(|seen| seen.since.elapsed() < within / 2);
        if may_wait
            && pods.is_none()
            && let Some(obstacle) = checks::changing_network(&self.cx).await?
        {
            return Ok(Some(obstacle));
        }
        let obstacle = drain::step(&self.cx, node, &mut pods).await;
        self.seen.get().entry(id.clone()).and_modify(|seen| seen.pods = pods);
        obstacle
    }
}

/// The name of the machine's Node; `None` for a controller without pods.
fn node_of(fleet: &Fleet, id: &Id) -> Option<String> {
    match id.0 {
        Role::Controller => fleet.0.get(id)?.node.clone(),
        Role::Worker => Some(id.1.clone()),
    }
}
