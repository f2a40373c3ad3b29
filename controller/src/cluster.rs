//! Objects that k0s keeps up to date in the Kubernetes API while it runs.
//!
//! ```text
//! every controller           controllers, configuration ──► Desired ──► ranges; run: arguments of components
//!                            control_node, members, recorded_release
//! the leader                 stacks (addons, manifests of the user), helm, autopilot, approvals, nodes, endpoints, cloud_provider,
//!                            metrics_service, node_names, image_names
//! one controller a release   worker_config
//! one with `spec.backup`     `backup::Scheduled`
//! ```
//! Invariant: every part can be interrupted at any point and started again, on this controller or another one; what it finds in the
//! API is all it needs. `run` starts this as one task and tells it when the API server is ready. Errors are logged and tried again:
//! nothing here ends the node.

mod addons;
mod applier;
mod approvals;
mod autopilot;
mod bootstrap_rbac;
mod cloud_provider;
mod configuration;
mod control_node;
mod controllers;
mod definitions;
mod endpoints;
mod helm;
mod image_names;
mod manifests;
mod members;
mod metrics_service;
mod node_names;
mod nodes;
mod objects;
mod patches;
mod ranges;
mod recorded_release;
mod rotation;
mod stacks;
mod worker_config;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, join, join_all, join5};
use kube::Client;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use worker::host::paths::Paths;

use crate::api_client;
use crate::config::{ClusterConfig, Datastore};
use crate::datastore::members::Members;
use crate::election::Elections;
use crate::monitoring::Activity;
use crate::plan::{self, Disableable};
use crate::reconcile::{api, leadership};
use crate::release::Kubernetes;
use controllers::Machine;
pub(crate) use controllers::Roster;
use leadership::Leadership;
pub(crate) use rotation::Rotation;

/// Upstream's name of the lease whose holder leads; its first user was the endpoint reconciler.
const LEADER_LEASE: &str = "k0s-endpoint-reconciler";
/// Only controllers whose file has `spec.backup` try to take it.
const BACKUP_LEASE: &str = "k0s-backup";
const CONNECT_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// Time that the start of the components waits for the number of controllers.
const COUNT_WITHIN: Duration = Duration::from_secs(3);
const RELEASE_WITHIN: Duration = Duration::from_secs(2);

/// Facts about this controller.
#[derive(Debug, Clone)]
pub struct Settings {
    pub paths: Paths,
    pub disabled: BTreeSet<Disableable>,
    /// True if other controllers may share the datastore, so that one of them must lead.
    pub has_peers: bool,
    pub elections: Elections,
    /// True if the API server reaches nodes through konnectivity.
    pub has_konnectivity: bool,
    /// `--enable-dynamic-config`.
    pub has_dynamic_config: bool,
    /// Time after which the cloud provider checks all nodes again; `None` runs no cloud provider.
    pub cloud_provider_period: Option<Duration>,
    /// `None` serves no metrics.
    pub metrics_port: Option<u16>,
    /// Names this controller among the others.
    pub host_name: String,
    /// Name of this machine as a node, whether it runs pods or not.
    pub node_name: String,
    pub runs_pods: bool,
    pub backup: Option<crate::backup::Scheduled>,
    /// `None` unless the datastore is a raft group.
    pub members: Option<Members>,
    /// Names of the arguments in `--kube-controller-manager-extra-args`.
    pub controller_manager_arguments: Vec<String>,
}

/// Further facts about this controller. [`Settings`] and `run::Options` are public, so they cannot gain fields.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Setup {
    /// `--strict-node-names`.
    pub has_strict_node_names: bool,
    /// No second controller can exist: the datastore is SQLite, or `--sole-controller` is given.
    pub is_sole: bool,
    /// The release that kube-apiserver has named. Without it, k0s assumes the one that it was built for.
    pub kubernetes: Option<Kubernetes>,
}

/// State of the cluster that the components of every controller depend on.
#[derive(Debug, Clone)]
pub struct Desired {
    pub config: Arc<ClusterConfig>,
    /// Controllers that run.
    pub controllers: u32,
    /// `None` until the controllers were counted.
    census: Option<Census>,
    object: ObjectState,
}

/// Result of counting the controllers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Census {
    running: u32,
    /// True if controllers have run side by side at some time.
    has_had_several: bool,
}

/// State of the ClusterConfig object, as far as this controller knows it. Without dynamic configuration there is none, and the file counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ObjectState {
    Unread,
    /// It was not valid when it was read for the first time, so the components run with this controller's file.
    Unusable,
    /// It was valid once, or does not exist yet and will be made from the file.
    Used,
}

impl Desired {
    /// Configuration of the objects that k0s keeps in the API. `None` leaves them as they are: this controller's file may differ from the
    /// configuration that they were made with, and without the number of controllers every start would change them for a moment.
    ///
    /// With several controllers and no external load balancer, node-local load balancing is on: kube-proxy and konnectivity's agents take one
    /// address only, and must reach every controller.
    fn of_objects(&self) -> Option<ClusterConfig> {
        let is_known = self.object == ObjectState::Used && self.census.is_some();
        let mut config = is_known.then(|| ClusterConfig::clone(&self.config))?;
        let spec = &mut config.spec;
        let has_virtual_address = spec.network.keepalived().is_some();
        spec.network.node_local_load_balancing.enabled |=
            self.has_had_several() && (spec.api.external_address.is_none() || has_virtual_address);
        Some(config)
    }

    fn has_had_several(&self) -> bool {
        self.census.is_some_and(|census| census.running > 1 || census.has_had_several)
    }

    /// Returns true if the census differs from the last.
    fn take(&mut self, census: Census) -> bool {
        self.controllers = census.running;
        self.census.replace(census) != Some(census)
    }
}

/// Connects the node with the task.
#[derive(Debug)]
pub struct Handle {
    credentials: watch::Sender<u32>,
    desired: watch::Receiver<Desired>,
    refusal: watch::Sender<String>,
    stop: Option<oneshot::Sender<()>>,
}

impl Handle {
    /// Call it when the API server is ready, and after each renewal of the administrator's certificate.
    pub fn use_new_credentials(&self) {
        self.credentials.send_modify(|generation| *generation += 1);
    }

    /// Waits until it is known with which configuration the components start. Cancel safe.
    pub async fn first(&mut self) -> Desired {
        if self.desired.wait_for(|desired| desired.object != ObjectState::Unread).await.is_err() {
            return pending().await;
        }
        drop(timeout(COUNT_WITHIN, self.desired.wait_for(|desired| desired.census.is_some())).await);
        self.desired.borrow_and_update().clone()
    }

    /// Waits until the components need another plan. Cancel safe.
    pub async fn changed(&mut self) -> Desired {
        if self.desired.changed().await.is_err() {
            return pending().await;
        }
        self.desired.borrow_and_update().clone()
    }

    /// Reports on the ClusterConfig object that a component does not start with the desired configuration.
    pub fn refuse(&self, reason: String) {
        self.refusal.send_replace(reason);
    }

    /// Makes the task give up its leases and end.
    pub fn stop(&mut self) {
        drop(self.stop.take());
    }
}

/// The task does nothing until [`Handle::use_new_credentials`] is called.
pub fn new(config: Arc<ClusterConfig>, settings: Settings) -> (Handle, impl Future<Output = ()> + Send) {
    with_setup(config, settings, Setup::default(), Activity::default())
}

pub(crate) fn with_setup(
    config: Arc<ClusterConfig>,
    settings: Settings,
    setup: Setup,
    activity: Activity,
) -> (Handle, impl Future<Output = ()> + Send) {
    let (credentials, mut renewed) = watch::channel(0);
    let object = if settings.has_dynamic_config { ObjectState::Unread } else { ObjectState::Used };
    let census = (!settings.has_peers).then_some(Census { running: 1, has_had_several: false });
    let (publisher, desired) =
        watch::channel(Desired { config: config.clone(), controllers: 1, census, object });
    let (stop, mut stopped) = oneshot::channel();
    let (refusal, refused) = watch::channel(String::new());
    let reconciler = Reconciler { settings, setup, activity, own: config, desired: publisher, refused };
    let task = async move {
        let mut client = None;
        tokio::select! {
            never = reconciler.run(&mut renewed, &mut client) => match never {},
            _ = &mut stopped => {}
        }
        if let Some(client) = client {
            timeout(RELEASE_WITHIN, reconciler.release(&client)).await.unwrap_or_default();
        }
    };
    (Handle { credentials, desired, refusal, stop: Some(stop) }, task)
}

async fn renewal(renewed: &mut watch::Receiver<u32>) {
    if renewed.changed().await.is_err() {
        // The node is gone, and this task is about to be.
        pending().await
    }
}

struct Reconciler {
    settings: Settings,
    setup: Setup,
    activity: Activity,
    /// This controller's configuration as its file has it.
    own: Arc<ClusterConfig>,
    desired: watch::Sender<Desired>,
    /// The last reason why a component did not start with the desired configuration.
    refused: watch::Receiver<String>,
}

impl Settings {
    pub(crate) fn disables(&self, component: &str) -> bool {
        self.disabled.iter().any(|disabled| disabled.name() == component)
    }

    /// Names this controller in leases. The address tells controllers apart that have the same host name.
    fn identity(&self, address: std::net::IpAddr) -> String {
        format!("{}-{address}", self.host_name)
    }

    /// Name of this controller's ControlNode.
    pub(crate) fn control_node(&self) -> String {
        let given = std::env::var("AUTOPILOT_HOSTNAME").ok().filter(|name| !name.is_empty());
        given.unwrap_or_else(|| self.node_name.clone())
    }
}

impl Reconciler {
    /// Begins anew with each renewal, because a client keeps the certificate that it was made with.
    async fn run(&self, renewed: &mut watch::Receiver<u32>, current: &mut Option<Client>) -> Infallible {
        renewal(renewed).await;
        loop {
            let client = self.connect().await;
            *current = Some(client.clone());
            tokio::select! {
                never = self.reconcile(&client) => match never {},
                () = renewal(renewed) => {}
            }
        }
    }

    async fn connect(&self) -> Client {
        loop {
            match api_client::admin(&self.settings.paths, &self.own.spec.api) {
                Ok(client) => return client,
                Err(error) => tracing::error!("cannot use the administrator's certificate: {error}"),
            }
            sleep(CONNECT_AGAIN_AFTER).await;
        }
    }

    async fn reconcile(&self, client: &Client) -> Infallible {
        let ranges = ranges::run(client, &self.settings, self.desired.subscribe());
        let settings = &self.settings;
        let control_node = control_node::run(client, settings, self.own.spec.api.address);
        let control_node = optional((!settings.disables("autopilot")).then_some(control_node));
        let members = settings.members.as_ref().filter(|_| settings.has_peers);
        let members = optional(members.map(|members| members::run(client, members)));
        let backup = optional(settings.backup.as_ref().map(|backup| async {
            match settings.has_peers {
                true => {
                    self.leadership(client, BACKUP_LEASE)
                        .work(|| backup.run_with(&self.activity.backup))
                        .await
                }
                false => backup.run_with(&self.activity.backup).await,
            }
        }));
        let release = optional(self.setup.kubernetes.map(|Kubernetes { minor, .. }| {
            let has_external_etcd =
                matches!(self.own.spec.datastore(&settings.paths.data_dir), Ok(Datastore::ExternalEtcd(_)));
            let minor = crate::skew::emulated_minor(&self.own.spec.api).unwrap_or(minor);
            let lease = controllers::lease(&self.identity());
            recorded_release::RecordedRelease { client, settings, lease, minor, has_external_etcd }.run()
        }));
        let configuration = async {
            join5(configuration::run(client, self), ranges, control_node, members, join(backup, release))
                .await
                .0
        };
        if !self.settings.has_peers {
            return join(configuration, join(self.lead(client), self.configure_workers(client))).await.0;
        }
        let leader = self.leadership(client, LEADER_LEASE);
        let lead = leader.work(|| self.lead(client));
        let configure_workers = self.configure_workers(client);
        let (identity, machine) = (self.identity(), self.machine());
        let charts = helm::summary(&self.own.spec.extensions.helm);
        let count =
            controllers::run(client, &identity, (&machine, &charts), &self.desired, &self.settings.elections);
        join(join(configuration, count), join(lead, configure_workers)).await.0.0
    }

    fn identity(&self) -> String {
        self.settings.identity(self.own.spec.api.address)
    }

    fn machine(&self) -> Machine {
        Machine { node: self.settings.node_name.clone(), address: Some(self.own.spec.api.address) }
    }

    fn leadership(&self, client: &Client, lease: &str) -> Leadership {
        Leadership::new(client, lease, &self.identity(), self.settings.elections.clone())
    }

    async fn release(&self, client: &Client) {
        if self.settings.has_peers {
            let identity = self.identity();
            let controller = controllers::release(client, &identity);
            let of_workers =
                worker_config::minors(self.setup.kubernetes).into_iter().map(worker_config::lease);
            let leases = of_workers.chain([LEADER_LEASE, BACKUP_LEASE].map(str::to_owned));
            let released = leases.map(|lease| async move { self.leadership(client, &lease).release().await });
            join(controller, join_all(released)).await;
        }
    }

    async fn configure_workers(&self, client: &Client) -> Infallible {
        let of_minor = |minor| async move {
            let work = || worker_config::run(client, self.desired.subscribe(), &self.settings, minor);
            match self.settings.has_peers {
                true => self.leadership(client, &worker_config::lease(minor)).work(work).await,
                false => work().await,
            }
        };
        join_all(worker_config::minors(self.setup.kubernetes).into_iter().map(of_minor)).await[0]
    }

    /// The work of the leader.
    async fn lead(&self, client: &Client) -> Infallible {
        let settings = &self.settings;
        let own = &self.own;
        let (node_count, nodes) = watch::channel(None);
        let (lease, known_nodes) = (controllers::lease(&self.identity()), nodes.clone());
        let unless_disabled = |component| !settings.disables(component);
        let charts = unless_disabled("helm")
            .then(|| helm::run(client, settings, &lease, self.desired.subscribe(), known_nodes));
        let autopilot =
            unless_disabled("autopilot").then(|| autopilot::run(client, settings, own.spec.api.port.get()));
        let (holdings, choices) = (watch::Sender::new(None), watch::Sender::new(None));
        let kubernetes = self.setup.kubernetes.unwrap_or_default();
        let images =
            image_names::ImageNames { client, kubernetes, runs_pods: settings.runs_pods, choices: &choices };
        let images = Box::pin(images.run(self.desired.subscribe(), holdings.subscribe()));
        let stacks =
            stacks::run(client, settings, self.desired.subscribe(), nodes, (kubernetes, choices.subscribe()));
        let nodes = nodes::run(client, &node_count, &holdings, unless_disabled("node-role"));
        let reserved = approvals::Reserved::new(&own.spec, self.machine());
        let approvals = unless_disabled("csr-approver").then(|| approvals::run(client, &reserved));
        let is_strict = self.setup.has_strict_node_names;
        let node_names = unless_disabled("system-rbac")
            .then(|| node_names::NodeNames { client, own: &settings.node_name, is_strict }.run());
        let external = plan::external_endpoint(own, &settings.disabled);
        let sole = plan::sole::endpoint(own, &settings.disabled).filter(|_| self.setup.is_sole);
        let endpoints =
            external.or(sole.as_ref()).map(|external| endpoints::run(client, external, &own.spec));
        let configuration = settings.has_dynamic_config.then(|| configuration::create(client, own));
        let cloud_provider = settings.cloud_provider_period.map(|period| cloud_provider::run(client, period));
        let metrics = settings.metrics_port.map(|port| metrics_service::run(client, self.machine(), port));
        tokio::select! {
            never = stacks => never,
            never = nodes => never,
            never = images => never,
            never = optional(charts) => never,
            never = optional(autopilot) => never,
            never = optional(approvals) => never,
            never = optional(node_names) => never,
            never = optional(endpoints) => never,
            never = optional(configuration) => never,
            never = optional(cloud_provider) => never,
            never = optional(metrics) => never,
        }
    }
}

/// Runs a part that this controller may not have. It is on the heap, because all parts together would be too large for a stack.
fn optional(part: Option<impl Future<Output = Infallible>>) -> impl Future<Output = Infallible> {
    part.map_or_else(|| Either::Left(pending()), |part| Either::Right(Box::pin(part)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_balance_between_several_controllers_that_have_no_external_address() {
        let balances = |config: &ClusterConfig, running, has_had_several| {
            let (config, object) = (Arc::new(config.clone()), ObjectState::Used);
            let mut desired = Desired { config, controllers: 1, census: None, object };
            assert!(desired.of_objects().is_none());
            desired.take(Census { running, has_had_several });
            desired.of_objects().unwrap().spec.network.node_local_load_balancing.enabled
        };
        let [usual, mut external, mut enabled] = std::array::from_fn(|_| ClusterConfig::default());
        external.spec.api.external_address = Some("lb.example.com".parse().unwrap());
        enabled.spec.network.node_local_load_balancing.enabled = true;
        assert!(!balances(&usual, 1, false) && balances(&usual, 2, false) && balances(&usual, 1, true));
        assert!(!balances(&external, 3, true));
        assert!(balances(&enabled, 1, false));
    }
}
