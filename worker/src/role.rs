//! The worker role: joins the cluster and runs its pods with containerd and the kubelet.
//!
//! ```text
//! kernel, iptables ─► connection ─► containerd ─► image bundles ─┬─► name claim ─► kubelet ─► readiness
//!                          └─► controller ports ─► worker profile ┘
//! ```
//! Invariant: pods outlive everything but a shutdown. Stopping, killing or restarting k0s, containerd or the kubelet leaves them running, and
//! the next start finds them again. `controller` runs this in the same process as a control plane, or alone.

pub mod bootstrap;
mod certificates;
mod changes;
mod check_links;
mod connection;
pub mod containerd;
pub mod controller_health;
mod controller_ports;
mod deprecations;
pub mod identity;
pub mod images;
pub mod iptables;
mod kernel;
pub mod kubelet;
pub mod labels;
pub mod load_balancer;
#[doc(hidden)]
pub mod local_mark;
mod machine;
mod name_claim;
pub mod network;
mod packet_filter;
mod pod_range;
pub mod profile;
pub mod readiness;
mod registries;
mod resolv_conf;
mod runtime;
mod selinux;
mod server_name;
mod shutdown;
mod system_images;
mod trust;

use std::convert::Infallible;
use std::future::pending;
use std::path::Path;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;

pub use crate::host::api_client;
use crate::host::executables::{MissingExecutable, SearchPath};
use crate::host::files::{self, Access, FileError};
use crate::host::paths::Paths;
use crate::host::ports::{self, PortInUse};
use crate::status::problems::{Reporter, Severity};
use crate::supervise::{Group, Launcher, OrphanError, StartError, StatusBoard, StopError};
use bootstrap::{AccessError, Join};
use changes::{follow_machine, follow_profile};
use connection::Connection;
use containerd::client::Client;
use containerd::{Containerd, ContainerdError};
use controller_ports::{ControllerPorts, ListenError};
use identity::InvalidName;
use images::{Bundles, Progress};
use iptables::ModeChoice;
use kubelet::{Facts, Kubelet, KubeletError, KubeletOptions};
use machine::Machine;
use name_claim::NameClaim;
use network::{Family, MissingFamily};
use profile::{Profile, ProfileError, Source};
use readiness::Refresh;
use runtime::{Runtime, RuntimeError};
#[doc(hidden)]
pub use system_images::{OWN_RELEASE, release_of};
use trust::Trust;

/// Time in which a healthy node gets ready, also on a slow machine. From then on, waiting is an error.
const START_USUALLY_WITHIN: Duration = Duration::from_secs(120);
/// The kubelet starts after containerd, and stops before it.
const KUBELET_STAGE: usize = 1;

const DIRECTORY_MODE: u32 = 0o755;

/// Options of a worker.
#[derive(Debug, Clone)]
pub struct Options {
    pub paths: Paths,
    pub join: Join,
    pub kubelet: KubeletOptions,
    /// Name of the worker profile.
    pub profile: String,
    /// Minor release of Kubernetes: `1.37`.
    pub release: String,
    /// URL of the user's own container runtime; `None` runs containerd.
    pub own_runtime: Option<String>,
    /// The pause image until the worker profile is known.
    pub pause_image: String,
    pub iptables_mode: ModeChoice,
    pub containerd_log_level: String,
    /// The environment of k0s, which components inherit in part.
    pub environment: Vec<(String, String)>,
}

#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error(transparent)]
    Profile(#[from] ProfileError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Missing(#[from] MissingExecutable),
    #[error(transparent)]
    Containerd(#[from] ContainerdError),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Name(#[from] InvalidName),
    #[error(transparent)]
    Kubelet(#[from] KubeletError),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    MissingFamily(#[from] MissingFamily),
    #[error(transparent)]
    Orphan(#[from] OrphanError),
    #[error(transparent)]
    Port(#[from] PortInUse),
    #[error(transparent)]
    Start(#[from] StartError),
}

/// Runs the processes of a worker. Dropping it kills them, but not the pods.
#[derive(Debug)]
pub struct Worker {
    launcher: Launcher,
    group: Group,
    controllers: ControllerPorts,
    /// Parts of the worker inside this process.
    tasks: JoinSet<()>,
    /// Has a problem from the first start on, until the node is ready.
    readiness: Reporter,
    refresh: Refresh,
    has_selinux: bool,
    /// `None` before the first start.
    runtime: Option<Client>,
}

/// Everything that the kubelet's process depends on, besides the machine.
struct KubeletPlan<'a> {
    options: &'a Options,
    search: &'a SearchPath,
    environment: &'a [(String, String)],
    connection: &'a Connection,
    profile: &'a Profile,
    /// The profile's KubeletConfiguration. Only [`follow_profile`] changes it.
    settings: watch::Sender<Map<String, Value>>,
}

impl Worker {
    pub fn new(launcher: Launcher) -> Worker {
        Worker {
            group: Group::new(launcher.clone()),
            launcher,
            controllers: ControllerPorts::default(),
            tasks: JoinSet::new(),
            readiness: Reporter::new("node"),
            refresh: Refresh::default(),
            has_selinux: false,
            runtime: None,
        }
    }

    /// `--selinux`. [`Options`] is public, so it cannot gain a field.
    #[doc(hidden)]
    pub fn set_selinux(&mut self, is_on: bool) {
        self.has_selinux = is_on;
    }

    /// Keeps the machine from being ready before [`Worker::run`] has begun.
    #[doc(hidden)]
    pub fn report_start(&self) {
        self.readiness.report(Severity::Waiting, "starting", "");
    }

    /// Lets the status have the node's readiness examined.
    pub fn refresh(&self) -> Refresh {
        self.refresh.clone()
    }

    /// The status of containerd and the kubelet.
    pub fn board(&self) -> StatusBoard {
        self.group.board()
    }

    /// Starts everything, calls `ready` when the kubelet runs, and keeps it running. Dropping this future leaves the processes to
    /// [`Worker::stop`].
    ///
    /// # Errors
    /// If this node cannot join, or a part does not start. Later trouble is logged and mended.
    pub async fn run(
        &mut self,
        options: &Options,
        ready: impl AsyncFnOnce(),
    ) -> Result<Infallible, WorkerError> {
        self.report_start();
        let paths = &options.paths;
        let name = options.kubelet.node_name();
        identity::check_name(&name)?;
        self.runtime = Some(runtime_client(options));
        let search = SearchPath::of(paths);
        search.find(kubelet::NAME)?;
        let environment = search.in_environment(options.environment.clone());
        match self.has_selinux {
            true => selinux::turn_on(paths, &search)?,
            false => selinux::turn_off(paths)?,
        }
        kernel::prepare();
        iptables::provide(options.iptables_mode, &search, &paths.staged_bin_dir())?;

        let source = Source {
            profile: options.profile.clone(),
            release: options.release.clone(),
            paths: paths.clone(),
        };
        let mut connection = Connection::open(options, &source, &mut self.controllers).await?;
        let access = connection.access.clone();
        let mut health = Box::pin(self.controllers.follow_health(&access));
        let mut runtime = options.own_runtime.is_none().then(|| {
            Runtime::new(Containerd {
                paths: paths.clone(),
                search: search.clone(),
                log_level: options.containerd_log_level.clone(),
                environment: environment.clone(),
                pause_image: system_images::pause(
                    source.cached().as_ref(),
                    options,
                    &system_images::configured(options),
                ),
            })
        });
        // Images are imported while the cluster prepares the profile.
        let prepared = futures::future::try_join(
            connection.profile(&source),
            self.start_containerd(runtime.as_mut(), source.cached(), options),
        );
        let (profile, bundles) = tokio::select! {
            prepared = prepared => prepared?,
            never = &mut health => match never {},
        };
        if let Some(runtime) = &mut runtime {
            choose_pause_image(runtime, Some(&profile), options).await;
            runtime.apply(&mut self.group).await?;
        }
        if network::families(&profile).contains(&Family::Ipv6) {
            kernel::forward_ipv6();
        }
        // Upstream's load balancer is a pod. When k0s takes over its node, the port is free after the kubelet has ended that pod, so
        // `follow_profile` tries again and reports it.
        self.controllers.follow(&profile).await.ok();
        files::ensure_directory(&paths.kubelet_run_dir(), Access::new(DIRECTORY_MODE))?;
        let machine = Machine::detect(options, &profile, &name)?;
        let claim = NameClaim::new(&connection, &options.kubelet.root_dir, &name)?;
        let claimed = async {
            if matches!(options.join, Join::Cluster(_)) && !access.has_certificate() {
                claim.get_certificate(&self.readiness).await?;
                return Ok(access.joined(paths).await?);
            }
            claim.wait_for_other_holder(&self.readiness).await;
            Ok::<_, WorkerError>(())
        };
        tokio::select! {
            claimed = claimed => claimed?,
            never = &mut health => match never {},
        }
        let plan = KubeletPlan {
            options,
            search: &search,
            environment: &environment,
            connection: &connection,
            profile: &profile,
            settings: watch::Sender::new(profile.kubelet_configuration.clone()),
        };
        self.start_kubelet(plan.on(&machine)?).await?;
        ready().await;

        if let Some(bundles) = bundles {
            self.tasks.spawn(async move { match bundles.follow().await {} });
        }
        let joined = async {
            connection.access.joined(paths).await?;
            Ok(claim.record().await)
        };
        let deprecations = async {
            if options.own_runtime.is_some() {
                return pending().await;
            }
            deprecations::follow(&connection.access, &connection.server, &name, &paths.containerd_socket())
                .await
        };
        let Worker { group, controllers, readiness, refresh, .. } = self;
        let node = readiness::Node {
            name: &name,
            connection: &connection,
            profile: &profile,
            components: group.board(),
            runtime: runtime_client(options),
            options,
            source: &source,
            search_path: [paths.staged_bin_dir()]
                .into_iter()
                .chain(
                    environment
                        .iter()
                        .filter(|(name, _)| name == "PATH")
                        .flat_map(|(_, path)| std::env::split_paths(path)),
                )
                .collect(),
        };
        let (restarts, asked) = mpsc::channel(1);
        let renewed = Notify::new();
        let trust = Trust { options, connection: &connection, claim: &claim, name: &name, restarts };
        tokio::select! {
            ended = joined => ended,
            never = Box::pin(trust.follow()) => match never {},
            never = deprecations => match never {},
            never = system_images::report(options, &connection, &name) => match never {},
            never = health => match never {},
            never = Box::pin(registries::follow(options, &connection)) => match never {},
            never = Box::pin(readiness::follow(node, readiness, refresh)) => match never {},
            never = follow_profile(&plan, &renewed, &source, controllers) => match never {},
            never = follow_machine(group, runtime, machine, &plan, (asked, &renewed)) => match never {},
        }
    }

    /// Starts containerd and imports the image bundles. Does nothing if the user has an own runtime.
    async fn start_containerd(
        &mut self,
        runtime: Option<&mut Runtime>,
        last_profile: Option<Profile>,
        options: &Options,
    ) -> Result<Option<Bundles>, WorkerError> {
        let Some(runtime) = runtime else { return Ok(None) };
        runtime.apply(&mut self.group).await?;
        let Containerd { paths, search, .. } = &runtime.containerd;
        files::ensure_directory(&paths.images_dir(), Access::new(DIRECTORY_MODE))?;
        let mut bundles = Bundles {
            directory: paths.images_dir(),
            ctr: search.find("ctr")?,
            socket: paths.containerd_socket(),
            progress: Progress::default(),
        };
        bundles.update().await;
        if choose_pause_image(runtime, last_profile.as_ref(), options).await {
            runtime.apply(&mut self.group).await?;
        }
        Ok(Some(bundles))
    }

    async fn start_kubelet(&mut self, kubelet: Kubelet) -> Result<(), WorkerError> {
        for overridden in &kubelet.overridden {
            tracing::warn!("{overridden}");
        }
        self.launcher.reclaim(&kubelet.component).await?;
        ports::check(&kubelet.ports)?;
        Ok(self.group.apply_stage(KUBELET_STAGE, vec![kubelet.component]).await?)
    }

    /// Stops the kubelet, then containerd. Pods keep running, unless the machine shuts down.
    pub async fn stop(&mut self, within: Duration) -> Vec<StopError> {
        if let Some(runtime) = &self.runtime
            && shutdown::is_under_way().await
        {
            // It would start the containers again.
            tokio::time::timeout(within, self.group.apply_stage(KUBELET_STAGE, Vec::new())).await.ok();
            if let Err(error) = shutdown::stop_pods(runtime).await {
                tracing::warn!("cannot stop the pods: {}", error.message());
            }
        }
        let errors = self.group.stop(within).await;
        self.tasks.shutdown().await;
        self.controllers.close().await;
        errors
    }
}

/// Chooses the pause image by the images that containerd has now. Returns true if it is another one.
async fn choose_pause_image(runtime: &mut Runtime, profile: Option<&Profile>, options: &Options) -> bool {
    let Some(stored) = system_images::stored(options).await else { return false };
    let chosen = system_images::pause(profile, options, &stored);
    std::mem::replace(&mut runtime.containerd.pause_image, chosen.clone()) != chosen
}

/// URL of the container runtime's socket.
fn runtime_endpoint(options: &Options) -> String {
    options
        .own_runtime
        .clone()
        .unwrap_or_else(|| format!("unix://{}", options.paths.containerd_socket().display()))
}

fn runtime_client(options: &Options) -> Client {
    Client::new(Path::new(runtime_endpoint(options).trim_start_matches("unix://")))
}

impl KubeletPlan<'_> {
    /// Writes the kubelet's files, and describes its process.
    fn on(&self, machine: &Machine<'_>) -> Result<Kubelet, WorkerError> {
        let Connection { access, server, .. } = self.connection;
        Ok(self.options.kubelet.component(&Facts {
            paths: &self.options.paths,
            search: self.search,
            environment: self.environment,
            profile: &self.settings.borrow(),
            node_ips: machine.addresses.clone(),
            node_name: &machine.name,
            resolv_conf: machine.resolv_conf.as_deref(),
            runtime_endpoint: &runtime_endpoint(self.options),
            credentials: &access.write_for_kubelet(&self.options.paths, server)?,
            ca_certificate: &access.ca_certificate(),
        })?)
    }
}
