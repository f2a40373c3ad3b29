//! Starts the components of the control plane, and restarts them when their configuration or their certificates change.
//!
//! Invariant: a component that fails to start with new settings runs with its previous ones again. Called by `node` once the datastore
//! accepts writes.

use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use worker::host::executables::MissingExecutable;
use worker::host::ports::PortClaim;
use worker::status::problems::{Reporter, Severity};
use worker::supervise::{ComponentSpec, Group, StartError};

use super::prepare::{Prepared, planned};
use super::{ControllerOptions, RunError};
use crate::cluster;
use crate::config::K0sConfig;
use crate::datastore::InUse;
use crate::kubernetes::election::Elections;
use crate::moving::Route;
use crate::pki::member;
use crate::pki::succession::Key;
use crate::plan::{self, Facts, emulation};
use crate::rotation::own_keys::Order;

/// Starts kube-apiserver, then its clients with the cluster's configuration, calls `ready`, and applies every change from then on.
pub(super) async fn run(
    group: &mut Group,
    cluster: &mut cluster::task::Handle,
    options: &ControllerOptions,
    (prepared, mut orders, mut to_emulate): (Prepared, mpsc::Receiver<Order>, watch::Receiver<Option<u32>>),
    (ports, mut in_use, route): (
        &watch::Sender<Vec<PortClaim>>,
        watch::Receiver<InUse>,
        &watch::Sender<Route>,
    ),
    elections: &Elections,
    ready: impl FnOnce(),
) -> Result<Infallible, RunError> {
    let Prepared { mut certificates, mut facts, search, of_api_server, .. } = prepared;
    let mut config = Arc::new(options.config.clone());
    facts.has_peers &= !elections.are_spared();
    let mut emulated = *to_emulate.borrow_and_update();
    let (mut routes, on_socket) = (route.subscribe(), on_socket(&of_api_server));
    let member = |in_use: &InUse| {
        (in_use.is_raft() || in_use.is_upstream).then(|| member::request(&options.config.spec.storage.etcd))
    };
    // The start may have finished a move.
    let peer = member(&in_use.borrow_and_update());
    certificates.set_member(peer).await;
    let stages = |config: &K0sConfig, facts: &Facts, emulated| {
        let of = |config| planned(&emulation::configured(config, emulated), facts, &search);
        let mut stages = of(config)?.stages;
        // A mistake in the cluster-wide configuration must not take away the API that is needed to correct it.
        stages[0] = of(if *route.borrow() == Route::Direct { &of_api_server } else { &on_socket })?
            .stages
            .swap_remove(0);
        Ok::<_, MissingExecutable>(stages)
    };
    start_api_server(group, &stages(&config, &facts, emulated)?, options).await?;
    cluster.use_new_credentials();
    // The cluster may have another configuration than this controller's file, and no component shall start twice.
    let first = cluster.first().await;
    if let Some(konnectivity) = &mut facts.konnectivity {
        konnectivity.servers = first.controllers;
    }
    let own = match first.config != config {
        true => Some(stages(&config, &facts, emulated)?),
        false => None,
    };
    if change(group, cluster, stages(&first.config, &facts, emulated)?, own).await? {
        config = first.config;
    }
    tracing::info!("all components are ready");
    ready();
    let stuck = Reporter::new("emulated release");
    loop {
        ports.send_replace(plan::of_control_plane(&config, &facts).ports);
        let (mut wanted, mut next_emulated) = (config.clone(), emulated);
        tokio::select! {
            () = certificates.renewed() => {
                facts.renewals += 1;
                cluster.use_new_credentials();
            }
            Some(order) = orders.recv() => {
                let (change, answer) = match order {
                    Order::Change(change, answer) => (*change, answer),
                    Order::Halt(reason) => {
                        drop(orders);
                        return halt(group, reason).await;
                    }
                };
                // The datastore reads its files again by itself.
                let needs_restart = !change.record.keys.keys().eq([&Key::Datastore]);
                let mut outcome = certificates.change(change).await;
                if outcome.is_ok() && needs_restart {
                    outcome = restart(group, stages(&config, &facts, emulated)?).await.map_err(|error| error.to_string());
                    cluster.use_new_credentials();
                }
                answer.send(outcome).ok();
            }
            Ok(()) = in_use.changed() => {
                let peer = member(&in_use.borrow());
                certificates.set_member(peer).await;
                // The parts of the cluster begin anew, with the new storage.
                cluster.use_new_credentials();
            }
            true = async { routes.wait_for(|route| *route == Route::Changing).await.is_ok() } => {
                let applied = group.apply(stages(&config, &facts, emulated)?).await;
                let applied = applied.inspect_err(|error| tracing::error!("{error}"));
                route.send_replace(if applied.is_ok() { Route::Socket } else { Route::Direct });
            }
            desired = cluster.changed() => wanted = desired.config,
            Ok(()) = to_emulate.changed() => next_emulated = *to_emulate.borrow(),
            () = elections.requested() => {
                tracing::info!("a second controller joins: the components elect their leaders from now on");
                facts.has_peers = true;
            }
        }
        let last = Some(stages(&config, &facts, emulated)?);
        match change(group, cluster, stages(&wanted, &facts, next_emulated)?, last).await {
            Ok(true) => (config, emulated) = (wanted, next_emulated),
            Ok(false) if next_emulated != emulated => stuck.report(
                Severity::Error,
                "a component starts only while it emulates the earlier minor release",
                "`k0s logs k0s` names the setting: correct it before k0s restarts",
            ),
            Ok(false) => {}
            Err(error) => {
                tracing::error!("cannot restart a component with its previous settings: {error}")
            }
        }
        if facts.has_peers {
            elections.confirm();
        }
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

/// kube-apiserver reads the service-account keys, and the CA of kubelets, only when it starts.
async fn restart(group: &mut Group, stages: Vec<Vec<ComponentSpec>>) -> Result<(), StartError> {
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

/// Runs the components as `wanted`. If one of them does not start that way, reports it, and runs them with their last settings, or with
/// those of this controller's file if there are none. Returns true if they run as wanted.
async fn change(
    group: &mut Group,
    cluster: &cluster::task::Handle,
    wanted: Vec<Vec<ComponentSpec>>,
    last: Option<Vec<Vec<ComponentSpec>>>,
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
