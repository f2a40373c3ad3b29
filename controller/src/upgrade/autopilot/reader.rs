//! Reads the Plan and its machines for `Pilot`, at a cost that does not grow with the cluster.
//!
//! Invariant: the Plan, the rollout and the machines whose turn it is are never older than the pilot's last step. These objects
//! are read from the API, but only after a step or a change, so a Plan that waits makes no request. All other machines come from
//! a cache.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::api::{ObjectMeta, PartialObjectMeta};
use kube::{Api, Client, ResourceExt};

use super::facts::{Change, Step};
use super::origin::Origin;
use super::targets::{self, Discovered};
use crate::cluster::context::{Context, SYSTEM};
use crate::kubernetes::reconcile::{Cache, Failure, Kept, Watches, all, api, named};
use crate::kubernetes::resources::control_node::ControlNode;
use crate::kubernetes::resources::plan::{self as resource, NAME};
use crate::kubernetes::resources::update_config::UpdateConfig;
use crate::operation::rollout::{self, Rollout};
use crate::upgrade::fleet::Id;
use crate::upgrade::plan::Plan;
use crate::upgrade::signal::{OPEN, Role, Signal};

pub struct Reader {
    client: Client,
    /// The resource versions of the Plan, the rollout and the UpdateConfigs.
    versions: [Cache<String>; 3],
    controllers: Cache<Marks>,
    workers: Cache<Marks>,
    ended_steps: AtomicU64,
    /// The number of ended steps that may have written the Plan or the rollout.
    writes_to_stored: AtomicU64,
    stored: Kept<(u64, Vec<BTreeMap<String, String>>), Stored>,
    due: Kept<(u64, Cached), Vec<(Id, Marks)>>,
    of_newcomers: Kept<(String, Cached), BTreeMap<usize, Discovered>>,
}

/// Some machines, as the caches have them.
type Cached = Vec<(Id, Option<Marks>)>;

#[derive(Clone)]
pub struct Stored {
    pub object: Option<resource::Plan>,
    pub rollout: Rollout,
    /// The UpdateConfig that has made the Plan.
    pub update_config: Option<UpdateConfig>,
}

/// The fields of a machine's object that a Plan needs.
#[derive(Clone, PartialEq, Eq)]
pub struct Marks {
    pub platform: String,
    pub signal: Option<Signal>,
    pub is_open: bool,
    /// A hash of the labels, which decide whether a selector matches the machine.
    labels: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Selection {
    All,
    WithOpenSignal,
}

impl Marks {
    fn of(machine: &ObjectMeta) -> Marks {
        let mut labels = DefaultHasher::new();
        machine.labels.hash(&mut labels);
        Marks {
            platform: targets::platform(machine),
            signal: Signal::of(machine),
            is_open: machine.labels.as_ref().is_some_and(|labels| labels.contains_key(OPEN)),
            labels: labels.finish(),
        }
    }
}

impl Reader {
    pub fn new(cx: &Context, watches: &mut Watches) -> Reader {
        let update_configs: Api<UpdateConfig> = cx.define(watches);
        let control_nodes: Api<ControlNode> = cx.define(watches);
        let plans = cx.all::<PartialObjectMeta<resource::Plan>>();
        let rollouts = cx.within::<PartialObjectMeta<ConfigMap>>(SYSTEM);
        Reader {
            client: cx.client.clone(),
            versions: [
                watches.cache(plans, named(NAME), |plan| plan.resource_version()),
                watches.cache(rollouts, named(rollout::NAME), |rollout| rollout.resource_version()),
                watches.cache(update_configs, all(), |config| config.resource_version()),
            ],
            controllers: watches.cache(control_nodes, all(), |object| Some(Marks::of(&object.metadata))),
            workers: watches
                .cache(cx.all(), all(), |node: PartialObjectMeta<Node>| Some(Marks::of(&node.metadata))),
            ended_steps: AtomicU64::new(0),
            writes_to_stored: AtomicU64::new(0),
            stored: Kept::default(),
            due: Kept::default(),
            of_newcomers: Kept::default(),
        }
    }

    /// Makes the next round read from the API, because the caches may lack the step's writes.
    pub fn note_step(&self, step: &Step) {
        self.ended_steps.fetch_add(1, Ordering::Relaxed);
        // Opening an upgrade request (signal) writes only to its machine.
        if !matches!(step, Step::Machine(Change::Open, ..)) {
            self.writes_to_stored.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub async fn stored(&self) -> Result<Stored, Failure> {
        let versions = self.versions.iter().map(Cache::read).collect::<Result<_, _>>()?;
        let read = async {
            let object = resource::Plan::api(&self.client).get_opt(NAME).await?;
            let rollout = Rollout::read(&self.client).await?;
            let mut update_config = None;
            if let Some(origin) = object.as_ref().and_then(Origin::of) {
                let name = api::path_segment(&origin.update_config);
                update_config = UpdateConfig::api(&self.client).get_opt(&name).await?;
            }
            Ok(Stored { object, rollout, update_config })
        };
        self.stored.get((self.writes_to_stored.load(Ordering::Relaxed), versions), read).await
    }

    /// Returns the machines that `selection` selects, and each machine in `due` that exists. The latter are read from the API.
    pub async fn machines(&self, selection: Selection, due: Vec<Id>) -> Result<BTreeMap<Id, Marks>, Failure> {
        let mut machines = BTreeMap::new();
        for role in [Role::Controller, Role::Worker] {
            self.cache(role).view(|all| {
                let selected = all.iter().filter(|(_, marks)| selection == Selection::All || marks.is_open);
                machines.extend(selected.map(|(name, marks)| ((role, name.clone()), marks.clone())));
            })?;
        }
        machines.retain(|id, _| !due.contains(id));
        let key = (self.ended_steps.load(Ordering::Relaxed), self.cached(&due)?);
        let read = async {
            let mut found = Vec::new();
            for id in due {
                let machine = targets::get(&self.client, id.0, &id.1).await?;
                found.extend(machine.map(|machine| (id, Marks::of(&machine))));
            }
            Ok::<_, Failure>(found)
        };
        machines.extend(self.due.get(key, read).await?);
        Ok(machines)
    }

    /// The targets of each command of a completed Plan. The targets are looked up again only when `newcomers` have changed.
    pub async fn discover_for(
        &self,
        plan: &Plan,
        newcomers: &[Id],
    ) -> Result<BTreeMap<usize, Discovered>, Failure> {
        let key = (plan.attempt.clone(), self.cached(newcomers)?);
        let read = async {
            let mut found = BTreeMap::new();
            for (at, command) in plan.commands.iter().enumerate() {
                found.insert(at, targets::discover(&self.client, command).await?);
            }
            Ok(found)
        };
        self.of_newcomers.get(key, read).await
    }

    fn cached(&self, machines: &[Id]) -> Result<Cached, Failure> {
        let cached = |id: &Id| self.cache(id.0).view(|all| (id.clone(), all.get(&id.1).cloned()));
        machines.iter().map(cached).collect()
    }

    fn cache(&self, role: Role) -> &Cache<Marks> {
        match role {
            Role::Controller => &self.controllers,
            Role::Worker => &self.workers,
        }
    }
}
