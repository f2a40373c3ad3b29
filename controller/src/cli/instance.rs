//! Finds the controller that a command refers to: the running one, or the one that these flags would start.
//!
//! Invariant: a running instance, and then an installed service, wins over defaults, never over a flag.

use std::path::PathBuf;

use anyhow::Context;
use worker::host::instance::{self, Instance, RuntimeConfigSpec};
use worker::host::paths::{self, PathChoices, Paths};
use worker::status::client::AskError;

use crate::config::{self, HostAddresses, K0sConfig, Overrides, Source, StorageType};
use crate::datastore::moves::Moves;
use crate::machine::service::{self, Service};

pub struct Located {
    pub paths: Paths,
    /// The start options of the running instance, if one was found.
    running: Option<Box<RuntimeConfigSpec>>,
    /// Lock file at the usual place that belongs to another user, whose instance may be running.
    pub hidden: Option<PathBuf>,
}

/// Searches where the flags point to; without flags, at the usual places.
pub fn locate(choices: PathChoices) -> anyhow::Result<Located> {
    let given = Paths::resolve(choices.clone(), super::is_root())?;
    let mut hidden = None;
    for run_dir in run_dirs(&choices, &given) {
        let running = match instance::of_running_instance(&given.with_run_dir(run_dir))? {
            Instance::Running(running) => running,
            Instance::NotRunning => continue,
            Instance::Hidden { lock } => {
                // A data directory that was named may be another cluster's.
                hidden = hidden.or(choices.data_dir.is_none().then_some(lock));
                continue;
            }
        };
        let found = running.k0s_vars.paths();
        let is_another =
            found.data_dir != given.data_dir && !paths::same_file(&found.data_dir, &given.data_dir);
        if choices.data_dir.is_some() && is_another {
            continue;
        }
        let status_socket =
            if choices.status_socket.is_some() { given.status_socket } else { found.status_socket };
        let paths = Paths { status_socket, ..found };
        return Ok(Located { paths, running: Some(running), hidden: None });
    }
    let installed = Service::installed()
        .filter(|_| choices.data_dir.is_none())
        .and_then(|service| service.arguments().ok());
    let Some(arguments) = installed else { return Ok(Located { paths: given, running: None, hidden }) };
    let directory = |flag| service::value(&arguments, flag).map(PathBuf::from);
    let choices = PathChoices {
        data_dir: directory("data-dir"),
        run_dir: choices.run_dir.or_else(|| directory("run-dir")),
        ..choices
    };
    Ok(Located { paths: Paths::resolve(choices, super::is_root())?, running: None, hidden })
}

/// The run directory of an ordinary user's controller is below its data directory, also when root asks.
fn run_dirs(choices: &PathChoices, given: &Paths) -> Vec<PathBuf> {
    if choices.run_dir.is_some() {
        return vec![given.run_dir.clone()];
    }
    let mut dirs = vec![given.run_dir.clone()];
    for other in [paths::ROOT_RUN_DIR.into(), given.data_dir.join("run")] {
        if !dirs.contains(&other) {
            dirs.push(other);
        }
    }
    dirs
}

impl Located {
    /// Adds to an error of the status socket that another user's k0s may be running.
    pub fn unanswered(&self, error: AskError) -> anyhow::Error {
        match (&self.hidden, &error) {
            (Some(lock), AskError::NotRunning { .. }) => anyhow::anyhow!(
                "{error}, but {} belongs to another user: run this command as the user who runs k0s",
                lock.display()
            ),
            (None, AskError::NotRunning { .. })
                if Service::installed().is_some_and(|service| service.is_active().unwrap_or(false)) =>
            {
                anyhow::anyhow!(
                    "{error}, although its service is started: `k0s logs k0s -n 20` or the service manager shows why"
                )
            }
            _ => error.into(),
        }
    }

    /// The configuration of the running instance; without one, that of the file or the defaults.
    pub fn config(&self, source: &Source) -> anyhow::Result<K0sConfig> {
        let Some(running) = &self.running else { return self.config_of(source) };
        let document = serde_json::to_vec(&running.node_config).context("cannot copy the configuration")?;
        let loaded = config::LoadedConfig::parse(&document, &self.overrides(), &HostAddresses::detect()?);
        let mut config = loaded.context("cannot read the configuration of the running k0s")?.config;
        if let Some(target) = Moves::in_use(&self.paths) {
            config.spec.storage = target.applied_to(&config.spec.storage);
        }
        Ok(config)
    }

    /// That of the running instance, else that of the service.
    pub fn kubelet_dir(&self) -> PathBuf {
        let of_service = || {
            service::value(&Service::installed()?.arguments().ok()?, "kubelet-root-dir").map(PathBuf::from)
        };
        let running = self.running.as_ref().map(|running| running.k0s_vars.kubelet_root_dir.clone());
        running.or_else(of_service).unwrap_or_else(|| self.paths.kubelet_dir())
    }

    /// The configuration of a file, whatever runs.
    pub fn config_of(&self, source: &Source) -> anyhow::Result<K0sConfig> {
        Ok(config::LoadedConfig::load(source, &self.overrides(), &HostAddresses::detect()?)?.config)
    }

    fn overrides(&self) -> Overrides<'_> {
        Overrides { storage: None, default_storage: StorageType::Etcd, data_dir: &self.paths.data_dir }
    }
}
