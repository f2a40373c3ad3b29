//! A running controller or witness: the state that both kinds have, and the order in which they are stopped.
//!
//! `Node` owns the datastore, the tasks, the components and the worker role. The modules `controller` and `witness` each start a
//! `Node` in three steps: configure, assemble and run. `prepare` has the steps before the first process starts, and `components`
//! runs the control plane's processes.

mod controller;
mod moved;
mod witness;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kine_rs::backend::SqlHealth;
use tokio::sync::{oneshot, watch};
use worker::host::causes::with_causes;
use worker::host::disk;
use worker::host::instance::{K0sVars, RuntimeConfigSpec, RuntimeLock};
use worker::role::{self, Worker};
use worker::status::problems::{Reporter, Severity};
use worker::status::server::{StatusServer, StatusSource};
use worker::status::{Extended, Status};
use worker::supervise::{CgroupUse, Group, Launcher, LauncherConfig, StatusBoard};

use super::announce::{self, Announcement};
use super::channels::Channels;
use super::kubelet::Fitted;
use super::status::{invocation_id, status_source};
use super::tasks::Tasks;
use super::{ControllerOptions, NodeError, RunError, STOP_WITHIN, address, clock, parts, stopped};
use crate::backup;
use crate::cluster::{self, ControllerSettings};
use crate::datastore::condition::Condition;
use crate::datastore::members::Place;
use crate::datastore::{self, DatastoreError, InUse, Standing};
use crate::health::monitoring::{Activity, Machine, MetricsPort, Sources};
use crate::health::stale::{self, Naming};
use crate::moving::{Keeper, Site};
use crate::os::accounts::Accounts;
use crate::os::systemd::feed_watchdog;
use crate::upgrade::agent::Agent;
use crate::upgrade::trial::probes::Prober;
use crate::upgrade::trial::{self, Judge};
use crate::virtual_address::VirtualAddresses;

/// The datastore's share of [`STOP_WITHIN`], to finish requests in flight. Every acknowledged write is already durable.
const DATASTORE_STOP_WITHIN: Duration = Duration::from_secs(4);
/// The share of [`STOP_WITHIN`] for containerd and the kubelet, which stop first.
const WORKER_STOP_WITHIN: Duration = Duration::from_secs(8);

/// The pause before a controller whose worker role has failed starts that role again.
const PODS_AGAIN_AFTER: Duration = Duration::from_secs(10);

const DATASTORE: &str = "datastore";
const CLUSTER: &str = "reconciler of the cluster";

/// A running controller. Dropping it kills its components.
pub(super) struct Node {
    launcher: Launcher,
    group: Group,
    worker: Worker,
    tasks: Tasks,
    channels: Channels,
    /// The process group for a member of upstream's etcd. The datastore takes it when it starts.
    etcd: Option<Group>,
    etcd_board: StatusBoard,
    stop_datastore: Option<oneshot::Sender<Duration>>,
    cluster: Option<cluster::task::Handle>,
    virtual_addresses: VirtualAddresses,
    stop_within: Duration,
    starting: Reporter,
}

impl Node {
    /// Opens the status socket, so that `k0s status` and `k0s stop` work from here on, however long the start takes.
    pub(super) fn open(options: &ControllerOptions, lock: &RuntimeLock) -> Result<Node, RunError> {
        let mut vars = K0sVars::new(&options.paths, invocation_id(), options.config_file.as_deref());
        if let Some(worker) = &options.worker {
            vars.kubelet_root_dir = worker.kubelet.root_dir.clone();
        }
        let node_config = options.config.to_document();
        lock.publish(RuntimeConfigSpec { node_config, k0s_vars: vars.clone() })?;
        let state_dir = options.paths.processes_dir();
        let launcher = Launcher::open(LauncherConfig { state_dir, cgroups: CgroupUse::WherePossible })?;
        let group = Group::new(launcher.clone());
        let etcd = Group::new(launcher.clone());
        let worker = Worker::new(launcher.clone());
        let mut tasks = Tasks::default();
        let starting = Reporter::new("controller");
        starting.report(Severity::Waiting, "starting", "");
        let status = StatusServer::bind(&options.paths.status_socket)?;
        let (in_use, current) = watch::channel(InUse::new(options.datastore.clone(), SqlHealth::default()));
        let condition = Condition::new(current.clone(), &options.paths);
        let database = Box::new(move || {
            let current = current.borrow();
            datastore::database(&current.datastore, current.health.clone())()
        });
        tasks.spawn("datastore's monitor", Arc::clone(&condition).follow());
        let source =
            StatusSource { database, ..status_source(options, vars, [&etcd, &group], &worker, condition) };
        tasks.spawn("monitor of the disks", disk::follow(options.paths.clone()));
        let activity = Activity { components: Some(group.board()), ..Activity::default() };
        let Activity { backup, holders, .. } = activity.clone();
        let config = options.config.clone();
        let paths = options.paths.clone();
        let extend = move |status: Status| Extended {
            status: Status {
                backup: backup.current(),
                cluster_config: moved::configuration(&config, &paths)
                    .map_or(status.cluster_config, |moved| moved.to_shown_document()),
                ..status
            },
            holders: holders.current(),
            reach: backup.reach(),
        };
        if options.config.spec.backup.is_some() {
            tasks.spawn("monitor of the backups", activity.backup.clone().share(options.paths.clone()));
        }
        if let Err(error) = backup::Origin::of(&source.status.args).publish(&options.paths) {
            tracing::warn!("backups will not record this controller's flags: {}", with_causes(&error));
        }
        let arguments = source.status.args.clone();
        tasks.spawn("monitor of k0s.yaml", super::config_file::follow(options, &arguments));
        let rewrite =
            moved::follow(in_use.subscribe(), options.config.clone(), arguments, options.paths.clone());
        tasks.spawn("monitor of the storage in use", async { match rewrite.await {} });
        tasks.spawn("status socket", status.run_extended(source, Box::new(extend)));
        if let Some(timeout) = sd_notify::watchdog_enabled() {
            tasks.spawn("watchdog", feed_watchdog(timeout));
        }
        Ok(Node {
            launcher,
            group,
            worker,
            tasks,
            channels: Channels::new(activity, in_use),
            etcd_board: etcd.board(),
            etcd: Some(etcd),
            stop_datastore: None,
            cluster: None,
            virtual_addresses: VirtualAddresses::default(),
            stop_within: STOP_WITHIN,
            starting,
        })
    }

    /// Starts everything and keeps it running. If this future is dropped, the next start completes its unfinished work.
    pub(super) async fn run(&mut self, options: &ControllerOptions) -> Result<Infallible, NodeError> {
        let (are_ready, ready) = oneshot::channel();
        self.tasks.spawn("announcement", announcement(options).run(ready));
        let run = async {
            match options.is_witness {
                true => Ok(Box::pin(self.run_as_witness(options, are_ready)).await?),
                false => Box::pin(self.run_as_controller(options, are_ready)).await,
            }
        };
        tokio::select! {
            biased;
            () = clock::set_back(options) => {
                tracing::warn!("the clock was set back: k0s is starting again to issue valid certificates; pods keep running");
                Err(NodeError::ClockSetBack)
            }
            ended = run => ended,
        }
    }

    /// Stops these one after the other: the virtual IPs, the worker role, the other clients of kube-apiserver, kube-apiserver,
    /// and the datastore.
    pub(super) async fn stop(&mut self) -> Result<(), RunError> {
        self.virtual_addresses.stop().await;
        let mut errors = self.worker.stop(WORKER_STOP_WITHIN).await;
        self.channels.activity.backup.until_sent().await;
        if let Some(cluster) = &mut self.cluster {
            cluster.stop();
            self.tasks.end_of(CLUSTER).await;
        }
        errors.extend(self.group.stop(self.stop_within).await);
        if let Some(stop) = self.stop_datastore.take()
            && stop.send(DATASTORE_STOP_WITHIN).is_ok()
        {
            self.tasks.end_of(DATASTORE).await;
        }
        self.tasks.shutdown().await;
        stopped(&errors)
    }

    async fn start_datastore(
        &mut self,
        options: &ControllerOptions,
        accounts: &Accounts,
        place: Option<Place>,
        base: kine_rs::config::Config,
    ) -> Result<(), RunError> {
        let site = Site {
            paths: options.paths.clone(),
            accounts: accounts.clone(),
            spec: options.config.spec.clone(),
            configured: (!options.has_old_storage)
                .then(|| datastore::existing::place(&options.datastore, &options.paths)),
            is_single: options.single || options.is_sole,
            is_sole: options.is_sole,
            base: kine_rs::config::Config {
                member_name: datastore::name_of_member(&options.config.spec.storage.etcd),
                serving_nice: options.datastore_nice,
                limits: kine_rs::about::Limits {
                    request_bytes_max: options.config.spec.storage.etcd.request_bytes_max(),
                    ..base.limits
                },
                ..base
            },
            route: self.channels.route.clone(),
        };
        let etcd = self.etcd.take().expect("the datastore starts once");
        let keeper = Box::pin(Keeper::start(site, place, etcd, self.channels.in_use.clone())).await.map_err(
            |error| match super::check::machine::taken_peer_port(options) {
                Some(taken) => RunError::Port(taken),
                None => DatastoreError::of_move(error).into(),
            },
        )?;
        let (stop, stopped) = oneshot::channel();
        self.stop_datastore = Some(stop);
        self.tasks.spawn(DATASTORE, keeper.run(stopped));
        Ok(())
    }

    async fn serve_metrics(&mut self, options: &ControllerOptions) -> Result<(), RunError> {
        if let Some(port) = options.metrics_port {
            let etcd = self.etcd_board.clone();
            let board = self.group.board();
            let workers = self.worker.board();
            let sources = Sources {
                paths: options.paths.clone(),
                api: options.config.spec.api.clone(),
                ports: self.channels.ports.subscribe(),
                components: Box::new(move || {
                    [etcd.snapshot(), board.snapshot(), workers.snapshot()].concat()
                }),
            };
            self.tasks.spawn(
                "metrics port",
                MetricsPort::of(port, Machine::Controller(Box::new(sources), self.channels.activity.clone()))
                    .await?
                    .run(),
            );
        }
        Ok(())
    }

    /// Starts the task that runs the reconcilers (parts) of `cluster`. The task waits until it is given credentials.
    fn start_parts(
        &mut self,
        options: &ControllerOptions,
        settings: ControllerSettings,
    ) -> cluster::task::Handle {
        let config = Arc::new(options.config.clone());
        let shared = self.channels.shared(&options.paths);
        let (handle, task) = cluster::task::new(config, settings, shared, parts::table());
        self.tasks.spawn(CLUSTER, task);
        handle
    }

    /// `configuration` goes into the backup before an upgrade. If it is `None`, no backup is taken.
    fn follow_upgrades(
        &mut self,
        options: &ControllerOptions,
        settings: &ControllerSettings,
        configuration: Option<String>,
    ) {
        let prober = Prober { paths: options.paths.clone(), config: Arc::new(options.config.clone()) };
        let judge = Judge::Controller(prober, settings.runs_pods.then(|| settings.node_name.clone()));
        self.tasks.spawn("trial", trial::follow(options.paths.clone(), judge));
        if !settings.disables("autopilot") {
            let own = Agent::of_controller(
                settings.control_node(),
                &options.paths,
                &options.config.spec.api,
                configuration,
            );
            for agent in options.worker.iter().map(Agent::of_worker).chain([own]) {
                let agent = agent.run_on(self.channels.activity.driver.clone());
                self.tasks.spawn("upgrade agent", async { match agent.await {} });
            }
        }
    }
}

/// Runs the worker role, and waits for any event that must stop the controller or the witness.
async fn beside(
    options: &ControllerOptions,
    worker: &mut Worker,
    kubelet: Option<&Fitted>,
    tasks: &mut Tasks,
    in_use: watch::Receiver<InUse>,
) -> Result<Infallible, RunError> {
    let pods = async {
        let Some(kubelet) = kubelet else { return std::future::pending().await };
        futures::future::join(
            run_pods(worker, &kubelet.config, options.started),
            kubelet.compare_with_server(),
        )
        .await
        .0
    };
    let is_host_name = options.worker.is_none() && options.node_name.is_none();
    let naming = if is_host_name { Naming::HostName } else { Naming::Other };
    let removal = InUse::each(in_use, |InUse { datastore, removal, suggestions, .. }| async move {
        tokio::select! {
            never = datastore::reconnect::follow(&datastore, &options.paths, &suggestions) => match never {},
            () = removal.happened() => {}
        }
    });
    tokio::select! {
        never = pods => match never {},
        never = stale::follow(naming) => match never {},
        new = address::changed(options) => {
            tracing::warn!("this machine's address has changed to {new}: k0s is starting again with the new address; pods keep running");
            Err(RunError::AddressChanged)
        }
        name = tasks.next_end() => Err(RunError::TaskEnded(name)),
        () = removal => {
            match datastore::mark_left(&options.paths)? {
                Standing::NeverJoined => Err(RunError::NeverJoined),
                _ => Err(RunError::Removed(options.paths.data_dir.clone())),
            }
        }
    }
}

fn announcement(options: &ControllerOptions) -> Announcement {
    Announcement {
        subject: if options.worker.is_some() { "node" } else { "controller" },
        started: options.started,
        paths: options.paths.clone(),
        next: [Some(announce::NODES), (!options.single).then_some(announce::TOKEN)]
            .into_iter()
            .flatten()
            .collect(),
    }
}

/// Runs the worker role beside the control plane, and retries it after a failure. The control plane keeps running, because its
/// API is needed to correct a mistake in a worker profile.
async fn run_pods(worker: &mut Worker, role: &role::Config, started: Instant) -> Infallible {
    let reporter = Reporter::new("node");
    loop {
        let ready = async || {
            reporter.resolve();
            let seconds = started.elapsed().as_secs_f64();
            tracing::info!(
                "the kubelet runs after {seconds:.1} s; this machine takes pods as soon as the node is ready"
            );
        };
        let Err(error) = worker.run_with(role, ready).await;
        let pause = PODS_AGAIN_AFTER.as_secs();
        let message =
            format!("this machine takes no pods, next attempt in {pause} s: {}", with_causes(&error));
        reporter.report(Severity::NotReady, message, "");
        // Pause before stopping the worker role, so that the status shows the failed component during the pause.
        tokio::time::sleep(PODS_AGAIN_AFTER).await;
        for error in worker.stop(WORKER_STOP_WITHIN).await {
            tracing::error!("{error}");
        }
    }
}
