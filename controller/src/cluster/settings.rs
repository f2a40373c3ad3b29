//! Facts about this controller that come from its flags and its machine. They are plain data, and do not change while it runs.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use worker::host::paths::Paths;

use crate::config::common::CommonSettings;
use crate::config::release::Kubernetes;
use crate::plan::Disableable;

/// Facts about this controller.
#[derive(Debug, Clone)]
pub(crate) struct ControllerSettings {
    pub paths: Paths,
    pub disabled: BTreeSet<Disableable>,
    /// True if other controllers may share the datastore, so that one of them must lead.
    pub has_peers: bool,
    /// No second controller can exist: the datastore is SQLite, or `--sole-controller` is given.
    pub is_sole: bool,
    /// `--witness`.
    pub is_witness: bool,
    /// The settings that must equal those of the other controllers. `None` on a witness, which has no API server.
    pub common: Option<CommonSettings>,
    /// The release that kube-apiserver reports. If it is `None`, k0s assumes the release that it was built for.
    pub kubernetes: Option<Kubernetes>,
    /// The path of `k0s.yaml`, which is reread for changes of `spec.registries`.
    pub config_file: Option<PathBuf>,
    /// True if the API server reaches nodes through konnectivity.
    pub has_konnectivity: bool,
    /// `--enable-dynamic-config`.
    pub has_dynamic_config: bool,
    /// Interval at which the cloud provider checks all nodes, or `None` if the cloud provider is disabled.
    pub cloud_provider_period: Option<Duration>,
    /// `None` if the metrics port is disabled.
    pub metrics_port: Option<u16>,
    /// The host name, which identifies this controller among the others.
    pub host_name: String,
    /// Name of this machine as a node, whether it runs pods or not.
    pub node_name: String,
    pub runs_pods: bool,
    pub backup: Option<crate::backup::Job>,

    /// Names of the arguments in `--kube-controller-manager-extra-args`.
    pub controller_manager_arguments: Vec<String>,
}

impl ControllerSettings {
    pub(crate) fn disables(&self, component: &str) -> bool {
        self.disabled.iter().any(|disabled| disabled.name() == component)
    }

    /// Returns this controller's identity in leases. The address distinguishes controllers that have the same host name.
    pub(super) fn identity(&self, address: std::net::IpAddr) -> String {
        format!("{}-{address}", self.host_name)
    }

    /// Name of this controller's ControlNode.
    pub(crate) fn control_node(&self) -> String {
        let given = std::env::var("AUTOPILOT_HOSTNAME").ok().filter(|name| !name.is_empty());
        given.unwrap_or_else(|| self.node_name.clone())
    }
}
