//! Runs a controller from start to stop.
//!
//! ```text
//! directories, locks ─► status socket ─► certificates ─► datastore ─► kube-apiserver ─► its clients, the cluster's objects ─► READY
//!                                                     │               (stop: the same steps from right to left)
//!                                                     └─► the worker role, with --single and --enable-worker
//! ```
//! Invariant: everything that was started is stopped in reverse order, whatever ends the run: a signal, a component that does not
//! start, or a part of this process that ends by itself. `plan` decides what runs, `worker::supervise` keeps it running, and `cli`
//! calls this.

mod certificates;
mod facts;
mod signals;
mod tasks;
pub mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ::worker::host::accounts::LookupError;
use ::worker::host::causes::with_causes;
use ::worker::host::executables::{self, MissingExecutable, SearchPath, StageError};
use ::worker::host::files::{self, Access, FileError};
use ::worker::host::instance::{K0sVars, RuntimeConfigError, RuntimeConfigSpec, RuntimeLock};
use ::worker::host::paths::{Paths, PathsError};
use ::worker::host::ports::{self, PortInUse};
use ::worker::role::{self, Worker, WorkerError};
use ::worker::status::server::{StatusServer, StatusServerError, StatusSource};
use ::worker::status::{ConnectionStatus, Status};
use ::worker::supervise::{
    CgroupUse, ComponentSpec, Group, Launcher, LauncherConfig, LauncherError, OrphanError, StartError,
    StopError,
};
use kine_rs::backend::SqlHealth;
use sd_notify::NotifyState;
use tokio::sync::oneshot;

use crate::accounts::{Account, Accounts, ClosedDirectory};
use crate::api_client;
use crate::backup;
use crate::cluster;
use crate::config::{self, ClusterConfig, DatastoreKind};
use crate::datastore::members::{Members, Place};
use crate::datastore::{self, Datastore, DatastoreError, Standing, Surroundings};
use crate::join::client::Joined;
use crate::join::entry::{self, EntryError, TokenSource, Wanted};
use crate::join::{
    self,
    api::{JoinApi, ListenError},
};
use crate::pki::{Authorities, PkiError};
use crate::plan::log_levels::LogLevels;
use crate::plan::{self, Disableable, Facts, Plan};
use crate::release;
use certificates::Certificates;
use signals::Signals;
use tasks::Tasks;

/// Time for everything to stop after a signal.
const STOP_WITHIN: Duration = Duration::from_secs(30);
/// The datastore's part of it, to finish requests under way. Everything acknowledged is durable already.
const DATASTORE_STOP_WITHIN: Duration = Duration::from_secs(4);
/// The part of containerd and the kubelet, which stop first.
const WORKER_STOP_WITHIN: Duration = Duration::from_secs(8);
/// The part of kube-apiserver's clients, which stop before it.
const CLIENTS_STOP_WITHIN: Duration = Duration::from_secs(6);

/// Pause before a controller that cannot run pods tries it again.
const PODS_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// Time for the service manager to take a notification.
const NOTIFIED_WITHIN: Duration = Duration::from_secs(2);

const DIRECTORY_MODE: u32 = 0o755;
const CONFIGURATION_MODE: u32 = 0o644;
const DATASTORE: &str = "datastore";
const CLUSTER: &str = "reconciler of the cluster";

/// Options of `k0s controller`.
#[derive(Debug)]
pub struct Options {
    pub paths: Paths,
    pub config: ClusterConfig,
    /// The datastore that `config.spec.storage` describes.
    pub datastore: config::Datastore,
    /// The file that the configuration was read from, if there was one.
    pub config_file: Option<PathBuf>,
    pub host: config::HostAddresses,
    pub log_levels: LogLevels,
    pub disabled: BTreeSet<Disableable>,
    pub controller_manager_extra_args: BTreeMap<String, String>,
    pub api_server_stop_timeout: Option<Duration>,
    /// True if no other node can join.
    pub single: bool,
    /// `None` runs no pods on this machine.
    pub worker: Option<role::Options>,
    /// `--enable-dynamic-config`.
    pub has_dynamic_config: bool,
    /// When the process began, to log how long the start took.
    pub started: Instant,
    /// The command that lists the new cluster's namespaces, for the log.
    pub next_command: String,
    /// The token of a cluster to join.
    pub token: Option<TokenSource>,
    /// False if standard input had the configuration or has the token: it can be read once.
    pub is_repeatable: bool,
}

impl Options {
    /// True if other controllers can join this one.
    fn serves_join_api(&self) -> bool {
        !self.single
            && self.datastore.kind().is_shared()
            && !self.disabled.iter().any(|disabled| disabled.name() == "control-api")
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("cannot use {path}: choose another directory with {flag}")]
    Directory { path: PathBuf, flag: &'static str, source: FileError },
    #[error(transparent)]
    Paths(#[from] PathsError),
    #[error(transparent)]
    RuntimeConfig(#[from] RuntimeConfigError),
    #[error(transparent)]
    Restore(#[from] backup::Interrupted),
    #[error(transparent)]
    Accounts(#[from] LookupError),
    #[error(transparent)]
    ClosedDirectory(#[from] ClosedDirectory),
    #[error(transparent)]
    Executable(#[from] MissingExecutable),
    #[error(transparent)]
    Stage(#[from] StageError),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Status(#[from] StatusServerError),
    #[error("cannot listen for signals")]
    Signals(#[source] io::Error),
    #[error(transparent)]
    Launcher(#[from] LauncherError),
    #[error(transparent)]
    Orphan(#[from] OrphanError),
    #[error(transparent)]
    Port(#[from] PortInUse),
    #[error(transparent)]
    Datastore(#[from] DatastoreError),
    #[error(transparent)]
    Entry(#[from] EntryError),
    #[error(transparent)]
    JoinApi(#[from] ListenError),
    #[error(
        "this controller was removed from the datastore of its cluster, so everything was stopped; to use the machine again, empty {0}"
    )]
    Removed(PathBuf),
    #[error(
        "the other controllers have removed this one before it had finished joining, so everything was stopped; to try again, start it \
         with a join token"
    )]
    NeverJoined,
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Worker(#[from] WorkerError),
    #[error("the {0} ended by itself, so everything was stopped")]
    TaskEnded(&'static str),
    #[error("stopped by a second signal before everything had ended")]
    Killed,
    #[error("not everything could be stopped: {0}")]
    Stop(String),
}

/// Runs a controller until a signal asks it to stop. That is the only way to return without an error.
pub async fn until_signal(options: &Options) -> Result<(), RunError> {
    let mut signals = Signals::listen().map_err(RunError::Signals)?;
    let lock = claim_directories(&options.paths, options.is_repeatable)?;
    let ended = until_stopped(options, &lock, &mut signals).await;
    lock.retire()?;
    ended
}

async fn until_stopped(options: &Options, lock: &RuntimeLock, signals: &mut Signals) -> Result<(), RunError> {
    let node = Node::open(options, lock)?;
    serve(Controller { node, options }, signals).await
}

/// Everything that runs in a k0s process. Dropping it kills its components.
trait Serves {
    /// Starts everything and keeps it running.
    async fn run(&mut self) -> Result<Infallible, RunError>;
    async fn stop(&mut self) -> Result<(), RunError>;
}

struct Controller<'a> {
    node: Node,
    options: &'a Options,
}

impl Serves for Controller<'_> {
    async fn run(&mut self) -> Result<Infallible, RunError> {
        self.node.run(self.options).await
    }

    async fn stop(&mut self) -> Result<(), RunError> {
        self.node.stop().await
    }
}

/// Runs until a signal or an error, then stops.
async fn serve(mut node: impl Serves, signals: &mut Signals) -> Result<(), RunError> {
    let ended = tokio::select! {
        biased;
        signal = signals.next() => {
            tracing::info!("received {signal}, stopping; send it again to kill what is left");
            Ok(())
        }
        ended = node.run() => ended.map(|never| match never {}),
    };
    notify(NotifyState::Stopping).await;
    let stopped = tokio::select! {
        biased;
        // Dropping the node kills every component.
        _ = signals.next() => Err(RunError::Killed),
        stopped = node.stop() => stopped,
    };
    if let (Err(_), Err(stop)) = (&ended, &stopped) {
        tracing::error!("{stop}");
    }
    ended.and(stopped)
}

/// `--init-only`: makes directories, certificates and kubeconfigs, and checks that every executable exists.
pub async fn initialise(options: &Options) -> Result<(), RunError> {
    let _lock = claim_directories(&options.paths, options.is_repeatable)?;
    let (authorities, _) = authorities(options, Wanted::Authorities).await?;
    prepare(options, authorities).await.map(drop)
}

/// Makes the directories and locks them, so that no other k0s uses them, and unpacks the programs inside k0s (see
/// [`executables::stage`]). Existing directories keep their mode.
fn claim_directories(paths: &Paths, is_repeatable: bool) -> Result<RuntimeLock, RunError> {
    paths.check()?;
    let create = |path: &Path, flag| {
        let created = match path.is_dir() {
            true => files::check_writable(path),
            false => files::ensure_directory(path, Access::new(DIRECTORY_MODE)),
        };
        created.map_err(|source| RunError::Directory { path: path.to_owned(), flag, source })
    };
    create(&paths.data_dir, "--data-dir")?;
    create(&paths.staged_bin_dir(), "--data-dir")?;
    create(&paths.manifests_dir(), "--data-dir")?;
    create(&paths.run_dir, "--run-dir")?;
    let lock = RuntimeLock::take(paths)?;
    backup::check_complete(paths)?;
    executables::stage(paths, is_repeatable)?;
    Ok(lock)
}

/// Everything that a start needs before its first process.
struct Prepared {
    certificates: Certificates,
    plan: Plan,
    facts: Facts,
    search: SearchPath,
}

/// Origin of the authorities, and the place in the datastore of a controller that has just joined.
async fn authorities(options: &Options, wanted: Wanted) -> Result<(Authorities, Option<Place>), RunError> {
    Ok(match entry::enter(options.token.as_ref(), &options.datastore, &options.paths, wanted).await? {
        Some(Joined { authorities, place }) => (Authorities::Import(Box::new(authorities)), place),
        None => (Authorities::Create, None),
    })
}

async fn prepare(options: &Options, authorities: Authorities) -> Result<Prepared, RunError> {
    let accounts = Accounts::of_this_process(&options.config.spec.install_config.users)?;
    accounts.announce(&options.paths.data_dir);
    let search = SearchPath::of(&options.paths);
    let konnectivity = facts::konnectivity(options, &search)?;
    let facts = Facts { konnectivity, ..facts::of_plan(options, accounts.clone()) };
    let plan = planned(&options.config, &facts, &search)?;
    let mut request = facts::of_pki(options, accounts);
    if matches!(&authorities, Authorities::Import(bundle) if bundle.datastore_ca.is_none()) {
        // Members of the datastore get their certificate with their place.
        request.peer = None;
    }
    let certificates = Certificates::issue(authorities, options.paths.pki_dir(), request).await?;
    facts.accounts.check_access(&options.paths.pki_dir())?;
    if facts.konnectivity.is_some() {
        prepare_konnectivity(&options.paths, &facts.accounts)?;
    }
    Ok(Prepared { certificates, plan, facts, search })
}

/// Makes the directory of konnectivity-server's socket, and the file that leads kube-apiserver there.
fn prepare_konnectivity(paths: &Paths, accounts: &Accounts) -> Result<(), FileError> {
    let access = Access::owned_by(DIRECTORY_MODE, accounts.owner(Account::Konnectivity));
    files::ensure_directory(&paths.konnectivity_socket_dir(), access)?;
    let configuration = plan::egress_configuration(paths).to_string();
    files::ensure(&paths.konnectivity_config(), configuration.as_bytes(), Access::new(CONFIGURATION_MODE))
}

/// The plan with the paths of its executables.
fn planned(config: &ClusterConfig, facts: &Facts, search: &SearchPath) -> Result<Plan, MissingExecutable> {
    let mut plan = plan::control_plane(config, facts);
    for spec in plan.stages.iter_mut().flatten() {
        spec.executable = search.find(&spec.name)?;
    }
    Ok(plan)
}

/// A running controller. Dropping it kills its components.
struct Node {
    launcher: Launcher,
    group: Group,
    worker: Worker,
    tasks: Tasks,
    /// Of the connection to the database, if the datastore has one.
    health: SqlHealth,
    stop_datastore: Option<oneshot::Sender<Duration>>,
    cluster: Option<cluster::Handle>,
    stop_within: Duration,
}

impl Node {
    /// From here on `k0s status` and `k0s stop` are answered, however long the start takes.
    fn open(options: &Options, lock: &RuntimeLock) -> Result<Node, RunError> {
        let mut vars = K0sVars::new(&options.paths, invocation_id(), options.config_file.as_deref());
        if let Some(worker) = &options.worker {
            vars.kubelet_root_dir = worker.kubelet.root_dir.clone();
        }
        let node_config = options.config.to_document();
        lock.publish(RuntimeConfigSpec { node_config, k0s_vars: vars.clone() })?;
        let state_dir = options.paths.processes_dir();
        let launcher = Launcher::open(LauncherConfig { state_dir, cgroups: CgroupUse::WherePossible })?;
        let group = Group::new(launcher.clone());
        let worker = Worker::new(launcher.clone());
        let mut tasks = Tasks::default();
        let status = StatusServer::bind(&options.paths.status_socket)?;
        let health = SqlHealth::default();
        let database = datastore::database(&options.datastore, health.clone());
        let source = StatusSource { database, ..status_source(options, vars, &group, &worker) };
        tasks.spawn("status socket", status.run(source));
        if let Some(timeout) = sd_notify::watchdog_enabled() {
            tasks.spawn("watchdog", feed_watchdog(timeout));
        }
        let (stop_datastore, cluster) = (None, None);
        let stop_within = STOP_WITHIN;
        Ok(Node { launcher, group, worker, tasks, health, stop_datastore, cluster, stop_within })
    }

    /// Starts everything and keeps it running. When this is dropped, the next start completes what it has left.
    async fn run(&mut self, options: &Options) -> Result<Infallible, RunError> {
        let (authorities, place) = authorities(options, Wanted::Place).await?;
        let Prepared { mut certificates, plan, mut facts, search } = prepare(options, authorities).await?;
        for overridden in &plan.overridden {
            tracing::warn!("{overridden}");
        }
        self.stop_within = stop_within(&plan);
        // Processes that an earlier k0s left running hold ports, so they are ended first.
        for spec in plan.stages.iter().flatten() {
            self.launcher.reclaim(spec).await?;
        }
        ports::check(&plan.ports)?;
        let surroundings = Surroundings {
            paths: &options.paths,
            accounts: &facts.accounts,
            place,
            health: self.health.clone(),
            is_single: options.single,
        };
        let datastore = Datastore::start(&options.datastore, surroundings).await?;
        let removal = datastore.removal();
        let (stop, stopped) = oneshot::channel();
        self.stop_datastore = Some(stop);
        self.tasks.spawn(DATASTORE, datastore.run(stopped));
        if options.serves_join_api() {
            self.tasks.spawn("join API", join_api(options).await?.run());
        }

        let mut config = Arc::new(options.config.clone());
        let (handle, reconciler) = cluster::new(config.clone(), facts::of_cluster(options, &facts));
        self.tasks.spawn(CLUSTER, reconciler);

        let Node { group, worker, tasks, cluster, .. } = self;
        let cluster = cluster.insert(handle);
        let pods = async {
            match &options.worker {
                Some(role) => run_pods(worker, role, options.started).await,
                None => std::future::pending().await,
            }
        };
        let components = async {
            if let config::Datastore::Raft { peer_address, .. } = &options.datastore {
                let members = Members::of(&options.paths.datastore_socket());
                members.wait_until_voter(&config::peer_url(peer_address)).await;
            }
            datastore::existing::remember(&options.datastore, &options.paths)?;
            start_api_server(group, &plan.stages, options).await?;
            cluster.use_new_credentials();
            let stages = |config: &ClusterConfig, facts: &Facts| {
                let mut stages = planned(config, facts, &search)?.stages;
                // A mistake in the cluster-wide configuration must not take away the API that is needed to correct it.
                stages[0] = planned(&options.config, facts, &search)?.stages.swap_remove(0);
                Ok::<_, MissingExecutable>(stages)
            };
            // The cluster may have another configuration than this controller's file, and no component shall start twice.
            let first = cluster.first().await;
            if let Some(konnectivity) = &mut facts.konnectivity {
                konnectivity.servers = first.controllers;
            }
            let own = match first.config != config {
                true => Some(stages(&config, &facts)?),
                false => None,
            };
            if change(group, cluster, stages(&first.config, &facts)?, own).await? {
                config = first.config;
            }
            notify(NotifyState::Ready).await;
            tracing::info!("all components are ready");
            loop {
                let mut wanted = config.clone();
                tokio::select! {
                    () = certificates.renewed() => {
                        facts.renewals += 1;
                        cluster.use_new_credentials();
                    }
                    desired = cluster.changed() => {
                        wanted = desired.config;
                        if let Some(konnectivity) = &mut facts.konnectivity {
                            konnectivity.servers = desired.controllers;
                        }
                    }
                }
                let last = Some(stages(&config, &facts)?);
                match change(group, cluster, stages(&wanted, &facts)?, last).await {
                    Ok(true) => config = wanted,
                    Ok(false) => {}
                    Err(error) => {
                        tracing::error!("cannot restart a component with its last settings: {error}")
                    }
                }
            }
        };
        tokio::select! {
            ended = components => ended,
            never = pods => match never {},
            name = tasks.next_end() => Err(RunError::TaskEnded(name)),
            () = removal.happened() => {
                match datastore::mark_left(&options.paths)? {
                    Standing::NeverJoined => Err(RunError::NeverJoined),
                    _ => Err(RunError::Removed(options.paths.data_dir.clone())),
                }
            }
        }
    }

    /// Stops the worker, the other clients of kube-apiserver, kube-apiserver, and the datastore, each when the one before has ended.
    async fn stop(&mut self) -> Result<(), RunError> {
        let mut errors = self.worker.stop(WORKER_STOP_WITHIN).await;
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

/// The API through which other controllers join this one's cluster.
async fn join_api(options: &Options) -> Result<JoinApi, RunError> {
    let (paths, api) = (options.paths.clone(), options.config.spec.api.clone());
    let storage = options.datastore.kind();
    let settings = join::api::Settings {
        address: api.only_bind_to_address.then_some(api.address),
        port: api.k0s_api_port.get(),
        pki_dir: paths.pki_dir(),
        storage,
        members: (storage == DatastoreKind::Raft).then(|| Members::of(&paths.datastore_socket())),
        client: Box::new(move || api_client::admin(&paths, &api)),
    };
    Ok(JoinApi::bind(settings).await?)
}

fn stopped(errors: &[StopError]) -> Result<(), RunError> {
    if errors.is_empty() {
        tracing::info!("everything has stopped");
        return Ok(());
    }
    Err(RunError::Stop(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")))
}

/// Names this run of k0s in the cluster.
fn invocation_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

async fn start_api_server(
    group: &mut Group,
    stages: &[Vec<ComponentSpec>],
    options: &Options,
) -> Result<(), StartError> {
    group.apply(stages[..1].to_vec()).await?;
    let seconds = options.started.elapsed().as_secs_f64();
    tracing::info!("the Kubernetes API is ready after {seconds:.1} s; type: {}", options.next_command);
    Ok(())
}

/// Runs the worker role beside the control plane, which stays when this fails: a mistake in a worker profile is corrected through its API.
async fn run_pods(worker: &mut Worker, role: &role::Options, started: Instant) -> Infallible {
    loop {
        let ready = async || {
            tracing::info!("this machine takes pods after {:.1} s", started.elapsed().as_secs_f64());
        };
        let Err(error) = worker.run(role, ready).await;
        let pause = PODS_AGAIN_AFTER.as_secs();
        tracing::error!("this machine takes no pods, next attempt in {pause} s: {}", with_causes(&error));
        // Until then, the status shows the component that has failed.
        tokio::time::sleep(PODS_AGAIN_AFTER).await;
        for error in worker.stop(WORKER_STOP_WITHIN).await {
            tracing::error!("{error}");
        }
    }
}

/// Runs the components as `wanted`. If one of them does not start that way, reports it, and runs them with their last settings, or with
/// those of this controller's file if there are none. Returns true if they run as wanted.
async fn change(
    group: &mut Group,
    cluster: &cluster::Handle,
    wanted: Vec<Vec<ComponentSpec>>,
    last: Option<Vec<Vec<ComponentSpec>>>,
) -> Result<bool, StartError> {
    let Err(refused) = group.apply(wanted).await else { return Ok(true) };
    let Some(last) = last else { return Err(refused) };
    tracing::error!("a component does not start with its new settings, so the last ones stay: {refused}");
    cluster.refuse(refused.to_string());
    group.apply(last).await?;
    Ok(false)
}

/// Time for the components to stop: kube-apiserver may be given more than usual.
fn stop_within(plan: &Plan) -> Duration {
    let longest = plan.stages.iter().flatten().map(|spec| spec.stop.grace).max().unwrap_or_default();
    (STOP_WITHIN - DATASTORE_STOP_WITHIN).max(longest + CLIENTS_STOP_WITHIN)
}

fn status_source(options: &Options, vars: K0sVars, group: &Group, worker: &Worker) -> StatusSource {
    let (board, workers) = (group.board(), worker.board());
    let status = Status {
        version: release::K0S.to_owned(),
        pid: std::process::id(),
        parent_pid: std::os::unix::process::parent_id(),
        role: "controller".to_owned(),
        sys_init: String::new(),
        stub_file: String::new(),
        output: String::new(),
        workloads: options.worker.is_some(),
        single_node: options.single,
        args: std::env::args_os().map(|arg| shown(options.token.as_ref(), arg)).collect(),
        worker_to_api: ConnectionStatus::default(),
        cluster_config: options.config.to_shown_document(),
        k0s_vars: vars,
        database: None,
    };
    let components = Box::new(move || [board.snapshot(), workers.snapshot()].concat());
    let kubeconfig = options.worker.as_ref().map(|worker| worker.paths.kubelet_kubeconfig_in_use());
    StatusSource { status, kubeconfig, database: Box::new(|| None), components }
}

/// An argument for the status, which does not show a join token.
fn shown(token: Option<&TokenSource>, argument: OsString) -> String {
    match token {
        Some(TokenSource::Text(token)) if token.reveal() == argument => config::HIDDEN.to_owned(),
        _ => argument.to_string_lossy().into_owned(),
    }
}

/// Tells systemd at half of its timeout that this process still works.
async fn feed_watchdog(timeout: Duration) {
    loop {
        notify(NotifyState::Watchdog).await;
        tokio::time::sleep(timeout / 2).await;
    }
}

/// Sends a notification to systemd, if it started this process and asked for notifications. Sending blocks while systemd reads
/// none, so it has a thread of its own and a time limit.
async fn notify(state: NotifyState<'static>) {
    let sending = tokio::task::spawn_blocking(move || sd_notify::notify(&[state]));
    match tokio::time::timeout(NOTIFIED_WITHIN, sending).await {
        Ok(Ok(Ok(()))) => {}
        Ok(Ok(Err(error))) => tracing::warn!(%error, "cannot notify the service manager"),
        Ok(Err(_)) | Err(_) => tracing::warn!("the service manager does not read notifications"),
    }
}
