//! Removes k0s from this machine: everything that a controller or worker has made, and nothing of the user's.
//!
//! ```text
//! locks ─► processes ─► mounts ─► cgroups, firewall, network ─► users ─► directories ─► service
//! ```
//! Invariant: no file is deleted while something is still mounted below the directory, because that could be a volume with data. A step
//! that fails is reported at the end, and the steps that do not need it still run. The service goes last, because its definition is the
//! only record of where the directories are. Called by `k0s reset`.

#[cfg(test)]
mod apart;
mod cgroups;
pub(crate) mod directories;
mod firewall;
mod kube_proxy;
mod leftovers;
mod mounts;
mod network;
mod problems;
mod processes;

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use worker::host::executables::{self, SearchPath};
use worker::host::instance::{self, Instance, RuntimeConfigError, RuntimeLock};
use worker::host::paths::Paths;
use worker::role::containerd::client::Client;

use crate::config::SystemUsers;
use crate::service::{Service, ServiceError, users};
use problems::Problems;

/// Every start makes this directory in the data directory.
const OF_EVERY_START: &str = "manifests";
/// Everything else that k0s makes in it. A reset that failed or was interrupted may have left any part.
const OF_DATA_DIR: [&str; 14] = [
    "bin",
    "containerd",
    "datastore",
    "db",
    "helmhome",
    "images",
    "konnectivity.conf",
    "kubelet",
    "kubelet-bootstrap.conf",
    "kubelet.conf",
    "pki",
    "restoring",
    "run",
    "worker-profile.yaml",
];

#[derive(Debug)]
pub struct Options {
    pub paths: Paths,
    /// The kubelet's own directory, which may be outside of the data directory.
    pub kubelet_dir: PathBuf,
    /// Socket of the user's own container runtime; `None` if k0s ran containerd.
    pub own_runtime: Option<PathBuf>,
    pub users: SystemUsers,
    pub service: Option<Service>,
}

#[derive(Debug, thiserror::Error)]
pub enum ResetError {
    #[error("another k0s process is still running, please stop k0s before reset (the service {0} runs it)")]
    ServiceRuns(&'static str),
    #[error("{0}: stop it with `k0s stop` before reset")]
    Running(#[from] RuntimeConfigError),
    #[error("{0} contains files but is not a data directory of k0s, so it is not deleted: check --data-dir")]
    ForeignDirectory(PathBuf),
    #[error(transparent)]
    Service(#[from] ServiceError),
    #[error("not everything could be removed; correct this and run the command again:\n{}", .0.join("\n"))]
    Incomplete(Vec<String>),
}

pub fn run(options: &Options) -> Result<(), ResetError> {
    let Options { paths, kubelet_dir, own_runtime, users, service } = options;
    if let Some(running) = service.filter(|service| service.is_active().unwrap_or(false)) {
        return Err(ResetError::ServiceRuns(running.role.service_name()));
    }
    let _locks = claim(paths)?;
    // Its rules, interfaces and logs may belong to another Kubernetes if no pods ran here.
    let mark_of_pods = paths.data_dir.join("containerd");
    let ran_pods = kubelet_dir.exists() || mark_of_pods.exists();

    let mut problems = Problems::default();
    problems.note("processes", processes::end_all(paths));
    if let Some(socket) = own_runtime {
        problems.note("pods", remove_pods(socket));
    }
    let own = [kubelet_dir, &paths.run_dir, &paths.data_dir];
    let unmounted = problems.note("mounts", mounts::remove_below(&own.map(PathBuf::as_path)));
    problems.note("cgroups", cgroups::remove_components(&paths.processes_dir()));
    let problems_before = problems.0.len();
    if ran_pods {
        problems.note("packet filter", firewall::clean(&SearchPath::of(paths), &paths.staged_bin_dir()));
        network::clean(&mut problems);
        problems.note("cgroups", cgroups::remove_pods());
        leftovers::clean(&paths.containerd_run_dir(), &mut problems);
    }
    let has_traces = problems.0.len() > problems_before;
    problems.note("system users", users::remove(users, &paths.data_dir));
    let mut is_gone = unmounted && !has_traces;
    for directory in own.into_iter().filter(|directory| unmounted && directory.exists()) {
        is_gone &= problems.note("directories", directories::remove(directory));
    }
    if has_traces {
        // The next reset must know that pods ran here.
        problems.note("directories", fs::create_dir_all(&mark_of_pods));
    }
    if let Some(unpacked) = executables::cache_directory() {
        let directory = unpacked.parent().unwrap_or(&unpacked);
        problems.note("unpacked programs", directories::remove(directory));
    }
    if let Some(service) = service.filter(|_| is_gone) {
        problems.note("service", service.uninstall());
    }
    match problems.0.is_empty() {
        true => Ok(()),
        false => Err(ResetError::Incomplete(problems.0)),
    }
}

/// Locks the directories, so that no k0s starts while they are deleted.
fn claim(paths: &Paths) -> Result<Option<RuntimeLock>, ResetError> {
    let Ok(entries) = fs::read_dir(&paths.data_dir) else {
        // A k0s with another data directory may run.
        return match instance::of_running_instance(paths)? {
            Instance::Running(_) => {
                Err(RuntimeConfigError::AlreadyRunning { lock: paths.runtime_lock() }.into())
            }
            _ => Ok(None),
        };
    };
    let is_known = |name: &OsStr| OF_DATA_DIR.iter().any(|known| name == *known);
    let is_data_dir = paths.data_dir.join(OF_EVERY_START).exists()
        || entries.flatten().all(|entry| is_known(&entry.file_name()));
    if !is_data_dir {
        return Err(ResetError::ForeignDirectory(paths.data_dir.clone()));
    }
    let created = fs::create_dir_all(&paths.run_dir);
    created
        .map_err(worker::host::files::FileError::on("create directory", &paths.run_dir))
        .map_err(RuntimeConfigError::from)?;
    Ok(Some(RuntimeLock::take(paths)?))
}

/// Removes the pods of a container runtime that k0s did not start.
fn remove_pods(socket: &Path) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let removed = runtime.block_on(Client::new(socket).remove_pods());
    removed.map_err(|status| io::Error::other(format!("{}: {}", socket.display(), status.message())))
}
