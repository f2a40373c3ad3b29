//! The worker's configuration, completed with the values that follow from it on this machine. Also builds the specs of containerd
//! and the kubelet.
//!
//! This is the first step of a start. It starts no process, and does not need the cluster.

use std::path::PathBuf;

use serde_json::{Map, Value};

use super::connection::Connection;
use super::containerd::Containerd;
use super::identity::{self, InvalidName};
use super::kubelet::{Facts, Kubelet};
use super::machine::Machine;
use super::profile::Source;
use super::{Config, WorkerError, system_images};
use crate::host::executables::SearchPath;

pub(super) struct Resolved<'a> {
    pub config: &'a Config,
    /// Name of the node.
    pub name: String,
    pub search: SearchPath,
    pub source: Source,
    /// Environment variables. containerd and the kubelet inherit some of them.
    environment: Vec<(String, String)>,
}

impl<'a> Resolved<'a> {
    pub fn new(config: &'a Config) -> Result<Resolved<'a>, InvalidName> {
        let name = config.kubelet.node_name();
        identity::check_name(&name)?;
        let search = SearchPath::of(&config.paths);
        let environment = search.in_environment(config.environment.clone());
        Ok(Resolved { config, name, search, source: config.profile_source(), environment })
    }

    /// The directories in which containerd and the kubelet look for programs.
    pub fn path_of_components(&self) -> Vec<PathBuf> {
        let variables = self.environment.iter().filter(|(name, _)| name == "PATH");
        let inherited = variables.flat_map(|(_, path)| std::env::split_paths(path));
        [self.config.paths.staged_bin_dir()].into_iter().chain(inherited).collect()
    }

    /// Describes containerd with the pause image of the last start. `None` if the user runs a container runtime.
    pub fn containerd(&self) -> Option<Containerd> {
        let config = self.config;
        config.own_runtime.is_none().then(|| Containerd {
            paths: config.paths.clone(),
            search: self.search.clone(),
            log_level: config.containerd_log_level.clone(),
            environment: self.environment.clone(),
            pause_image: system_images::pause(
                self.source.read_cache().as_ref(),
                config,
                &system_images::configured(config),
            ),
        })
    }

    /// Writes the kubelet's files, and describes its process. `settings` is the KubeletConfiguration of the worker profile.
    pub fn kubelet(
        &self,
        connection: &Connection,
        machine: &Machine<'_>,
        settings: &Map<String, Value>,
    ) -> Result<Kubelet, WorkerError> {
        let Connection { access, server, .. } = connection;
        Ok(self.config.kubelet.component(&Facts {
            paths: &self.config.paths,
            search: &self.search,
            environment: &self.environment,
            profile: settings,
            node_ips: machine.addresses.clone(),
            node_name: &machine.name,
            resolv_conf: machine.resolv_conf.as_deref(),
            runtime_endpoint: &self.config.runtime_endpoint(),
            credentials: &access.write_for_kubelet(&self.config.paths, server)?,
            ca_certificate: &access.ca_certificate(),
        })?)
    }
}
