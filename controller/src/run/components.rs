//! Starts the components of the control plane, and restarts them when their configuration or their certificates change.
//!
//! Invariant: a component that fails to start with new settings runs with its previous settings again. `node` calls this once the
//! datastore accepts writes.

use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use worker::host::executables::{MissingExecutable, SearchPath};
use worker::status::problems::{Reporter, Severity};
use worker::supervise::{ComponentSpec, Group, StartError};

use super::channels::Channels;
use super::prepare::{Prepared, planned};
use super::{ControllerOptions, RunError};
use crate::cluster::task::Handle;
use crate::config::K0sConfig;
use crate::datastore::InUse;
use crate::moving::Route;
use crate::pki::member;
use crate::pki::succession::Key;
use crate::plan::{self, Facts, emulation};
use crate::rotation::certificates::Certificates;
use crate::rotation::own_keys::Order;

type Stages = Vec<Vec<ComponentSpec>>;

/// The fields of an assembled `Node` that are borrowed while the control plane runs.
pub(super) struct Resources<'a> {
    pub group: &'a mut Group,
    pub cluster: &'a mut Handle,
    pub options: &'a ControllerOptions,
    pub channels: &'a Channels,
}

/// The components, and everything that their arguments depend on.
pub(super) struct Components<'a> {
    node: Resources<'a>,
    certificates: Certificates,
    facts: Facts,
    search: SearchPath,
    /// The configuration for kube-apiserver. It is always this controller's own configuration, and never the cluster-wide one.
    of_api_server: K0sConfig,
    running: Choice,
    orders: mpsc::Receiver<Order>,
    in_use: watch::Receiver<InUse>,
    routes: watch::Receiver<Route>,
    to_emulate: watch::Receiver<Option<u32>>,
}

/// The settings that are chosen for the whole cluster. A component may refuse to start with them.
#[derive(Clone)]
struct Choice {
    config: Arc<K0sConfig>,
    /// The earlier minor release that the components emulate.
    emulated: Option<u32>,
}

/// An event after which the components and their arguments must be computed again.
enum Event {
    CertificatesRenewed,
    Order(Order),
    DatastoreMoved,
    /// kube-apiserver must use the datastore's socket instead of its external etcd.
    RouteChanging,
    Chosen(Choice),
    SecondController,
}

impl<'a> Components<'a> {
    pub async fn new(
        node: Resources<'a>,
        prepared: Prepared,
        orders: mpsc::Receiver<Order>,
    ) -> Components<'a> {
        let Prepared { certificates, mut facts, search, of_api_server, .. } = prepared;
        let Resources { options, channels, .. } = node;
        facts.has_peers &= !channels.elections.are_spared();
        let mut to_emulate = channels.emulated.subscribe();
        let emulated = *to_emulate.borrow_and_update();
        let mut components = Components {
            node,
            certificates,
            facts,
            search,
            of_api_server,
            running: Choice { config: Arc::new(options.config.clone()), emulated },
            orders,
            in_use: channels.in_use.subscribe(),
            routes: channels.route.subscribe(),
            to_emulate,
        };
        // While it started, the datastore may have finished a move to another storage.
        components.follow_datastore().await;
        components
    }

    /// Starts kube-apiserver, and then its clients with the cluster's configuration.
    pub async fn start(&mut self) -> Result<(), RunError> {
        let stages = self.stages(&self.running)?;
        start_api_server(self.node.group, &stages, self.node.options).await?;
        self.node.cluster.use_new_credentials();
        // Wait for the cluster's configuration. It may differ from this controller's file, and no component should start twice.
        let first = self.node.cluster.first().await;
        if let Some(konnectivity) = &mut self.facts.konnectivity {
            konnectivity.servers = first.controllers;
        }
        let wanted = Choice { config: first.config, emulated: self.running.emulated };
        let own = match wanted.config != self.running.config {
            true => Some(self.stages(&self.running)?),
            false => None,
        };
        let stages = self.stages(&wanted)?;
        if change(self.node.group, self.node.cluster, stages, own).await? {
            self.running = wanted;
        }
        tracing::info!("all components are ready");
        Ok(())
    }

    /// Runs forever, and applies each change of the configuration, the certificates or the datastore to the components.
    pub async fn run(mut self) -> Result<Infallible, RunError> {
        let channels = self.node.channels;
        let stuck = Reporter::new("emulated release");
        loop {
            channels.ports.send_replace(plan::of_control_plane(&self.running.config, &self.facts).ports);
            let mut wanted = self.running.clone();
            match self.next_event().await {
                Event::CertificatesRenewed => {
                    self.facts.renewals += 1;
                    self.node.cluster.use_new_credentials();
                }
                Event::Order(Order::Change(change, answer)) => {
                    // A change of only the datastore's CA needs no restart, because the datastore reloads its files by itself.
                    let needs_restart = !change.record.keys.keys().eq([&Key::Datastore]);
                    let mut outcome = self.certificates.change(*change).await;
                    if outcome.is_ok() && needs_restart {
                        let stages = self.stages(&self.running)?;
                        outcome = restart(self.node.group, stages).await.map_err(|error| error.to_string());
                        self.node.cluster.use_new_credentials();
                    }
                    answer.send(outcome).ok();
                }
                Event::Order(Order::Halt(reason)) => {
                    drop(self.orders);
                    return halt(self.node.group, reason).await;
                }
                Event::DatastoreMoved => {
                    self.follow_datastore().await;
                    // This also restarts the reconcilers (parts) in `cluster`, so that they use the new storage.
                    self.node.cluster.use_new_credentials();
                }
                Event::RouteChanging => self.change_route().await?,
                Event::Chosen(choice) => wanted = choice,
                Event::SecondController => {
                    tracing::info!(
                        "a second controller is joining, so the components use leader election from now on"
                    );
                    self.facts.has_peers = true;
                }
            }
            self.apply(wanted, &stuck).await?;
            if self.facts.has_peers {
                channels.elections.confirm();
            }
        }
    }

    async fn next_event(&mut self) -> Event {
        let Choice { config, emulated } = self.running.clone();
        let routes = &mut self.routes;
        let is_changing = async { routes.wait_for(|route| *route == Route::Changing).await.is_ok() };
        tokio::select! {
            () = self.certificates.renewed() => Event::CertificatesRenewed,
            Some(order) = self.orders.recv() => Event::Order(order),
            Ok(()) = self.in_use.changed() => Event::DatastoreMoved,
            true = is_changing => Event::RouteChanging,
            desired = self.node.cluster.changed() => Event::Chosen(Choice { config: desired.config, emulated }),
            Ok(()) = self.to_emulate.changed() => Event::Chosen(Choice { config, emulated: *self.to_emulate.borrow() }),
            () = self.node.channels.elections.requested() => Event::SecondController,
        }
    }

    /// Issues this controller's certificate as a datastore member, but only while the datastore in use has members.
    async fn follow_datastore(&mut self) {
        let has_members = {
            let in_use = self.in_use.borrow_and_update();
            in_use.is_raft() || in_use.is_upstream
        };
        let peer = has_members.then(|| member::request(&self.node.options.config.spec.storage.etcd));
        self.certificates.set_member(peer).await;
    }

    async fn change_route(&mut self) -> Result<(), MissingExecutable> {
        let stages = self.stages(&self.running)?;
        let applied = self.node.group.apply(stages).await.inspect_err(|error| tracing::error!("{error}"));
        self.node.channels.route.send_replace(if applied.is_ok() { Route::Socket } else { Route::Direct });
        Ok(())
    }

    /// Restarts the components whose arguments or certificates have changed.
    async fn apply(&mut self, wanted: Choice, stuck: &Reporter) -> Result<(), MissingExecutable> {
        let last = self.stages(&self.running)?;
        let stages = self.stages(&wanted)?;
        match change(self.node.group, self.node.cluster, stages, Some(last)).await {
            Ok(true) => self.running = wanted,
            Ok(false) if wanted.emulated != self.running.emulated => stuck.report(
                Severity::Error,
                "a component fails to start unless it emulates the previous minor version of Kubernetes",
                "`k0s logs k0s` names the setting that causes the failure: correct that setting before k0s restarts",
            ),
            Ok(false) => {}
            Err(error) => tracing::error!("cannot restart a component with its previous settings: {error}"),
        }
        Ok(())
    }

    fn stages(&self, choice: &Choice) -> Result<Stages, MissingExecutable> {
        let of = |config: &K0sConfig| {
            planned(&emulation::configured(config, choice.emulated), &self.facts, &self.search)
        };
        let mut stages = of(&choice.config)?.stages;
        // A mistake in the cluster-wide configuration must not stop kube-apiserver, because the API is needed to correct the mistake.
        let is_direct = *self.node.channels.route.borrow() == Route::Direct;
        let mut own = if is_direct { of(&self.of_api_server)? } else { of(&on_socket(&self.of_api_server))? };
        stages[0] = own.stages.swap_remove(0);
        Ok(stages)
    }
}

/// The configuration of a kube-apiserver that reaches its external etcd through the datastore's socket.
fn on_socket(config: &K0sConfig) -> K0sConfig {
    let mut config = config.clone();
    if let Some(external) = config.spec.storage.etcd.external_cluster.take() {
        config.spec.api.extra_args.entry("etcd-prefix".to_owned()).or_insert(external.etcd_prefix);
    }
    config
}

/// Restarts all components. kube-apiserver reads the service-account keys and the kubelets' CA only when it starts.
async fn restart(group: &mut Group, stages: Stages) -> Result<(), StartError> {
    tracing::info!("restarting the components, because their keys have changed");
    group.apply(Vec::new()).await?;
    group.apply(stages).await
}

async fn halt(group: &mut Group, reason: String) -> Result<Infallible, RunError> {
    let problem = Reporter::new("control plane");
    problem.report(Severity::NotReady, format!("is stopped, because {reason}"), "");
    group.apply(Vec::new()).await?;
    std::future::pending().await
}

async fn start_api_server(
    group: &mut Group,
    stages: &[Vec<ComponentSpec>],
    options: &ControllerOptions,
) -> Result<(), StartError> {
    group.apply(stages[..1].to_vec()).await?;
    let seconds = options.started.elapsed().as_secs_f64();
    tracing::info!("the Kubernetes API is ready after {seconds:.1} s; type: {}", options.next_command);
    Ok(())
}

/// Runs the components as `wanted`, and returns true if that works. If a component does not start, reports that and falls back to
/// the settings in `last`. Without `last`, returns the error.
async fn change(
    group: &mut Group,
    cluster: &Handle,
    wanted: Stages,
    last: Option<Stages>,
) -> Result<bool, StartError> {
    let Err(refused) = group.apply(wanted).await else { return Ok(true) };
    let Some(last) = last else { return Err(refused) };
    tracing::error!(
        "a component failed to start with the new settings; keeping the previous settings: {refused}"
    );
    cluster.refuse(refused.to_string());
    group.apply(last).await?;
    Ok(false)
}
