//! Starts the processes of a node's components: owns the thread that forks, the directory of state files, and the cgroups.
//!
//! A node opens one launcher, which all its components share. The launcher has no knowledge of specific components.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::cgroup::Cgroups;
use super::orphan::{OrphanError, reclaim};
use super::spawn::{Launch, Launched, SpawnError, Spawner};
use super::spec::ComponentSpec;
use super::state_file::{self, StateFile};

#[derive(Clone, Debug)]
pub struct LauncherConfig {
    /// Directory of the processes' state files, made with mode 0700. No other k0s may use the directory, and it must still exist
    /// after k0s was killed.
    pub state_dir: PathBuf,
    pub cgroups: CgroupUse,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CgroupUse {
    /// Use cgroups if the machine allows it. Otherwise log once that it does not, and use process groups.
    WherePossible,
    Never,
}

#[derive(Debug, thiserror::Error)]
pub enum LauncherError {
    #[error("cannot create the state directory {dir} (or give it mode 0700)")]
    StateDir {
        dir: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot start the thread that starts processes")]
    Thread(#[source] io::Error),
}

/// Starts processes. When the last clone and every supervisor are dropped, the kernel kills the processes that still run.
#[derive(Clone, Debug)]
pub struct Launcher(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    spawner: Spawner,
    state_dir: PathBuf,
    cgroups: Option<Cgroups>,
}

impl Launcher {
    /// Must be called in a Tokio runtime with I/O and time enabled. The components' processes are registered with that runtime.
    ///
    /// # Errors
    /// When the state directory cannot be made or no thread can be started.
    pub fn open(config: LauncherConfig) -> Result<Launcher, LauncherError> {
        let LauncherConfig { state_dir, cgroups } = config;
        state_file::create_dir(&state_dir)
            .map_err(|source| LauncherError::StateDir { dir: state_dir.clone(), source })?;
        let cgroups = match cgroups {
            CgroupUse::WherePossible => find_cgroups(&state_dir),
            CgroupUse::Never => None,
        };
        let spawner = Spawner::start().map_err(LauncherError::Thread)?;
        Ok(Launcher(Arc::new(Shared { spawner, state_dir, cgroups })))
    }

    pub(super) fn state_file(&self, component: &str) -> StateFile {
        StateFile::new(&self.0.state_dir, component)
    }

    /// Ends the process of this component that an earlier k0s left running. Starting the component also ends that process. Call this
    /// method to free the process's resources, such as a port, before the start.
    ///
    /// # Errors
    /// When the process does not end, or when it cannot be identified.
    pub async fn reclaim(&self, spec: &ComponentSpec) -> Result<(), OrphanError> {
        reclaim(&spec.name, &self.state_file(&spec.name), spec.stop).await
    }

    pub(super) async fn launch(&self, spec: &Arc<ComponentSpec>) -> Result<Launched, SpawnError> {
        let cgroup = self.0.cgroups.as_ref().map(|cgroups| cgroups.component(&spec.name));
        let launch = Launch { spec: Arc::clone(spec), cgroup, state_file: self.state_file(&spec.name) };
        self.0.spawner.spawn(launch).await
    }
}

fn find_cgroups(state_dir: &Path) -> Option<Cgroups> {
    match Cgroups::find(state_dir) {
        Ok(cgroups) => Some(cgroups),
        Err(why) => {
            tracing::info!(
                "components cannot get their own cgroups ({why}): k0s finds their child processes by process group only"
            );
            None
        }
    }
}
