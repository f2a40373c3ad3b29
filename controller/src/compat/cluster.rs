//! Released items of `controller::cluster`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kine_rs::backend::SqlHealth;
use tokio::sync::watch;
use worker::host::paths::Paths;

use super::backup::Scheduled;
use super::config::ClusterConfig;
use crate::backup::Job;
use crate::cluster::{self, ControllerSettings, desired, task};
use crate::config::{Datastore, K0sConfig};
use crate::datastore::InUse;
use crate::datastore::members::Members;
use crate::health::monitoring::Activity;
use crate::kubernetes::election::Elections;
use crate::plan::Disableable;
use crate::run::parts;

/// Facts about this controller.
#[derive(Debug, Clone)]
pub struct Settings {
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
    /// The name that identifies this controller among the other controllers.
    pub host_name: String,
    /// Name of this machine as a node, whether it runs pods or not.
    pub node_name: String,
    pub runs_pods: bool,
    pub backup: Option<Scheduled>,
    /// `None` unless the datastore is a raft group.
    pub members: Option<Members>,
    /// Names of the arguments in `--kube-controller-manager-extra-args`.
    pub controller_manager_arguments: Vec<String>,
}

/// State of the cluster that the components of every controller depend on.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Desired {
    pub config: Arc<ClusterConfig>,
    /// The number of running controllers.
    pub controllers: u32,
}

/// The controller's handle to the task that [`new`] returns.
#[derive(Debug)]
pub struct Handle(task::Handle);

/// The task does nothing until [`Handle::use_new_credentials`] is called.
pub fn new(config: Arc<ClusterConfig>, settings: Settings) -> (Handle, impl Future<Output = ()> + Send) {
    let config = Arc::new(config.to_living());
    let shared = settings.shared(&config);
    let settings = settings.into_living(&config);
    let (handle, task) = task::new(config, settings, shared, parts::table());
    (Handle(handle), task)
}

impl Settings {
    fn shared(&self, config: &K0sConfig) -> task::Shared {
        // An approximate `Datastore` is enough, because the task's parts check only whether the datastore is a raft group.
        let peer_address = config.spec.storage.etcd.peer_address.clone();
        let datastore = match self.members {
            Some(_) => Datastore::Raft { peer_address, force_new_cluster: false },
            None => Datastore::Sqlite { file: self.paths.database() },
        };
        task::Shared {
            activity: Activity::default(),
            elections: self.elections.clone(),
            emulated: watch::Sender::default(),
            in_use: watch::channel(InUse::new(datastore, SqlHealth::default())).1,
            members: self.members.clone().unwrap_or_else(|| Members::of(&self.paths.datastore_socket())),
        }
    }

    fn into_living(self, config: &K0sConfig) -> ControllerSettings {
        let backup = self.backup.map(|scheduled| Job {
            own_stacks: cluster::own_stacks(config),
            ..scheduled.to_living(config.spec.backup.clone().unwrap_or_default())
        });
        ControllerSettings {
            paths: self.paths,
            disabled: self.disabled,
            has_peers: self.has_peers,
            is_sole: false,
            is_witness: false,
            common: None,
            kubernetes: None,
            config_file: None,
            has_konnectivity: self.has_konnectivity,
            has_dynamic_config: self.has_dynamic_config,
            cloud_provider_period: self.cloud_provider_period,
            metrics_port: self.metrics_port,
            host_name: self.host_name,
            node_name: self.node_name,
            runs_pods: self.runs_pods,
            backup,
            controller_manager_arguments: self.controller_manager_arguments,
        }
    }
}

impl Desired {
    fn of(living: desired::Desired) -> Desired {
        Desired { config: Arc::new(ClusterConfig::of(&living.config)), controllers: living.controllers }
    }
}

impl Handle {
    /// Call it when the API server is ready, and after each renewal of the administrator's certificate.
    pub fn use_new_credentials(&self) {
        self.0.use_new_credentials();
    }

    /// Waits until the configuration with which the components start is known. Cancel safe.
    pub async fn first(&mut self) -> Desired {
        Desired::of(self.0.first().await)
    }

    /// Waits until the desired state changes, so that the components' arguments must be computed again. Cancel safe.
    pub async fn changed(&mut self) -> Desired {
        Desired::of(self.0.changed().await)
    }

    /// Reports on the ClusterConfig object that a component does not start with the desired configuration.
    pub fn refuse(&self, reason: String) {
        self.0.refuse(reason);
    }

    /// Makes the task give up its leases and end.
    pub fn stop(&mut self) {
        self.0.stop();
    }
}
