//! The leader's side of Autopilot: carries out the Plan `autopilot`, one machine after the other.
//!
//! ```text
//! UpdateConfig ─► channel ─► Plan ─► targets ─► signals to the machines (`upgrade::agent` follows them) ─► drain ─► uncordon
//! ```
//! Invariant: all state is in the Plan and in the signals, so another leader goes on where this one has stopped. Before a Plan gets its
//! last state, no node is left cordoned by it. `next` decides; this file observes and acts.

mod channel;
mod drain;
mod next;
mod rights;
mod targets;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube::api::{ListParams, ObjectMeta};
use kube::{Api, ResourceExt};
use serde_json::json;
use tokio::time::Instant;
use worker::role::controller_health::Pace;

pub use self::channel::Channels;
use self::next::{Change, Facts, Id, Machine, Record, Step};
use super::context::Context;
use crate::api_client;
use crate::config::join_host_port;
use crate::datastore::condition::laggards;
use crate::reconcile::{Decision, Failure, Memory, Part, Subject, Watches, api, named};
use crate::resources::control_node::ControlNode;
use crate::resources::plan as resource;
use crate::upgrade::fleet;
use crate::upgrade::plan::{self, ATTEMPT, NAME, Plan};
use crate::upgrade::signal::{self, OPEN, Role, Signal};

const PACE: Pace = Pace { ask_every: Duration::from_secs(1), healthy_within: Duration::from_secs(5) };

pub struct Pilot {
    cx: Context,
    plans: Api<resource::Plan>,
    control_nodes: Api<ControlNode>,
    seen: Memory<BTreeMap<Id, Seen>>,
}

/// A machine, as long as its signal stays the same.
struct Seen {
    signal: Option<Signal>,
    since: Instant,
    obstacle: Option<String>,
    /// The pods that its drain has begun with.
    pods: Option<BTreeSet<String>>,
}

impl Part for Pilot {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::warning(next::SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let (client, object) = (&self.cx.client, self.plans.get_opt(NAME).await?);
        let (mut machines, mut discovered) = (BTreeMap::new(), None);
        for role in [Role::Controller, Role::Worker] {
            for machine in targets::list(client, role, ListParams::default().labels(OPEN)).await? {
                machines.insert((role, machine.name.clone().unwrap_or_default()), machine);
            }
        }
        if let Some(object) = &object
            && let plan = Plan::of(object)
            && let Some(status) = next::stored(object, &plan)
            && let Some(at) = next::current(&plan, &status)
        {
            let (command, progress) = (&plan.commands[at], &status.commands[at]);
            if !progress.has_targets() {
                discovered = Some(targets::discover(client, command).await?);
            }
            for (role, n) in progress.due(command.concurrent()) {
                let id = (role, progress.targets(role)[n].name.clone());
                if !machines.contains_key(&id) {
                    machines.extend(targets::get(client, role, &id.1).await?.map(|machine| (id, machine)));
                }
            }
        }
        Ok(Facts { object, discovered, machines: self.remember(machines), now: signal::now() })
    }

    fn decide(facts: Facts, decision: &mut Decision<Step>) {
        next::decide(&facts, decision);
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        match step {
            Step::Record(record) => Ok(self.record(record).await?),
            Step::Machine(change, id, signals) => Ok(self.change(change, id, signals).await?),
        }
    }
}

impl Pilot {
    pub fn new(cx: Context, watches: &mut Watches) -> Pilot {
        let (plans, control_nodes) = (cx.define(watches), cx.define(watches));
        watches.changes(plans.clone(), named(NAME));
        Pilot { cx, plans, control_nodes, seen: Memory::default() }
    }

    fn remember(&self, machines: BTreeMap<Id, ObjectMeta>) -> BTreeMap<Id, Machine> {
        let mut all = self.seen.get();
        all.retain(|id, seen| machines.get(id).is_some_and(|machine| Signal::of(machine) == seen.signal));
        let known = |(id, machine): (Id, ObjectMeta)| {
            let seen = all.entry(id.clone()).or_insert_with(|| Seen {
                signal: Signal::of(&machine),
                since: Instant::now(),
                obstacle: None,
                pods: None,
            });
            let (platform, is_open) =
                (targets::platform(&machine), machine.labels.is_some_and(|labels| labels.contains_key(OPEN)));
            (
                id,
                Machine {
                    platform,
                    is_open,
                    signal: seen.signal.clone(),
                    waited: seen.since.elapsed(),
                    obstacle: seen.obstacle.clone(),
                },
            )
        };
        machines.into_iter().map(known).collect()
    }

    /// Holds come before the status that lets their machines begin, and the attempt after the status that is about it.
    async fn record(&self, Record { object, status, holds }: &Record) -> kube::Result<()> {
        let (plan, mut version) = (Plan::of(object), object.resource_version());
        if !holds.is_empty() {
            let holds: BTreeMap<_, _> = holds.iter().map(|hold| (hold, &plan.attempt)).collect();
            let patch = json!({"metadata": {"resourceVersion": version, "annotations": holds}});
            version = api::merge(&self.plans, NAME, patch).await?.resource_version();
        }
        if object.status.as_ref() != Some(status) {
            api::merge_status(
                &self.plans,
                NAME,
                json!({"metadata": {"resourceVersion": version}, "status": status}),
            )
            .await?;
            if next::stored(object, &plan).is_none_or(|stored| stored.state != status.state) {
                tracing::info!("the Plan {} is in the state {:?}", plan.id, status.state);
            }
        }
        if object.annotations().get(ATTEMPT) != Some(&plan.attempt) {
            self.annotate(ATTEMPT, Some(&plan.attempt)).await?;
        }
        Ok(())
    }

    async fn annotate(&self, name: &str, value: Option<&str>) -> kube::Result<()> {
        api::optional(
            api::merge(&self.plans, NAME, json!({"metadata": {"annotations": {name: value}}})).await,
        )
        .map(drop)
    }

    /// Writes no signal if the machine has changed its own meanwhile.
    async fn change(
        &self,
        change: &Change,
        id: &Id,
        (old, new): &(Option<Signal>, Signal),
    ) -> kube::Result<()> {
        let (client, (role, name)) = (&self.cx.client, id);
        let node = match role {
            Role::Controller => fleet::node_of(&self.control_nodes.get(name).await?.metadata),
            Role::Worker => Some(name.clone()),
        };
        let is_open = match change {
            Change::Open => {
                if *role == Role::Worker {
                    rights::grant(client).await?;
                }
                Some(true)
            }
            Change::Clear(controllers) => {
                if let Some(obstacle) = self.obstacle(id, controllers, node).await? {
                    self.seen.get().entry(id.clone()).and_modify(|seen| seen.obstacle = Some(obstacle));
                    return Ok(());
                }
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
        new.write(&role.objects(client), &machine, is_open).await?;
        if matches!(change, Change::Close) {
            self.annotate(&plan::hold(*role, name), None).await?;
        }
        Ok(())
    }

    /// Drains the node when these controllers are healthy. Returns what is still to be waited for.
    async fn obstacle(
        &self,
        id: &Id,
        controllers: &[String],
        node: Option<String>,
    ) -> kube::Result<Option<String>> {
        let unhealthy =
            if controllers.is_empty() { None } else { self.unhealthy_controller(controllers).await? };
        match (unhealthy, node) {
            (None, Some(node)) => {
                let mut pods = self.seen.get().get(id).and_then(|seen| seen.pods.clone());
                let obstacle = drain::step(&self.cx.client, &node, &mut pods).await;
                self.seen.get().entry(id.clone()).and_modify(|seen| seen.pods = pods);
                obstacle
            }
            (unhealthy, _) => Ok(unhealthy),
        }
    }

    /// The reason why no controller may restart now.
    async fn unhealthy_controller(&self, names: &[String]) -> kube::Result<Option<String>> {
        for name in names {
            let controller = self.control_nodes.get_opt(name).await?;
            let Some(address) = controller.and_then(|controller| controller.status.address()) else {
                continue;
            };
            let url = format!("https://{}", join_host_port(address, self.cx.own.spec.api.port.get()));
            if !PACE.is_healthy(&mut api_client::readyz(&self.cx.settings.paths, url)).await {
                return Ok(Some(format!("the API of the controller {name} is not ready")));
            }
        }
        let Some(members) = &self.cx.settings.members else { return Ok(None) };
        Ok(match tokio::try_join!(members.progress(), members.known()) {
            Ok((progress, group)) => laggards(&progress, &group).into_iter().next(),
            Err(_) => Some("the datastore has no leader".to_owned()),
        })
    }
}
