//! The configuration of the worker role, as plain data. `controller` makes it from its command line.
//!
//! Settings that the cluster chooses for its nodes are not here, but in the worker profile.

use std::path::Path;

use super::bootstrap::Join;
use super::containerd::client::Client;
use super::iptables::ModeChoice;
use super::kubelet::KubeletOptions;
use super::profile::Source;
use crate::host::paths::Paths;

/// The configuration of a worker. Other crates create it with `Config::from(Options)`, and then set the remaining fields.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    pub paths: Paths,
    pub join: Join,
    pub kubelet: KubeletOptions,
    /// Name of the worker profile.
    pub profile: String,
    /// Minor release of Kubernetes: `1.37`.
    pub kubernetes_minor: String,
    /// The number after `+k0s.` in the running release. A later release's pause image is used only if no other pause image exists.
    pub k0s_number: Option<u32>,
    /// URL of the user's own container runtime; `None` runs containerd.
    pub own_runtime: Option<String>,
    /// The pause image to use until the worker profile is known.
    pub pause_image: String,
    pub iptables_mode: ModeChoice,
    pub containerd_log_level: String,
    /// `--selinux`: containerd confines containers with SELinux.
    pub has_selinux: bool,
    /// The environment variables of k0s. Components inherit some of them.
    pub environment: Vec<(String, String)>,
}

impl Config {
    pub(super) fn profile_source(&self) -> Source {
        Source {
            profile: self.profile.clone(),
            release: self.kubernetes_minor.clone(),
            paths: self.paths.clone(),
        }
    }

    /// URL of the container runtime's socket.
    pub(super) fn runtime_endpoint(&self) -> String {
        self.own_runtime
            .clone()
            .unwrap_or_else(|| format!("unix://{}", self.paths.containerd_socket().display()))
    }

    pub(super) fn runtime_client(&self) -> Client {
        Client::new(Path::new(self.runtime_endpoint().trim_start_matches("unix://")))
    }
}
