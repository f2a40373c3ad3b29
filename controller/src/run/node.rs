//! A running controller: the order in which its parts start, and the order in which they stop.
//!
//! Owns the datastore, the join API, the reconciler of the cluster, the components and the worker role. `prepare` has the steps before
//! them, and `components` the control plane's processes.

mod witness;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::OptionFuture;
use kine_rs::backend::SqlHealth;
use tokio::sync::{oneshot, watch};
use worker::host::causes::with_causes;
use worker::host::instance::{K0sVars, RuntimeConfigSpec, RuntimeLock};
use worker::host::{disk, ports};
use worker::role::{self, Worker};
use worker::status::problems::{Reporter, Severity};
use worker::status::server::{StatusServer, StatusSource};
use worker::status::{Extended, Status};
use worker::supervise::{CgroupUse, Group, Launcher, LauncherConfig};

use super::announce::{self, Announcement};
use super::kubelet::Fitted;
use super::prepare::{Prepared, authorities, prepare};
use super::status::{invocation_id, status_source};
use super::tasks::Tasks;
use super::{
    ControllerOptions, RunError, STOP_WITHIN, address, components, facts, kubelet_certificate, stopped,
};
use crate::cluster::Roster;
use crate::config::{self, DatastoreKind};
use crate::datastore::client::Client;
use crate::datastore::condition::Condition;
use crate::datastore::members::{Members, Place};
use crate::datastore::skew::Evidence;
use crate::datastore::{self, DatastoreError, InUse, Standing, secrets};
use crate::health::monitoring::{Activity, Machine, MetricsPort, Sources};
use crate::join::api::JoinApi;
use crate::join::entry::Wanted;
use crate::kubernetes::api_client;
use crate::kubernetes::election::Elections;
use crate::moving::{self, Keeper, Route, Site};
use crate::operation::survey::Surveyor;
use crate::operation::upgrade_record::UpgradeRecord;
use crate::os::accounts::{Account, Accounts};
use crate::os::blocking::blocking;
use crate::os::systemd::feed_watchdog;
use crate::plan::programs::{self, Program};
use crate::plan::{self, Plan};
use crate::rotation::own_keys::OwnKeys;
use crate::rotation::secrets_keys::SecretsKeys;
use crate::upgrade::agent::Agent;
use crate::upgrade::trial::probes::Prober;
use crate::upgrade::trial::{self, Judge};
use crate::virtual_address::VirtualAddresses;
use crate::{backup, cluster, join};

/// The datastore's part of [`STOP_WITHIN`], to finish requests under way. Everything acknowledged is durable already.
const DATASTORE_STOP_WITHIN: Duration = Duration::from_secs(4);
/// The part of containerd and the kubelet, which stop first.
const WORKER_STOP_WITHIN: Duration = Duration::from_secs(8);
/// The part of kube-apiserver's clients, which stop before it.
const CLIENTS_STOP_WITHIN: Duration = Duration::from_secs(6);

/// Pause before a controller that cannot run pods tries it again.
const PODS_AGAIN_AFTER: Duration = Duration::from_secs(10);
const READ_AGAIN_AFTER: Duration = Duration::from_secs(1);

const DATASTORE: &str = "datastore";
const CLUSTER: &str = "reconciler of the cluster";

/// A running controller. Dropping it kills its components.
pub(super) struct Node {
    launcher: Launcher,
    group: Group,
    worker: Worker,
    tasks: Tasks,
    activity: Activity,
    in_use: watch::Sender<InUse>,
    route: watch::Sender<Route>,
    /// For a member of upstream's etcd, until the datastore takes it.
    etcd: Option<Group>,
    stop_datastore: Option<oneshot::Sender<Duration>>,
    cluster: Option<cluster::task::Handle>,
    virtual_addresses: VirtualAddresses,
    stop_within: Duration,
    starting: Reporter,
}

impl Node {
    /// From here on `k0s status` and `k0s stop` are answered, however long the start takes.
    pub(super) fn open(options: &ControllerOptions, lock: &RuntimeLock) -> Result<Node, RunError> {
        let mut vars = K0sVars::new(&options.paths, invocation_id(), options.config_file.as_deref());
        if let Some(worker) = &options.worker {
            vars.kubelet_root_dir = worker.kubelet.root_dir.clone();
        }
        let node_config = options.config.to_document();
        lock.publish(RuntimeConfigSpec { node_config, k0s_vars: vars.clone() })?;
        let state_dir = options.paths.processes_dir();
        let launcher = Launcher::open(LauncherConfig { state_dir, cgroups: CgroupUse::WherePossible })?;
        let (group, etcd) = (Group::new(launcher.clone()), Group::new(launcher.clone()));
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
        let extend = move |status| Extended {
            status: Status { backup: backup.current(), ..status },
            holders: holders.current(),
            reach: backup.reach(),
        };
        if options.config.spec.backup.is_some() {
            tasks.spawn("monitor of the backups", activity.backup.clone().share(options.paths.clone()));
        }
        if let Err(error) = backup::Origin::of(&source.status.args).publish(&options.paths) {
            tracing::warn!("backups will not name this controller's flags: {}", with_causes(&error));
        }
        tasks.spawn("status socket", status.run_extended(source, Box::new(extend)));
        if let Some(timeout) = sd_notify::watchdog_enabled() {
            tasks.spawn("watchdog", feed_watchdog(timeout));
        }
        let (stop_datastore, cluster) = (None, None);
        let (virtual_addresses, stop_within) = (VirtualAddresses::default(), STOP_WITHIN);
        Ok(Node {
            launcher,
            group,
            worker,
            tasks,
            activity,
            in_use,
            route: watch::Sender::default(),
            etcd: Some(etcd),
            stop_datastore,
            cluster,
            virtual_addresses,
            stop_within,
            starting,
        })
    }

    /// Starts everything and keeps it running. When this is dropped, the next start completes what it has left.
    pub(super) async fn run(&mut self, options: &ControllerOptions) -> Result<Infallible, RunError> {
        let (are_ready, ready) = oneshot::channel();
        self.tasks.spawn("announcement", announcement(options).run(ready));
        if options.is_witness {
            return Box::pin(self.run_as_witness(options, are_ready)).await;
        }
        let (server, kubelet) = tokio::join!(
            Program::ask(&options.paths, plan::KUBE_APISERVER),
            OptionFuture::from(options.worker_config().map(Fitted::new))
        );
        let is_sole = options.is_only_controller();
        let kubernetes = server.as_ref().and_then(|server| server.release);
        let mut evidence = Evidence::default();
        if let Some(server) = &server {
            let (datastore, paths) = (options.datastore.clone(), options.paths.clone());
            evidence = blocking(move || Evidence::before_start(&datastore, &paths)).await?;
            check_skew(&evidence, server, options)?;
            let runs = |name: &str| !options.disabled.iter().any(|disabled| disabled.name() == name);
            for warning in programs::warnings(&options.paths, server, runs).await {
                tracing::warn!("{warning}");
            }
        }

        let (authorities, place) = authorities(options, Wanted::Place).await?;
        let mut prepared = prepare(options, authorities).await?;
        if is_sole {
            prepared.facts.has_peers = false;
            prepared.of_api_server =
                plan::sole::configured(&options.config, &options.disabled, kubernetes.unwrap_or_default());
        }
        let Prepared { plan, facts, .. } = &prepared;
        for overridden in &plan.overridden {
            tracing::warn!("{overridden}");
        }
        kubelet_certificate::provide(options, prepared.certificates.cluster_ca());
        self.stop_within = stop_within(plan);
        // Processes that an earlier k0s left running hold ports, so they are ended first.
        for spec in plan.stages.iter().flatten() {
            self.launcher.reclaim(spec).await?;
        }
        ports::check(&plan.ports)?;
        self.virtual_addresses = VirtualAddresses::start_on(
            &options.config.spec,
            &options.paths,
            self.activity.driver.clone(),
            &self.activity.holders,
        );
        self.start_datastore(options, &facts.accounts, place, Default::default()).await?;
        let (paths, url, board) =
            (options.paths.clone(), options.config.spec.api.local_url(), self.group.board());
        let restarts = InUse::each(self.in_use.subscribe(), move |in_use| {
            super::api_restart::follow(in_use.datastore, paths.clone(), url.clone(), board.clone())
        });
        self.tasks.spawn("monitor of kube-apiserver's datastore", restarts);
        let (ports, ports_in_use) = watch::channel(plan.ports.clone());
        self.serve_metrics(options, ports_in_use).await?;
        let settings = facts::of_cluster(options, facts, kubernetes);
        let shared = self.shared(options);
        let elections = shared.elections.clone();
        let emulated = shared.emulated.clone();
        if options.serves_join_api() && !is_sole {
            let controller = join::api::Controller {
                in_use: self.in_use.subscribe(),
                members: Members::of(&options.paths.datastore_socket()),
                surveyor: Surveyor::of(&options.paths, &options.config.spec),
            };
            let api = join_api(options, elections.clone()).await?;
            self.tasks.spawn("join API", api.following(controller).run());
        }

        let config = Arc::new(options.config.clone());
        self.follow_upgrades(
            options,
            &config,
            &settings,
            backup::saved_configuration(&config, &options.host, &options.paths.data_dir),
        );
        let (has_peers, owner) = (facts.has_peers, facts.accounts.owner(Account::KubeApiserver));
        let roster = Roster::new(&settings, config.spec.api.address);
        let (own_keys, orders) = OwnKeys::new(&options.paths, &config.spec, roster.own());
        let rotation = SecretsKeys::new(options.paths.clone(), config.spec.api.clone(), owner, roster);
        let (handle, reconciler) = cluster::task::new(config, settings, shared, crate::run::parts::table());
        self.tasks.spawn(CLUSTER, reconciler);

        let Node { group, worker, tasks, cluster, activity, starting, in_use, route, .. } = self;
        let cluster = cluster.insert(handle);
        let components = async {
            let current = || in_use.borrow().datastore.clone();
            if let config::Datastore::Raft { peer_address, .. } = &current() {
                let members = Members::of(&options.paths.datastore_socket());
                let peer_url = config::peer_url(peer_address);
                members.wait_until_voter(&peer_url).await;
                if members.list().await.is_ok_and(|group| group.members.len() == 1) {
                    elections.spare();
                }
            }
            datastore::existing::remember(&current(), &options.paths)?;
            let is_external = matches!(current(), config::Datastore::ExternalEtcd(_));
            if let Some(server) = server.as_ref().filter(|_| !is_external) {
                evidence = stored_release(options).await;
                check_skew(&evidence, server, options)?;
            }
            // Otherwise the record rises at once.
            if let Some(server) =
                server.as_ref().filter(|_| has_peers || UpgradeRecord::is_on_trial(&options.paths))
                && let Some(minor) = evidence.to_emulate(server, &options.config.spec.api)
            {
                tracing::info!(
                    "the components emulate Kubernetes 1.{minor} until all controllers have passed their trials"
                );
                emulated.send_replace(Some(minor));
            }
            let ready = || {
                starting.resolve();
                are_ready.send(()).ok();
            };
            if !is_external {
                backup::new_life::begin(&options.paths).await;
            }
            own_keys.catch_up(&mut prepared.certificates).await;
            let prefix = if is_external { None } else { stored_prefix(options).await };
            let encrypts = plan::hardening::encrypts_secrets(&options.config) && prefix.is_none();
            if let Some(prefix) = prefix {
                if options.config.spec.api.encrypt_secrets {
                    let reason = anyhow::anyhow!(
                        "spec.api.encryptSecrets needs the keys in /registry, and this cluster has them in {prefix}: turn it off"
                    );
                    return Err(DatastoreError::of_move(reason).into());
                }
                if plan::hardening::encrypts_secrets(&options.config) {
                    tracing::warn!(
                        "spec.hardening encrypts no Secrets: this cluster has its keys in {prefix}, not in /registry"
                    );
                }
                prepared.of_api_server.spec.api.extra_args.entry("etcd-prefix".to_owned()).or_insert(prefix);
            }
            let has_keyring =
                !is_external && secrets::prepare(&options.paths, encrypts, !has_peers, owner).await;
            prepared.facts.has_keyring = has_keyring;
            tokio::select! {
                ended = components::run(group, cluster, options, (prepared, orders, emulated.subscribe()), (&ports, in_use.subscribe(), route), &elections, ready) => ended,
                never = Box::pin(activity.driver.run("own-keys", |_| own_keys)) => match never {},
                never = Box::pin(rotation.run(&activity.driver)), if has_keyring => match never {},
            }
        };
        tokio::select! {
            ended = components => ended,
            ended = beside(options, worker, kubelet.as_ref(), tasks, in_use.subscribe()) => ended,
        }
    }

    fn shared(&self, options: &ControllerOptions) -> cluster::task::Shared {
        cluster::task::Shared {
            activity: self.activity.clone(),
            elections: Elections::default(),
            emulated: watch::Sender::default(),
            in_use: self.in_use.subscribe(),
            members: Members::of(&options.paths.datastore_socket()),
        }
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
                ..base
            },
            route: self.route.clone(),
        };
        let etcd = self.etcd.take().expect("the datastore starts once");
        let keeper = Box::pin(Keeper::start(site, place, etcd, self.in_use.clone()))
            .await
            .map_err(DatastoreError::of_move)?;
        let (stop, stopped) = oneshot::channel();
        self.stop_datastore = Some(stop);
        self.tasks.spawn(DATASTORE, keeper.run(stopped));
        Ok(())
    }

    async fn serve_metrics(
        &mut self,
        options: &ControllerOptions,
        ports: watch::Receiver<Vec<ports::PortClaim>>,
    ) -> Result<(), RunError> {
        if let Some(port) = options.metrics_port {
            let (board, workers) = (self.group.board(), self.worker.board());
            let sources = Sources {
                paths: options.paths.clone(),
                api: options.config.spec.api.clone(),
                ports,
                components: Box::new(move || [board.snapshot(), workers.snapshot()].concat()),
            };
            self.tasks.spawn(
                "metrics port",
                MetricsPort::of(port, Machine::Controller(Box::new(sources), self.activity.clone()))
                    .await?
                    .run(),
            );
        }
        Ok(())
    }

    /// `configuration` is for the backup before an upgrade; `None` takes none.
    fn follow_upgrades(
        &mut self,
        options: &ControllerOptions,
        config: &Arc<config::K0sConfig>,
        settings: &cluster::ControllerSettings,
        configuration: Option<String>,
    ) {
        let prober = Prober { paths: options.paths.clone(), config: Arc::clone(config) };
        let judge = Judge::Controller(prober, settings.runs_pods.then(|| settings.node_name.clone()));
        self.tasks.spawn("trial", trial::follow(options.paths.clone(), judge));
        if !settings.disables("autopilot") {
            let own = Agent::of_controller(
                settings.control_node(),
                &options.paths,
                &config.spec.api,
                configuration,
            );
            for agent in options.worker.iter().map(Agent::of_node).chain([own]) {
                let agent = agent.run_on(self.activity.driver.clone());
                self.tasks.spawn("upgrade agent", async { match agent.await {} });
            }
        }
    }

    /// Stops the virtual addresses, the worker, the other clients of kube-apiserver, kube-apiserver, and the datastore, each when the one before has ended.
    pub(super) async fn stop(&mut self) -> Result<(), RunError> {
        self.virtual_addresses.stop().await;
        let mut errors = self.worker.stop(WORKER_STOP_WITHIN).await;
        self.activity.backup.until_sent().await;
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
}

/// Runs the worker role, and waits for whatever ends the run of a controller or a witness.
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
    let removal = InUse::each(in_use, |InUse { datastore, removal, suggestions, .. }| async move {
        tokio::select! {
            never = datastore::reconnect::follow(&datastore, &options.paths, &suggestions) => match never {},
            () = removal.happened() => {}
        }
    });
    tokio::select! {
        never = pods => match never {},
        new = address::changed(options) => {
            tracing::warn!("this machine's address has changed to {new}: starting again with it; pods keep running");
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

fn check_skew(
    evidence: &Evidence,
    server: &Program,
    options: &ControllerOptions,
) -> Result<(), DatastoreError> {
    evidence
        .refusal_of_start(server, &options.config.spec.api)
        .map_or(Ok(()), |reason| Err(DatastoreError::skew(reason)))
}

/// Waits until the datastore answers. Its monitor reports why it does not.
async fn stored_release(options: &ControllerOptions) -> Evidence {
    loop {
        match Evidence::in_datastore(&options.paths).await {
            Ok(evidence) => return evidence,
            Err(_) => tokio::time::sleep(READ_AGAIN_AFTER).await,
        }
    }
}

/// The prefix that the cluster's keys had in an external etcd, and still have.
async fn stored_prefix(options: &ControllerOptions) -> Option<String> {
    loop {
        match async {
            Client::of(&options.paths.datastore_socket())?.get(crate::operation::move_record::PREFIX).await
        }
        .await
        {
            Ok(found) => return Some(String::from_utf8_lossy(&found?.value).into_owned()),
            Err(_) => tokio::time::sleep(READ_AGAIN_AFTER).await,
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

/// The API through which other controllers join this one's cluster.
async fn join_api(options: &ControllerOptions, elections: Elections) -> Result<JoinApi, RunError> {
    let (paths, api) = (options.paths.clone(), options.config.spec.api.clone());
    let storage = options.datastore.kind();
    let settings = join::api::Settings {
        address: api.only_bind_to_address.then_some(api.address),
        port: api.k0s_api_port.get(),
        pki_dir: paths.pki_dir(),
        storage,
        elections,
        members: (storage == DatastoreKind::Raft).then(|| Members::of(&paths.datastore_socket())),
        client: Box::new(move || api_client::admin(&paths, &api)),
    };
    Ok(JoinApi::bind(settings).await?)
}

/// Runs the worker role beside the control plane, which stays when this fails: a mistake in a worker profile is corrected through its API.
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
        // Until then, the status shows the component that has failed.
        tokio::time::sleep(PODS_AGAIN_AFTER).await;
        for error in worker.stop(WORKER_STOP_WITHIN).await {
            tracing::error!("{error}");
        }
    }
}

/// Time for the components to stop: kube-apiserver may be given more than usual.
fn stop_within(plan: &Plan) -> Duration {
    let longest = plan.stages.iter().flatten().map(|spec| spec.stop.grace).max().unwrap_or_default();
    (STOP_WITHIN - DATASTORE_STOP_WITHIN).max(longest + CLIENTS_STOP_WITHIN)
}
