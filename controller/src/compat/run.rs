//! Released items of `controller::run`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ::worker::host::paths::Paths;
use ::worker::role;

use super::config::ClusterConfig;
use crate::config;
use crate::datastore::upstream_etcd::TakeoverError;
use crate::join::entry::TokenSource;
use crate::plan::Disableable;
use crate::plan::log_levels::LogLevels;
use crate::run::{self, ControllerOptions, NodeError, RunError};

/// Options of `k0s controller`.
#[derive(Debug)]
pub struct Options {
    pub paths: Paths,
    pub config: ClusterConfig,
    /// The datastore that `config.spec.storage` describes.
    pub datastore: config::Datastore,
    /// Nice value of the datastore's threads that serve requests.
    pub datastore_nice: i32,
    /// The configuration file, which may be the default file even if that does not exist. `None` for standard input.
    pub config_file: Option<PathBuf>,
    pub host: config::HostAddresses,
    pub log_levels: LogLevels,
    pub disabled: BTreeSet<Disableable>,
    pub controller_manager_extra_args: BTreeMap<String, String>,
    pub api_server_stop_timeout: Option<Duration>,
    /// True if no other node can join.
    pub single: bool,
    /// `None` runs no pods on this machine.
    pub worker: Option<role::Options>,
    /// `--enable-dynamic-config`.
    pub has_dynamic_config: bool,
    /// Time after which the cloud provider checks all nodes again; `None` runs no cloud provider.
    pub cloud_provider_period: Option<Duration>,
    /// `None` serves no metrics.
    pub metrics_port: Option<u16>,
    /// When the process began, to log how long the start took.
    pub started: Instant,
    /// The command that lists the new cluster's namespaces, for the log.
    pub next_command: String,
    /// The token of a cluster to join.
    pub token: Option<TokenSource>,
    /// False if the configuration or the token comes from standard input, which can be read only once.
    pub is_repeatable: bool,
}

impl Options {
    pub(super) fn to_living(&self) -> ControllerOptions {
        ControllerOptions {
            paths: self.paths.clone(),
            config: self.config.to_living(),
            datastore: self.datastore.clone(),
            datastore_nice: self.datastore_nice,
            config_file: self.config_file.clone(),
            host: self.host.clone(),
            log_levels: self.log_levels.clone(),
            disabled: self.disabled.clone(),
            controller_manager_extra_args: self.controller_manager_extra_args.clone(),
            api_server_stop_timeout: self.api_server_stop_timeout,
            single: self.single,
            worker: self.worker.clone().map(role::Config::from),
            has_dynamic_config: self.has_dynamic_config,
            cloud_provider_period: self.cloud_provider_period,
            metrics_port: self.metrics_port,
            started: self.started,
            next_command: self.next_command.clone(),
            token: self.token.clone(),
            is_repeatable: self.is_repeatable,
            node_name: None,
            node_address: None,
            has_old_storage: false,
            is_sole: false,
            is_witness: false,
            has_strict_node_names: false,
        }
    }
}

/// Runs a controller until a signal asks it to stop. That is the only way to return without an error.
pub async fn until_signal(options: &Options) -> Result<(), RunError> {
    super::datastore::remember_member_name(&options.config.spec.storage.etcd);
    run::controller(&options.to_living()).await.map_err(released)
}

/// Converts an error to the variant that earlier releases have returned for the same failure.
fn released(error: NodeError) -> RunError {
    let takeover = match error {
        NodeError::Run(error) => return error,
        NodeError::ClockSetBack => return RunError::Restart,
        NodeError::Skew(reason) => TakeoverError::Skew(reason),
        NodeError::SecretsElsewhere { .. } => TakeoverError::Move(error.to_string()),
    };
    RunError::Datastore(takeover.into())
}

/// `--init-only`: makes directories, certificates and kubeconfigs, and checks that every executable exists.
pub async fn initialise(options: &Options) -> Result<(), RunError> {
    run::init_only(&options.to_living()).await
}

pub mod check {
    use super::Options;
    use crate::plan::check::Findings;
    use crate::run::check;

    /// Checks the configuration together with the flags.
    pub fn settings(options: &Options) -> Findings {
        check::of_settings(&options.to_living())
    }

    pub mod machine {
        use super::{Options, check};
        use crate::join::entry::TokenSource;

        /// Runs all checks of this machine except the pre-flight checks. `token` is the join token that the start will use.
        pub async fn controller(options: &Options, token: Option<&TokenSource>) -> Vec<String> {
            check::machine::of_controller(&options.to_living(), token).await
        }

        /// Returns the configured listen addresses that this machine does not have.
        pub fn addresses(options: &Options) -> Vec<String> {
            check::machine::missing_addresses(&options.to_living())
        }
    }

    pub mod programs {
        use super::{Options, check};

        /// Returns the errors that the control plane's programs report about their arguments.
        pub async fn controller(options: &Options) -> Vec<String> {
            check::programs::of_controller(&options.to_living()).await
        }

        /// Returns the error that the kubelet reports about its arguments, if any.
        pub async fn worker(options: &::worker::role::Options) -> Option<String> {
            check::programs::of_worker(&options.clone().into()).await
        }
    }
}

pub mod worker {
    use super::{Instant, RunError, TokenSource, role};
    use crate::run::worker::{WorkerOptions, until_signal};

    #[derive(Debug)]
    pub struct Options {
        pub role: role::Options,
        /// Source of the join token, which the status must not show.
        pub token: Option<TokenSource>,
        /// When the process began, to log how long the start took.
        pub started: Instant,
    }

    /// Runs a worker until a signal asks it to stop. That is the only way to return without an error.
    pub async fn run(options: &Options) -> Result<(), RunError> {
        let living = WorkerOptions {
            role: options.role.clone().into(),
            metrics_port: None,
            token: options.token.clone(),
            started: options.started,
        };
        until_signal(&living).await.map_err(super::released)
    }
}
