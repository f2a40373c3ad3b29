//! The leader's side of Autopilot: carries out the Plan `autopilot`, one machine after the other.
//!
//! ```text
//! UpdateConfig ─► channel ─► Plan ─► targets ─► signals to the machines (`upgrade::agent` follows them) ─► drain ─► uncordon
//! ```
//! Invariant: all state is in the Plan and in the signals, so another leader goes on where this one has stopped. Before a Plan gets its
//! last state, no node is left cordoned by it. `upgrade::plan` decides, and this file does it.

mod channel;
mod drain;
mod rights;
mod schema;
mod targets;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use kube::api::{DynamicObject, ListParams, Patch, PatchParams};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use tokio::time::{Instant, sleep};
use worker::role::controller_health::Pace;
use worker::status::problems::{Reporter, Severity};

pub use self::channel::Channels;
use super::{Settings, api, control_node};
use crate::api_client;
use crate::config::join_host_port;
use crate::datastore::condition::laggards;
use crate::upgrade::plan::{self, ATTEMPT, Action, NAME, Plan, State, Status, Target, TargetState};
use crate::upgrade::signal::{self, OPEN, Phase, Role, Signal};

const ROUND_EVERY: Duration = Duration::from_secs(2);
const PACE: Pace = Pace { ask_every: Duration::from_secs(1), healthy_within: Duration::from_secs(5) };

struct Pilot<'a> {
    client: &'a Client,
    settings: &'a Settings,
    api_port: u16,
    plans: Api<DynamicObject>,
    /// Since when this leader has seen each machine as it is now. Times in the objects are from other clocks.
    seen: BTreeMap<(Role, String), (Option<Signal>, Instant)>,
    problem: Reporter,
}

pub async fn run(client: &Client, settings: &Settings, api_port: u16) -> Infallible {
    for definition in [schema::PLAN, control_node::DEFINITION] {
        definition.establish(client).await;
    }
    let (plans, problem) = (schema::PLAN.objects(client), Reporter::new("Plan autopilot"));
    let mut changes = pin!(watcher::watch_object(plans.clone(), NAME).default_backoff());
    let mut pilot = Pilot { client, settings, api_port, plans, seen: BTreeMap::new(), problem };
    let follow = async {
        loop {
            let is_busy = pilot.round().await.unwrap_or_else(|error| {
                if !api::is_conflict(&error) {
                    pilot.problem.report(Severity::Warning, api::reason(&error), "");
                }
                true
            });
            tokio::select! {
                Some(_) = changes.next() => {}
                () = sleep(ROUND_EVERY), if is_busy => {}
            }
        }
    };
    follow.await
}

impl Pilot<'_> {
    /// Returns true if there is more to do without a change of the Plan.
    async fn round(&mut self) -> kube::Result<bool> {
        let object = self.plans.get_opt(NAME).await?;
        let plan = object.as_ref().map(Plan::of);
        let (Some(object), Some(plan)) = (object, plan) else {
            self.problem.resolve();
            return self.close_other_signals(None).await;
        };
        let stored: Option<Status> = serde_json::from_value(object.data["status"].clone()).ok();
        let is_current = match object.annotations().get(ATTEMPT) {
            Some(attempt) => *attempt == plan.attempt,
            // A Plan that upstream k0s has ended stays so.
            None => stored.as_ref().is_some_and(|status| status.state.is_final()),
        };
        let stored = stored.filter(|_| is_current);
        let is_running = stored.as_ref().is_some_and(|status| !status.state.is_final());
        if self.close_other_signals(Some(&plan.attempt).filter(|_| is_running)).await? {
            return Ok(true);
        }
        let status = match stored.clone() {
            None => plan.begin(),
            Some(status) if is_running => self.advance(&plan, status).await?,
            Some(status) => status,
        };
        if Some(&status) != stored.as_ref() {
            let patch = json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status});
            self.plans.patch_status(NAME, &PatchParams::default(), &Patch::Merge(patch)).await?;
            if stored.is_none_or(|stored| stored.state != status.state) {
                tracing::info!("the Plan {} is in the state {:?}", plan.id, status.state);
            }
        }
        if object.annotations().get(ATTEMPT) != Some(&plan.attempt) {
            self.annotate(ATTEMPT, Some(&plan.attempt)).await?;
        }
        match status.failure() {
            Some(reason) => self.problem.report(
                Severity::Error,
                reason,
                "remove the cause, then change the Plan or its id; deleting it lets an UpdateConfig go on",
            ),
            None => self.problem.resolve(),
        }
        Ok(!status.state.is_final())
    }

    /// Sets or removes an annotation of the Plan. After a change, this round's status is in conflict, and the next round writes it.
    async fn annotate(&self, name: &str, value: Option<&str>) -> kube::Result<()> {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {name: value}}}));
        api::optional(self.plans.patch(NAME, &PatchParams::default(), &patch).await).map(drop)
    }

    /// Withdraws the signals of a Plan that has changed, ended or gone. Returns true while a machine is on trial for one.
    async fn close_other_signals(&mut self, attempt: Option<&String>) -> kube::Result<bool> {
        let mut is_any_on_trial = false;
        for role in [Role::Controller, Role::Worker] {
            for machine in role.objects(self.client).list(&ListParams::default().labels(OPEN)).await? {
                let signal = Signal::of(&machine.metadata).unwrap_or_default();
                if Some(&signal.attempt) == attempt {
                    continue;
                }
                let is_on_trial = matches!(signal.phase(), Some(Phase::ApplyingUpdate | Phase::Restart));
                if is_on_trial && self.waited(role, &machine) < plan::limit(&signal) {
                    is_any_on_trial = true;
                    continue;
                }
                let closed = match signal.phase() {
                    Some(Phase::UnCordoning) => signal.in_phase(Phase::Completed, ""),
                    Some(Phase::Completed | Phase::Failed | Phase::FailedDownload) => signal,
                    _ => signal.in_phase(Phase::Failed, "the Plan was changed or deleted"),
                };
                self.close(role, &machine, &closed).await?;
            }
        }
        Ok(is_any_on_trial)
    }

    async fn close(&mut self, role: Role, machine: &DynamicObject, last: &Signal) -> kube::Result<()> {
        if let Some(node) = node_of(role, machine) {
            drain::uncordon(self.client, &node).await?;
        }
        let objects = role.objects(self.client);
        // Uncordoning has changed a Node.
        let now = objects.get_metadata(&machine.name_any()).await?.metadata;
        self.seen.remove(&(role, machine.name_any()));
        last.write(&objects, &now, Some(false)).await?;
        self.annotate(&plan::hold(role, &machine.name_any()), None).await
    }

    fn waited(&mut self, role: Role, machine: &DynamicObject) -> Duration {
        let now = (Signal::of(&machine.metadata), Instant::now());
        let seen = self.seen.entry((role, machine.name_any())).or_insert_with(|| now.clone());
        if seen.0 != now.0 {
            *seen = now;
        }
        seen.1.elapsed()
    }

    /// Takes the next steps of the first command that is not completed.
    async fn advance(&mut self, plan: &Plan, mut status: Status) -> kube::Result<Status> {
        let Some(at) = status.commands.iter().position(|command| command.state != State::Completed) else {
            return Ok(status);
        };
        let (command, progress) = (&plan.commands[at], &mut status.commands[at]);
        if !progress.has_targets() {
            targets::discover(self.client, command, progress).await?;
        }
        let controllers: Vec<String> =
            progress.targets(Role::Controller).iter().map(|target| target.name.clone()).collect();
        let mut notes = Vec::new();
        for (role, n) in progress.due(command.concurrent) {
            let target = &mut progress.targets_mut(role)[n];
            let note = match role.objects(self.client).get_opt(&target.name).await? {
                None => Err("its object was deleted".to_owned()),
                Some(machine) => self.step((plan, at), (role, &machine), target, &controllers).await?,
            };
            let name = target.name.clone();
            match note {
                Ok(note) => notes.extend(note.map(|note| format!("{name}: {note}"))),
                Err(reason) => {
                    target.set(TargetState::SignalApplyFailed);
                    progress.fail(&name, &reason);
                }
            }
        }
        progress.settle(&notes);
        status.settle();
        Ok(status)
    }

    /// Returns what the machine does or waits for, or the reason why it has failed.
    async fn step(
        &mut self,
        (plan, at): (&Plan, usize),
        (role, machine): (Role, &DynamicObject),
        target: &mut Target,
        controllers: &[String],
    ) -> kube::Result<Result<Option<String>, String>> {
        let (objects, waited) = (role.objects(self.client), self.waited(role, machine));
        let Some(planned) = plan.signal(at, &targets::platform(machine)) else {
            return Ok(Err("the Plan has no file for its platform".to_owned()));
        };
        let hold = plan::hold(role, &target.name);
        if target.state == TargetState::SignalPending {
            self.annotate(&hold, Some(&plan.attempt)).await?;
            // The machine follows its signal only if the Plan's status has this, so the signal waits for the next round.
            target.set(TargetState::SignalSent);
            return Ok(Ok(None));
        }
        let Some(signal) = Signal::of(&machine.metadata).filter(|signal| signal.asks_the_same_as(&planned))
        else {
            if role == Role::Worker {
                rights::grant(self.client).await?;
            }
            Signal { created: signal::now(), ..planned }
                .write(&objects, &machine.metadata, Some(true))
                .await?;
            return Ok(Ok(None));
        };
        let (action, mut obstacle) = (plan::next(&signal, waited), None);
        if signal.phase() == Some(Phase::Cordoning) {
            if role == Role::Controller {
                obstacle = self.unhealthy_controller(controllers).await?;
            }
            if let (None, Some(node)) = (&obstacle, node_of(role, machine)) {
                obstacle = drain::step(self.client, &node).await?;
            }
        }
        Ok(match action {
            Action::Wait => Ok(signal.phase().map(|phase| format!("{phase:?}"))),
            Action::Clear if obstacle.is_some() => {
                Ok(obstacle.map(|obstacle| format!("waits, because {obstacle}")))
            }
            Action::Clear => {
                self.annotate(&hold, None).await?;
                let now = objects.get_metadata(&target.name).await?.metadata;
                signal.in_phase(Phase::ApplyingUpdate, "").write(&objects, &now, None).await?;
                Ok(None)
            }
            Action::Complete => {
                self.close(role, machine, &signal.in_phase(Phase::Completed, "")).await?;
                target.set(TargetState::SignalCompleted);
                Ok(None)
            }
            Action::Fail(reason) => {
                let reason = obstacle.map_or(reason.clone(), |obstacle| format!("{reason}: {obstacle}"));
                self.close(role, machine, &signal.in_phase(Phase::Failed, &reason)).await?;
                Err(reason)
            }
        })
    }

    /// The reason why no controller may restart now.
    async fn unhealthy_controller(&self, names: &[String]) -> kube::Result<Option<String>> {
        for name in names {
            let controller = Role::Controller.objects(self.client).get_opt(name).await?;
            let Some(address) = controller.as_ref().and_then(control_node::address_of) else { continue };
            let url = format!("https://{}", join_host_port(address, self.api_port));
            if !PACE.is_healthy(&mut api_client::readyz(&self.settings.paths, url)).await {
                return Ok(Some(format!("the API of the controller {name} is not ready")));
            }
        }
        let Some(members) = &self.settings.members else { return Ok(None) };
        Ok(match tokio::try_join!(members.progress(), members.known()) {
            Ok((progress, group)) => laggards(&progress, &group).into_iter().next(),
            Err(_) => Some("the datastore has no leader".to_owned()),
        })
    }
}

fn node_of(role: Role, machine: &DynamicObject) -> Option<String> {
    match role {
        Role::Controller => control_node::node_of(machine),
        Role::Worker => Some(machine.name_any()),
    }
}
