//! Released items of `controller::backup`.

use std::convert::Infallible;
use std::path::Path;

use worker::host::paths::Paths;

use super::config::{Backup, ClusterConfig};
use crate::backup::condition::Monitor;
use crate::backup::{Job, saved_configuration};
use crate::config::{BackupSpec, HostAddresses};

/// Everything that a controller needs to take backups.
#[derive(Debug, Clone)]
pub struct Scheduled {
    pub paths: Paths,
    pub settings: Backup,
    /// The content of `k0s.yaml` in each archive.
    pub configuration: String,
}

impl Scheduled {
    pub async fn run(&self) -> Infallible {
        self.to_living(BackupSpec::default()).run(&Monitor::default()).await
    }

    /// `rest` provides the settings that [`Backup`] lacks.
    pub(super) fn to_living(&self, rest: BackupSpec) -> Job {
        Job {
            paths: self.paths.clone(),
            settings: self.settings.over(rest),
            configuration: self.configuration.clone(),
            config_file: None,
            own_stacks: Vec::new(),
        }
    }
}

/// Returns the configuration as it is stored in a backup, or `None` for an external etcd, which k0s cannot back up.
pub fn configuration(config: &ClusterConfig, host: &HostAddresses, data_dir: &Path) -> Option<String> {
    saved_configuration(&config.to_living(), host, data_dir)
}
