//! Brings a node to the point where its kubelet can start: prepares the machine, starts containerd, imports the image bundles, and gets
//! the worker profile.
//!
//! This is the second step of a start. The processes belong to the [`Worker`], so after a failed step [`Worker::stop`] stops them.

use serde_json::{Map, Value};
use tokio::sync::watch;

use super::connection::Connection;
use super::containerd::{Containerd, database};
use super::images::{Bundles, Progress};
use super::kubelet::{self, Kubelet};
use super::machine::Machine;
use super::network::{self, Family};
use super::profile::NodeProfile;
use super::resolved::Resolved;
use super::runtime::Runtime;
use super::system_images::choose_pause_image;
use super::{DIRECTORY_MODE, Worker, WorkerError, iptables, kernel, selinux};
use crate::host::files::{self, Access};

/// A node that reaches its cluster and has its worker profile. The tasks of a running node share it.
pub(super) struct Assembled<'a> {
    pub resolved: &'a Resolved<'a>,
    pub connection: Connection,
    /// The worker profile at the start.
    pub profile: NodeProfile,
    /// The profile's KubeletConfiguration. Only `follow_profile` changes it.
    pub settings: watch::Sender<Map<String, Value>>,
    /// True if the newest worker profile says that the controllers run k0s's cloud provider. Only `follow_profile` changes this value.
    pub has_own_cloud_provider: watch::Sender<bool>,
}

/// The containerd that k0s runs, with its image bundles. It does not exist if the user runs their own container runtime.
pub(super) struct ManagedRuntime {
    pub runtime: Runtime,
    pub bundles: Bundles,
}

impl Assembled<'_> {
    /// Writes the kubelet's files, and describes its process.
    pub fn kubelet(&self, machine: &Machine<'_>) -> Result<Kubelet, WorkerError> {
        self.resolved.kubelet(&self.connection, machine, &self.settings.borrow())
    }
}

/// Sets up SELinux, the kernel and iptables. Fails before changing anything if the kubelet executable is missing.
pub(super) fn prepare_machine(Resolved { config, search, .. }: &Resolved<'_>) -> Result<(), WorkerError> {
    search.find(kubelet::NAME)?;
    match config.has_selinux {
        true => selinux::turn_on(&config.paths, search)?,
        false => selinux::turn_off(&config.paths)?,
    }
    kernel::prepare();
    iptables::provide(config.iptables_mode, search, &config.paths.staged_bin_dir())?;
    Ok(())
}

impl Worker {
    pub(super) async fn assemble<'a>(
        &mut self,
        resolved: &'a Resolved<'a>,
        mut connection: Connection,
    ) -> Result<(Assembled<'a>, Option<ManagedRuntime>), WorkerError> {
        // Images are imported while the cluster prepares the profile.
        let (profile, mut managed) =
            futures::future::try_join(connection.profile(&resolved.source), self.start_containerd(resolved))
                .await?;
        if let Some(ManagedRuntime { runtime, .. }) = &mut managed {
            choose_pause_image(runtime, Some(&profile), resolved.config).await;
            runtime.apply(&mut self.group).await?;
        }
        if network::families(&profile).contains(&Family::Ipv6) {
            kernel::forward_ipv6();
        }
        // An error is ignored here, because `follow_profile` retries and reports it. Upstream's load balancer is a pod, so when
        // k0s takes over an upstream node, the port is free only after the kubelet has stopped that pod.
        self.controllers.follow(&profile).await.ok();
        files::ensure_directory(&resolved.config.paths.kubelet_run_dir(), Access::new(DIRECTORY_MODE))?;
        let settings = watch::Sender::new(profile.kubelet_configuration.clone());
        let has_own_cloud_provider = watch::Sender::new(profile.has_own_cloud_provider);
        Ok((Assembled { resolved, connection, profile, settings, has_own_cloud_provider }, managed))
    }

    /// Starts containerd and imports the image bundles.
    async fn start_containerd(
        &mut self,
        resolved: &Resolved<'_>,
    ) -> Result<Option<ManagedRuntime>, WorkerError> {
        let Some(mut runtime) = resolved.containerd().map(Runtime::new) else { return Ok(None) };
        database::repair(&runtime.containerd).await?;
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
        if choose_pause_image(&mut runtime, resolved.source.read_cache().as_ref(), resolved.config).await {
            runtime.apply(&mut self.group).await?;
        }
        Ok(Some(ManagedRuntime { runtime, bundles }))
    }
}
