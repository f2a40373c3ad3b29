//! Finds the k0s that a command refers to: the running instance, or the instance that the command's flags would start.
//!
//! Invariant: the order of precedence is a flag, then a running instance, then an installed service, then the defaults.
//! The module `situation` describes what was found: the role of this machine, the state of k0s, and this user's permission.

mod situation;

use std::path::{Path, PathBuf};

use anyhow::Context;
use worker::host::instance::{self, Instance, RuntimeConfigSpec};
use worker::host::paths::{self, PathChoices, Paths};

pub use self::situation::{Role, Situation, State, is_locked};
use crate::config::{self, HostAddresses, K0sConfig, Overrides, Source, StorageType};
use crate::datastore::moves::Moves;
use crate::machine::service::{self, Service};

pub struct Located {
    pub paths: Paths,
    /// The start options of the running instance, if one was found.
    running: Option<Box<RuntimeConfigSpec>>,
    /// A lock file in the usual directory, if that file belongs to another user. That user's k0s may be running.
    pub hidden: Option<PathBuf>,
    /// The directories that the command line has named.
    choices: PathChoices,
}

/// Looks for a k0s instance in the directories that the flags name, or else in the usual directories.
pub fn locate(choices: PathChoices) -> anyhow::Result<Located> {
    let given = Paths::resolve(choices.clone(), super::is_root())?;
    let mut hidden = None;
    for run_dir in run_dirs(&choices, &given) {
        let running = match instance::of_running_instance(&given.with_run_dir(run_dir))? {
            Instance::Running(running) => running,
            Instance::NotRunning => continue,
            Instance::Hidden { lock } => {
                // Ignore the lock if --data-dir was given, because the named directory may belong to a different cluster than the lock.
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
        return Ok(Located { paths, running: Some(running), hidden: None, choices });
    }
    let installed = Service::installed()
        .filter(|_| choices.data_dir.is_none())
        .and_then(|service| service.arguments().ok());
    let Some(arguments) = installed else {
        return Ok(Located { paths: given, running: None, hidden, choices });
    };
    let directory = |flag| service::value(&arguments, flag).map(PathBuf::from);
    let of_service = PathChoices {
        data_dir: directory("data-dir"),
        run_dir: choices.run_dir.clone().or_else(|| directory("run-dir")),
        ..choices.clone()
    };
    Ok(Located { paths: Paths::resolve(of_service, super::is_root())?, running: None, hidden, choices })
}

/// Returns the run directories to search. A non-root controller has its run directory inside its data directory, so root
/// searches there too.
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

/// Formats a flag and its path for a shell command, with a leading space.
pub fn argument(flag: &str, path: &Path) -> String {
    let text = path.to_string_lossy();
    format!(" --{flag} {}", shlex::try_quote(&text).expect("a path has no null byte"))
}

impl Located {
    /// Returns the flags that another command needs to find the same k0s, with a leading space.
    pub fn flags(&self) -> String {
        let PathChoices { data_dir, run_dir, status_socket, .. } = &self.choices;
        let given = [("data-dir", data_dir), ("run-dir", run_dir), ("status-socket", status_socket)];
        given.into_iter().filter_map(|(flag, path)| Some(argument(flag, path.as_ref()?))).collect()
    }

    /// Returns the installed service, unless it runs k0s on another data directory.
    pub fn service(&self) -> Option<Service> {
        let service = Service::installed()?;
        let Ok(arguments) = service.arguments() else {
            return self.choices.data_dir.is_none().then_some(service);
        };
        let data_dir = service::value(&arguments, "data-dir");
        let data_dir = Path::new(data_dir.as_deref().unwrap_or(paths::DEFAULT_DATA_DIR));
        (data_dir == self.paths.data_dir || paths::same_file(data_dir, &self.paths.data_dir))
            .then_some(service)
    }

    /// Returns the configuration file: that of the running instance, else that of the service, else the default.
    pub fn config_file(&self) -> PathBuf {
        let running = self.running.as_ref().map(|running| running.k0s_vars.startup_config_path.clone());
        let of_service = || service::value(&self.service()?.arguments().ok()?, "config").map(PathBuf::from);
        let file = running.or_else(of_service).filter(|file| !file.as_os_str().is_empty());
        file.unwrap_or_else(|| config::DEFAULT_FILE.into())
    }

    /// Returns the configuration of the running instance. If k0s is not running, it loads the configuration from `source`.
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

    /// Returns the kubelet's directory: that of the running instance, else that of the service, else the default.
    pub fn kubelet_dir(&self) -> PathBuf {
        let of_service = || {
            service::value(&Service::installed()?.arguments().ok()?, "kubelet-root-dir").map(PathBuf::from)
        };
        let running = self.running.as_ref().map(|running| running.k0s_vars.kubelet_root_dir.clone());
        running.or_else(of_service).unwrap_or_else(|| self.paths.kubelet_dir())
    }

    /// Loads the configuration from `source`, even if k0s is running with another configuration.
    pub fn config_of(&self, source: &Source) -> anyhow::Result<K0sConfig> {
        Ok(config::LoadedConfig::load(source, &self.overrides(), &HostAddresses::detect()?)?.config)
    }

    fn overrides(&self) -> Overrides<'_> {
        Overrides { storage: None, default_storage: StorageType::Etcd, data_dir: &self.paths.data_dir }
    }
}
