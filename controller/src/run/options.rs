//! Options of `k0s controller`: plain data, put together by `cli` from flags and the configuration file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use worker::host::paths::Paths;
use worker::role;

use crate::config::{self, K0sConfig};
use crate::join::entry::TokenSource;
use crate::plan::Disableable;
use crate::plan::log_levels::LogLevels;

/// Options of `k0s controller`.
#[derive(Debug)]
pub(crate) struct ControllerOptions {
    pub paths: Paths,
    pub config: K0sConfig,
    /// The datastore that `config.spec.storage` describes.
    pub datastore: config::Datastore,
    /// True if the cluster has moved away from the storage in `k0s.yaml`. `config` and `datastore` then have the new storage.
    pub has_old_storage: bool,
    /// Nice value of the datastore's threads that serve requests.
    pub datastore_nice: i32,
    /// The path of the configuration file. The default path is set even if no file exists there. `None` for standard input.
    pub config_file: Option<PathBuf>,
    pub host: config::HostAddresses,
    /// `--node-name`.
    pub node_name: Option<String>,
    /// The first address of `--node-ip`. The field `host` also uses it as this machine's address.
    pub node_address: Option<std::net::IpAddr>,
    pub log_levels: LogLevels,
    pub disabled: BTreeSet<Disableable>,
    pub controller_manager_extra_args: BTreeMap<String, String>,
    pub api_server_stop_timeout: Option<Duration>,
    /// True if no other node can join.
    pub single: bool,
    /// `--sole-controller`.
    pub is_sole: bool,
    /// `--witness`.
    pub is_witness: bool,
    /// `--strict-node-names`.
    pub has_strict_node_names: bool,
    /// The configuration of the worker role. `None` if this machine runs no pods.
    pub worker: Option<role::Config>,
    /// `--enable-dynamic-config`.
    pub has_dynamic_config: bool,
    /// Time after which the cloud provider checks all nodes again. `None` disables the cloud provider.
    pub cloud_provider_period: Option<Duration>,
    /// `None` disables the metrics port.
    pub metrics_port: Option<u16>,
    /// The time at which the process began. It is used to log how long the start took.
    pub started: Instant,
    /// The command that lists the new cluster's namespaces, for the log.
    pub next_command: String,
    /// The token of a cluster to join.
    pub token: Option<TokenSource>,
    /// True if k0s can restart with the same arguments. False if the configuration or the token comes from standard input, which
    /// can be read only once.
    pub is_repeatable: bool,
}

impl ControllerOptions {
    /// True if no second controller can exist.
    pub(super) fn is_only_controller(&self) -> bool {
        self.is_sole || !self.datastore.kind().is_shared()
    }

    /// True if other controllers can join this one.
    pub(super) fn serves_join_api(&self) -> bool {
        !self.single
            && self.datastore.kind().is_shared()
            && !self.disabled.iter().any(|disabled| disabled.name() == "control-api")
    }
}
