//! Facts about this controller that its flags and its machine give. They are plain data, and do not change while it runs.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use worker::host::paths::Paths;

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
    /// `--strict-node-names`.
    pub has_strict_node_names: bool,
    /// The release that kube-apiserver has named. Without it, k0s assumes the one that it was built for.
    pub kubernetes: Option<Kubernetes>,
    /// The file whose `spec.registries` is followed.
    pub config_file: Option<PathBuf>,
    /// True if the API server reaches nodes through konnectivity.
    pub has_konnectivity: bool,
    /// `--enable-dynamic-config`.
    pub has_dynamic_config: bool,
    /// Time after which the cloud provider checks all nodes again; `None` runs no cloud provider.
    pub cloud_provider_period: Option<Duration>,
    /// `None` serves no metrics.
    pub metrics_port: Option<u16>,
    /// Names this controller among the others.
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

    /// Names this controller in leases. The address tells controllers apart that have the same host name.
    pub(super) fn identity(&self, address: std::net::IpAddr) -> String {
        format!("{}-{address}", self.host_name)
    }

    /// Name of this controller's ControlNode.
    pub(crate) fn control_node(&self) -> String {
        let given = std::env::var("AUTOPILOT_HOSTNAME").ok().filter(|name| !name.is_empty());
        given.unwrap_or_else(|| self.node_name.clone())
    }
}
