//! Runs a worker alone: `k0s worker`.
//!
//! `worker::role` does the work. This module adds the locks, the status socket and the signal handling that a controller has too.

use std::convert::Infallible;
use std::time::Instant;

use tokio::sync::oneshot;
use worker::host::instance::{K0sVars, RuntimeConfigSpec};
use worker::role::{self, Worker};
use worker::status::Status;
use worker::status::server::{StatusServer, StatusSource};
use worker::supervise::{CgroupUse, Launcher, LauncherConfig};

use super::announce::Announcement;
use super::kubelet::Fitted;
use super::prepare::claim_directories;
use super::status::{self, invocation_id};
use super::tasks::Tasks;
use super::{NodeError, RunError, STOP_WITHIN, Serves};
pub use crate::compat::run::worker::{Options, run};
use crate::health::monitoring::{Machine, MetricsPort};
use crate::health::stale::{self, Naming};
use crate::join::entry::TokenSource;
use crate::os::signals::Signals;
use crate::os::systemd::feed_watchdog;
use crate::upgrade::agent::Agent;
use crate::upgrade::guard;
use crate::upgrade::trial::{self, Judge};

#[derive(Debug)]
pub(crate) struct WorkerOptions {
    pub role: role::Config,
    /// `None` disables the metrics port.
    pub metrics_port: Option<u16>,
    /// Source of the join token, which the status must not show.
    pub token: Option<TokenSource>,
    /// The time at which the process began. It is used to log how long the start took.
    pub started: Instant,
}

struct Alone<'a> {
    worker: Worker,
    tasks: Tasks,
    options: &'a WorkerOptions,
}

/// Runs a worker until a signal asks it to stop. That is the only way to return without an error.
pub(crate) async fn until_signal(options: &WorkerOptions) -> Result<(), NodeError> {
    let paths = &options.role.paths;
    let is_repeatable = !matches!(options.token, Some(TokenSource::Stdin));
    guard::run(paths).await.map_err(RunError::Upgrade)?;
    let mut signals = Signals::listen().map_err(RunError::Signals)?;
    let lock = claim_directories(paths, is_repeatable)?;
    let _last_upgrade = guard::announce(paths, is_repeatable);
    super::prepare::claim_kubelet_directory(&options.role)?;
    let mut k0s_vars = K0sVars::new(paths, invocation_id(), None);
    k0s_vars.kubelet_root_dir = options.role.kubelet.root_dir.clone();
    let node_config = serde_json::Value::Null;
    lock.publish(RuntimeConfigSpec { node_config, k0s_vars: k0s_vars.clone() })?;
    let state_dir = paths.processes_dir();
    let launcher = Launcher::open(LauncherConfig { state_dir, cgroups: CgroupUse::WherePossible })?;
    let worker = Worker::new(launcher);
    worker.report_start();
    let mut tasks = Tasks::default();
    let status = StatusServer::bind(&paths.status_socket)?;
    tasks.spawn("status socket", status.run(status_source(options, k0s_vars, &worker)));
    tasks.spawn("monitor of the disks", worker::host::disk::follow(paths.clone()));
    tasks.spawn("monitor of stale settings", async { match stale::follow(Naming::Other).await {} });
    if let Some(port) = options.metrics_port {
        let machine = Machine::Worker {
            paths: paths.clone(),
            kubelet_dir: options.role.kubelet.root_dir.clone(),
            components: worker.board(),
        };
        tasks.spawn("metrics port", MetricsPort::of(port, machine).await?.run());
    }
    if let Some(timeout) = sd_notify::watchdog_enabled() {
        tasks.spawn("watchdog", feed_watchdog(timeout));
    }
    let ended = super::serve(Alone { worker, tasks, options }, &mut signals).await;
    super::finish(ended, lock, paths)
}

impl Serves for Alone<'_> {
    async fn run(&mut self) -> Result<Infallible, NodeError> {
        let Alone { worker, tasks, options } = self;
        let (are_ready, components) = oneshot::channel();
        let announcement = Announcement {
            subject: "node",
            started: options.started,
            paths: options.role.paths.clone(),
            next: Vec::new(),
        };
        tasks.spawn("announcement", announcement.run(components));
        tasks.spawn("trial", trial::follow(options.role.paths.clone(), Judge::of_worker(&options.role)));
        let agent = Agent::of_worker(&options.role);
        tasks.spawn("upgrade agent", async { match agent.run().await {} });
        let ready = async || {
            are_ready.send(()).ok();
            tracing::info!("all components are ready after {:.1} s", options.started.elapsed().as_secs_f64());
        };
        let kubelet = Fitted::new(options.role.clone()).await;
        tokio::select! {
            ended = worker.run_with(&kubelet.config, ready) => Ok(ended?),
            never = kubelet.compare_with_server() => match never {},
            name = tasks.next_end() => Err(RunError::TaskEnded(name).into()),
        }
    }

    async fn stop(&mut self) -> Result<(), RunError> {
        let errors = self.worker.stop(STOP_WITHIN).await;
        self.tasks.shutdown().await;
        super::stopped(&errors)
    }
}

fn status_source(options: &WorkerOptions, k0s_vars: K0sVars, worker: &Worker) -> StatusSource {
    let source = status::of_process("worker", options.token.as_ref(), k0s_vars, worker);
    let kubeconfig = Some(options.role.paths.kubelet_kubeconfig_in_use());
    StatusSource { status: Status { workloads: true, ..source.status }, kubeconfig, ..source }
}
