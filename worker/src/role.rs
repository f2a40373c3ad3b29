//! The worker role: joins the cluster and runs its pods with containerd and the kubelet.
//!
//! ```text
//! kernel, iptables ─► credentials ─► containerd ─► image bundles ─┬─► kubelet ─► READY
//!                          └─► controller ports ─► worker profile ┘
//! ```
//! Invariant: pods outlive everything here. Stopping, killing or restarting k0s, containerd or the kubelet leaves them running, and
//! the next start finds them again. `controller` runs this in the same process as a control plane, or alone.

pub mod bootstrap;
pub mod containerd;
mod controller_ports;
mod deprecations;
pub mod images;
pub mod iptables;
mod kernel;
pub mod kubelet;
mod load_balancer;
mod node_ip;
pub mod profile;
mod resolv_conf;

use std::convert::Infallible;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::host::executables::{MissingExecutable, SearchPath};
use crate::host::files::{self, Access, FileError};
use crate::host::paths::Paths;
use crate::host::ports::{self, PortInUse};
use crate::supervise::{ComponentSpec, Group, Launcher, OrphanError, StartError, StatusBoard, StopError};
use bootstrap::{AccessError, ApiAccess, Join};
use containerd::{Containerd, ContainerdError};
use controller_ports::{ControllerPorts, ListenError};
use images::{Bundles, Progress};
use iptables::ModeChoice;
use kubelet::{Facts, KubeletError, KubeletOptions};
use node_ip::MissingFamily;
use profile::{Profile, ProfileError, Source};

/// Interval of looking for changes of containerd's configuration. A change must be the same at two looks to count.
const CONFIG_LOOK_EVERY: Duration = Duration::from_secs(3);
/// Time after which the watch of the worker profile begins anew, with the node's newest certificate.
const PROFILE_EVERY: Duration = Duration::from_secs(30);
/// Half of the first pause before a port that was in use is tried again. The pause doubles up to [`PROFILE_EVERY`].
const PORTS_AGAIN_AFTER: Duration = Duration::from_secs(1);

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
}

/// The API as this node reaches it.
struct Connection {
    access: ApiAccess,
    /// URL for the kubelet and for k0s itself.
    server: String,
}

impl Worker {
    pub fn new(launcher: Launcher) -> Worker {
        Worker {
            group: Group::new(launcher.clone()),
            launcher,
            controllers: ControllerPorts::default(),
            tasks: JoinSet::new(),
        }
    }

    /// The status of containerd and the kubelet.
    pub fn board(&self) -> StatusBoard {
        self.group.board()
    }

    /// Starts everything, calls `ready` when pods can start, and keeps it running. Dropping this future leaves the processes to
    /// [`Worker::stop`].
    ///
    /// # Errors
    /// If this node cannot join, or a part does not start. Later trouble is logged and mended.
    pub async fn run(
        &mut self,
        options: &Options,
        ready: impl AsyncFnOnce(),
    ) -> Result<Infallible, WorkerError> {
        let paths = &options.paths;
        let search = SearchPath::of(paths);
        search.find(crate::role::kubelet::NAME)?;
        let environment = search.in_environment(options.environment.clone());
        kernel::prepare();
        iptables::provide(options.iptables_mode, &search, &paths.staged_bin_dir())?;

        let source = Source {
            profile: options.profile.clone(),
            release: options.release.clone(),
            paths: paths.clone(),
        };
        let connection = self.connect(options, &source).await?;
        let containerd = options.own_runtime.is_none().then(|| Containerd {
            paths: paths.clone(),
            search: search.clone(),
            log_level: options.containerd_log_level.clone(),
            environment: environment.clone(),
            pause_image: pause_image(source.cached().as_ref(), options),
        });
        let client = connection.access.client(&connection.server).await?;
        // Images are imported while the cluster prepares the profile.
        let (profile, bundles) = tokio::try_join!(
            async { Ok::<_, WorkerError>(source.load(&client).await?) },
            self.start_containerd(containerd.as_ref(), paths, &search)
        )?;

        let mut containerd = containerd;
        if let Some(containerd) = &mut containerd {
            containerd.pause_image = pause_image(Some(&profile), options);
        }
        // Upstream's load balancer is a pod. When k0s takes over its node, the port is free after the kubelet has ended that pod, so
        // `follow_profile` tries again and reports it.
        self.controllers.follow(&profile).await.ok();
        let kubelet = self
            .start_kubelet(options, &search, &environment, &connection, &profile, containerd.as_ref())
            .await?;
        ready().await;

        if let Some(bundles) = bundles {
            self.tasks.spawn(async move { match bundles.follow().await {} });
        }
        let joined = async {
            connection.access.joined(paths).await?;
            std::future::pending::<Result<Infallible, WorkerError>>().await
        };
        let deprecations = async {
            if options.own_runtime.is_some() {
                return std::future::pending().await;
            }
            let node = options.kubelet.node_name();
            deprecations::follow(&connection.access, &connection.server, &node, &paths.containerd_socket())
                .await
        };
        let Worker { group, controllers, .. } = self;
        tokio::select! {
            ended = joined => ended,
            never = deprecations => match never {},
            never = follow_profile(&connection, &source, controllers, profile) => match never {},
            never = follow_configuration(group, containerd, kubelet) => match never {},
        }
    }

    /// Finds the credentials, and opens the port that the kubelet connects through. A controller's own API server is the nearest.
    async fn connect(&mut self, options: &Options, source: &Source) -> Result<Connection, WorkerError> {
        let access = ApiAccess::find(&options.paths, &options.kubelet.root_dir, &options.join)?;
        if matches!(options.join, Join::Controller { .. }) {
            let server = access.server().to_owned();
            return Ok(Connection { access, server });
        }
        // The controller that this node joined through may be gone. A profile from before the node joined is another cluster's.
        let last = source.cached().filter(|_| access.has_joined()).unwrap_or_default();
        self.controllers = ControllerPorts::of_worker(access.server_address(), &last.api_server_addresses);
        let port = self.controllers.open_for_kubelet().await?;
        Ok(Connection { access, server: format!("https://127.0.0.1:{port}") })
    }

    /// Starts containerd and imports the image bundles. Does nothing if the user has an own runtime.
    async fn start_containerd(
        &mut self,
        containerd: Option<&Containerd>,
        paths: &Paths,
        search: &SearchPath,
    ) -> Result<Option<Bundles>, WorkerError> {
        let Some(containerd) = containerd else { return Ok(None) };
        files::ensure_directory(&paths.images_dir(), Access::new(DIRECTORY_MODE))?;
        self.group.apply(vec![vec![containerd.component()?]]).await?;
        let mut bundles = Bundles {
            directory: paths.images_dir(),
            ctr: search.find("ctr")?,
            socket: paths.containerd_socket(),
            progress: Progress::default(),
        };
        bundles.update().await;
        Ok(Some(bundles))
    }

    async fn start_kubelet(
        &mut self,
        options: &Options,
        search: &SearchPath,
        environment: &[(String, String)],
        connection: &Connection,
        profile: &Profile,
        containerd: Option<&Containerd>,
    ) -> Result<ComponentSpec, WorkerError> {
        let own_runtime = options.own_runtime.clone();
        let socket = options.paths.containerd_socket();
        let runtime_endpoint = own_runtime.unwrap_or_else(|| format!("unix://{}", socket.display()));
        let credentials = connection.access.write_for_kubelet(&options.paths, &connection.server)?;
        let node_ips = match profile.dual_stack_enabled && !options.kubelet.names_addresses() {
            true => node_ip::of_both_families(profile.primary_address_family != "IPv6")?.to_vec(),
            false => Vec::new(),
        };
        let kubelet = options.kubelet.component(&Facts {
            paths: &options.paths,
            search,
            environment,
            profile: &profile.kubelet_configuration,
            node_ips,
            runtime_endpoint: &runtime_endpoint,
            credentials: &credentials,
            ca_certificate: &connection.access.ca_certificate(),
        })?;
        for overridden in &kubelet.overridden {
            tracing::warn!("{overridden}");
        }
        self.launcher.reclaim(&kubelet.component).await?;
        ports::check(&kubelet.ports)?;
        self.group.apply(stages(containerd, &kubelet.component)?).await?;
        Ok(kubelet.component)
    }

    /// Stops the kubelet, then containerd. Pods keep running.
    pub async fn stop(&mut self, within: Duration) -> Vec<StopError> {
        let errors = self.group.stop(within).await;
        self.tasks.shutdown().await;
        self.controllers.close().await;
        errors
    }
}

fn pause_image(profile: Option<&Profile>, options: &Options) -> String {
    let of_profile = profile.and_then(|profile| profile.pause_image.as_ref());
    of_profile.map_or_else(|| options.pause_image.clone(), |image| image.reference())
}

fn stages(
    containerd: Option<&Containerd>,
    kubelet: &ComponentSpec,
) -> Result<Vec<Vec<ComponentSpec>>, ContainerdError> {
    let containerd = containerd.map(Containerd::component).transpose()?;
    Ok(vec![containerd.into_iter().collect(), vec![kubelet.clone()]])
}

/// Follows changes of the cluster's controllers, and of the ports that lead to them. All else in the profile counts from the next start.
async fn follow_profile(
    connection: &Connection,
    source: &Source,
    controllers: &mut ControllerPorts,
    mut profile: Profile,
) -> Infallible {
    let mut pause = PORTS_AGAIN_AFTER;
    loop {
        pause = match controllers.follow(&profile).await {
            Ok(()) => PROFILE_EVERY,
            Err(error) => {
                tracing::error!("{error}: {}", error.source);
                PROFILE_EVERY.min(pause * 2)
            }
        };
        let changed = async {
            let client = connection.access.client(&connection.server).await.ok()?;
            source.changed(client, &profile).await
        };
        tokio::select! {
            Some(new) = changed => profile = new,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Restarts containerd when its configuration has changed, unless containerd refuses the new one.
async fn follow_configuration(
    group: &mut Group,
    containerd: Option<Containerd>,
    kubelet: ComponentSpec,
) -> Infallible {
    let Some(containerd) = containerd else { return std::future::pending().await };
    let generation = || containerd.component().map(|component| component.files_generation).ok();
    let mut applied = generation();
    let mut seen = applied;
    loop {
        tokio::time::sleep(CONFIG_LOOK_EVERY).await;
        let found = generation();
        let has_settled = found == seen;
        seen = found;
        if !has_settled || found == applied {
            continue;
        }
        applied = found;
        match check_configuration(&containerd.search, containerd.paths.containerd_config()).await {
            Ok(()) => {
                tracing::info!("containerd's configuration has changed: restarting it; pods keep running")
            }
            Err(reason) => {
                tracing::error!(
                    "containerd's configuration has changed and is not used, because it is invalid: {reason}"
                );
                continue;
            }
        }
        let changed = match stages(Some(&containerd), &kubelet) {
            Ok(stages) => group.apply(stages).await.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = changed {
            tracing::error!("cannot restart containerd with its new configuration: {error}");
        }
    }
}

/// Has containerd read its configuration without starting.
async fn check_configuration(search: &SearchPath, config: PathBuf) -> Result<(), String> {
    let program = search.find(crate::role::containerd::NAME).map_err(|error| error.to_string())?;
    let mut command = tokio::process::Command::new(program);
    command.arg("--config").arg(config).args(["config", "dump"]).stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await.map_err(|error| error.to_string())?;
    match output.status.success() {
        true => Ok(()),
        // Warnings come first.
        false => Err(String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or_default().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::net::Ipv4Addr;

    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::host::paths::PathChoices;
    use crate::supervise::{CgroupUse, LauncherConfig};

    #[tokio::test]
    async fn a_restarted_worker_reaches_another_controller_than_the_one_it_joined_through() {
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(dir.path().to_owned()), ..Default::default() };
        let paths = Paths::resolve(choices, false).unwrap();
        // Nothing listens on the port of a listener that is gone.
        let [gone, other] =
            [0; 2].map(|port| std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap());
        let [given, known] = [&gone, &other].map(|server| server.local_addr().unwrap());
        drop(gone);
        other.set_nonblocking(true).unwrap();
        let other = TcpListener::from_std(other).unwrap();
        let kubeconfig = format!(
            "clusters: [{{name: c, cluster: {{server: 'https://{given}', certificate-authority-data: AA==}}}}]"
        );
        fs::write(paths.kubelet_kubeconfig(), kubeconfig).unwrap();
        let profile =
            format!("name: worker-config-default-1.37\nprofile: {{apiServerAddresses: ['{known}']}}\n");
        fs::write(paths.profile_cache(), profile).unwrap();

        let state_dir = dir.path().join("processes");
        let launcher = Launcher::open(LauncherConfig { state_dir, cgroups: CgroupUse::Never }).unwrap();
        let source = Source { profile: "default".into(), release: "1.37".into(), paths: paths.clone() };
        let options = Options {
            join: Join::Cluster(None),
            kubelet: KubeletOptions { root_dir: paths.kubelet_dir(), ..Default::default() },
            profile: source.profile.clone(),
            release: source.release.clone(),
            own_runtime: None,
            pause_image: String::new(),
            iptables_mode: ModeChoice::Auto,
            containerd_log_level: String::new(),
            environment: Vec::new(),
            paths,
        };
        let mut worker = Worker::new(launcher);
        let connection = worker.connect(&options, &source).await.unwrap();
        let _client = TcpStream::connect(connection.server.trim_start_matches("https://")).await.unwrap();
        other.accept().await.unwrap();
    }
}
