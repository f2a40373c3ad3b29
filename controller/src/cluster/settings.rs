//! Facts about this controller that its flags and its machine give.

use std::collections::BTreeSet;
use std::time::Duration;

use worker::host::paths::Paths;

use crate::config::release::Kubernetes;
use crate::datastore::members::Members;
use crate::kubernetes::election::Elections;
use crate::plan::Disableable;

/// Facts about this controller.
#[derive(Debug, Clone)]
pub struct ControllerSettings {
    pub paths: Paths,
    pub disabled: BTreeSet<Disableable>,
    /// True if other controllers may share the datastore, so that one of them must lead.
    pub has_peers: bool,
    pub elections: Elections,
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
    pub backup: Option<crate::backup::Scheduled>,
    /// `None` unless the datastore is a raft group.
    pub members: Option<Members>,
    /// Names of the arguments in `--kube-controller-manager-extra-args`.
    pub controller_manager_arguments: Vec<String>,
}

/// Further facts about this controller. [`ControllerSettings`] and `run::Options` are public, so they cannot gain fields.
#[derive(Debug, Clone, Default)]
pub(crate) struct Setup {
    /// `--strict-node-names`.
    pub has_strict_node_names: bool,
    /// `--selinux`.
    pub has_selinux: bool,
    /// No second controller can exist: the datastore is SQLite, or `--sole-controller` is given.
    pub is_sole: bool,
    /// `--witness`.
    pub is_witness: bool,
    /// The release that kube-apiserver has named. Without it, k0s assumes the one that it was built for.
    pub kubernetes: Option<Kubernetes>,
    /// The earlier minor release that k0s has the components emulate.
    pub emulated: tokio::sync::watch::Sender<Option<u32>>,
    pub config_file: Option<std::path::PathBuf>,
    /// The cluster has moved away from the storage that the configuration names.
    pub has_old_storage: bool,
    /// Replaces [`ControllerSettings::members`], which is that of the start.
    pub datastore: Option<tokio::sync::watch::Receiver<crate::datastore::InUse>>,
    /// `--metrics-port` of `k0s worker`.
    pub worker_metrics_port: Option<u16>,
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
