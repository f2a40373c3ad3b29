//! The worker role: joins the cluster and runs its pods with containerd and the kubelet.
//!
//! ```text
//! kernel, iptables ─► connection ─► containerd ─► image bundles ─┬─► name claim ─► kubelet ─► readiness
//!                          └─► controller ports ─► worker profile ┘
//! ```
//! A start has three steps, each in its own module: `resolved` completes the [`Config`], `assembly` starts containerd and gets the worker
//! profile, and `running` starts the kubelet and keeps the node working. [`Worker::stop`] defines the order in which the parts stop.
//!
//! Invariant: only a shutdown of the machine stops the pods. Stopping, killing or restarting k0s, containerd or the kubelet leaves the pods
//! running, and the next start finds them again. The crate `controller` runs this role in the same process as a control plane, or alone.

mod assembly;
pub mod bootstrap;
mod certificates;
mod changes;
mod check_links;
mod config;
mod connection;
pub mod containerd;
pub mod controller_health;
mod controller_ports;
mod deprecations;
mod dns_relay;
mod failures;
pub mod identity;
pub mod images;
pub mod iptables;
mod jitter;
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
mod pod_dns;
mod pod_range;
pub mod profile;
pub mod readiness;
mod registration;
mod registries;
#[doc(hidden)]
pub mod replaced_cas;
mod resolv_conf;
mod resolved;
mod running;
mod runtime;
mod selinux;
mod server_name;
#[doc(hidden)]
pub mod shared_address;
mod shutdown;
mod system_images;
mod trust;

use std::convert::Infallible;
use std::time::Duration;

use tokio::task::JoinSet;

pub use crate::compat::role::{OWN_RELEASE, Options};
pub use crate::host::api_client;
use crate::host::executables::MissingExecutable;
use crate::host::files::FileError;
use crate::host::ports::PortInUse;
use crate::status::problems::{Reporter, Severity};
use crate::supervise::{Group, Launcher, OrphanError, StartError, StatusBoard, StopError};
use bootstrap::AccessError;
pub use config::Config;
use connection::Connection;
use containerd::ContainerdError;
use containerd::client::Client;
use controller_ports::{ControllerPorts, ListenError};
use identity::InvalidName;
use kubelet::KubeletError;
use network::MissingFamily;
use profile::ProfileError;
use readiness::Refresh;
use resolved::Resolved;
use runtime::RuntimeError;
#[doc(hidden)]
pub use system_images::release_of;

/// Time in which a healthy node becomes ready, even on a slow machine. A longer wait is reported as an error.
const START_USUALLY_WITHIN: Duration = Duration::from_secs(120);
/// The kubelet starts after containerd, and stops before it.
const KUBELET_STAGE: usize = 1;

const DIRECTORY_MODE: u32 = 0o755;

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

/// Runs the processes of a worker. Dropping it kills those processes, but not the pods.
#[derive(Debug)]
pub struct Worker {
    launcher: Launcher,
    group: Group,
    controllers: ControllerPorts,
    /// Parts of the worker inside this process.
    tasks: JoinSet<()>,
    /// Reports a problem from the beginning of the start until the node is ready.
    readiness: Reporter,
    refresh: Refresh,
    /// `None` before the first start.
    runtime: Option<Client>,
    /// The value given to `set_selinux`, a method kept for compatibility. Only `compat` uses this field.
    pub(crate) compat_has_selinux: bool,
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
            runtime: None,
            compat_has_selinux: false,
        }
    }

    /// Marks the machine as starting, so that it does not count as ready before [`Worker::run_with`] has begun.
    #[doc(hidden)]
    pub fn report_start(&self) {
        self.readiness.report(Severity::Waiting, "starting", "");
    }

    /// Returns the handle with which the status server requests an immediate check of the node's readiness.
    pub fn refresh(&self) -> Refresh {
        self.refresh.clone()
    }

    /// The status of containerd and the kubelet.
    pub fn board(&self) -> StatusBoard {
        self.group.board()
    }

    /// Starts everything, calls `ready` when the kubelet runs, and keeps the node running. If this future is dropped, the processes
    /// keep running until [`Worker::stop`].
    ///
    /// # Errors
    /// If this node cannot join, or a part does not start. Later failures are logged and repaired.
    pub async fn run_with(
        &mut self,
        config: &Config,
        ready: impl AsyncFnOnce(),
    ) -> Result<Infallible, WorkerError> {
        self.report_start();
        let resolved = Resolved::new(config)?;
        self.runtime = Some(config.runtime_client());
        assembly::prepare_machine(&resolved)?;
        let connection = Connection::open(config, &resolved.source, &mut self.controllers).await?;

        // All further steps need the API, so unhealthy controllers are avoided from here on.
        let access = connection.access.clone();
        let health = Box::pin(self.controllers.follow_health(&access));
        let node = async {
            let (node, managed) = self.assemble(&resolved, connection).await?;
            self.run_assembled(&node, managed, ready).await
        };
        tokio::select! {
            ended = node => ended,
            never = health => match never {},
        }
    }

    /// Stops the kubelet, then containerd, then the tasks, and last the ports that lead to the controllers. Pods keep running,
    /// unless the machine shuts down.
    pub async fn stop(&mut self, within: Duration) -> Vec<StopError> {
        if let Some(runtime) = &self.runtime
            && shutdown::is_under_way().await
        {
            // Stop the kubelet first, or it would start the containers again.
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
