//! Removes k0s from this machine: everything that a controller or worker has created, and nothing that belongs to the user.
//!
//! ```text
//! locks ─► name the backups ─► processes ─► mounts ─► cgroups, firewall, network ─► users ─► directories ─► service
//! ```
//! Invariant: no file is deleted while something is still mounted below the directory, because that could be a volume with data.
//! A failed step is reported at the end, and the steps that do not depend on it still run. The service is removed last, because
//! its definition is the only record of where the directories are. `owned` decides which parts of the directories belong to k0s.
//! `preview` lists what would be deleted. Called by `k0s reset`.

#[cfg(test)]
pub(crate) mod apart;
mod backups;
mod cgroups;
pub(crate) mod directories;
mod firewall;
mod kube_proxy;
mod leftovers;
mod mounts;
mod network;
mod owned;
pub(crate) mod preview;
mod problems;
mod processes;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use worker::host::executables::{self, SearchPath};
use worker::host::files::{Access, FileError};
use worker::host::instance::{self, Instance, RuntimeConfigError, RuntimeLock};
use worker::host::ownership::Purpose;
use worker::host::paths::Paths;
use worker::role::containerd::client::Client;

use crate::config::SystemUsers;
use crate::machine::service::{Service, ServiceError, users};
use owned::Owned;
use problems::Problems;

const DIRECTORY: Access = Access::new(0o755);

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
    #[error("{path} is not a directory, so it is not deleted: check {flag}")]
    NotDirectory { path: PathBuf, flag: &'static str },
    #[error(transparent)]
    Service(#[from] ServiceError),
    #[error("not everything could be removed; fix these problems and run the command again:\n{}", .0.join("\n"))]
    Incomplete(Vec<String>),
}

pub fn run(options: &Options) -> Result<(), ResetError> {
    let Options { paths, kubelet_dir, own_runtime, users, service } = options;
    check_service(options)?;
    let data = data_of(options)?;
    let (run, _locks) = claim(paths, data.as_ref())?;
    let kubelet = Owned::kubelet_dir(kubelet_dir, paths, data.as_ref());
    let ran_pods = has_run_pods(paths, kubelet.as_ref(), data.as_ref());
    let run_trees = run.as_ref().map(Owned::trees).unwrap_or_default();
    let own = [kubelet, run, data];
    for ((path, flag), _) in
        directories_of(options).iter().zip(&own).filter(|((path, _), own)| own.is_none() && has_files(path))
    {
        if !own.iter().flatten().any(|other| other.contains(path)) {
            tracing::warn!(
                "{} ({flag}) does not appear to belong to k0s, so it is left as it is",
                path.display()
            );
        }
    }

    let trees: Vec<PathBuf> = own.iter().flatten().flat_map(Owned::trees).collect();
    backups::announce(&trees);

    let mut problems = Problems::default();
    problems.note("processes", processes::end_all(paths, &run_trees));
    if let Some(socket) = own_runtime {
        problems.note("pods", remove_pods(socket));
    }
    let unmounted = problems
        .note("mounts", mounts::remove_below(&trees.iter().map(PathBuf::as_path).collect::<Vec<_>>()));
    problems.note("cgroups", cgroups::remove_components(&paths.processes_dir()));
    // Upstream's reset creates this directory, and scripts write the next configuration there.
    if let Some(directory) = Path::new(crate::config::DEFAULT_FILE).parent()
        && paths.data_dir == Path::new(worker::host::paths::DEFAULT_DATA_DIR)
    {
        std::fs::create_dir(directory).ok();
    }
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
    for directory in own.iter().flatten().filter(|_| unmounted) {
        is_gone &= problems.note("directories", directory.remove());
    }
    if has_traces {
        // The cleanup after pods is incomplete. Mark the data directory, so that the next reset knows that pods ran here.
        problems.note("directories", Purpose::Data.of(&paths.data_dir).claim(DIRECTORY));
        problems.note("directories", fs::create_dir_all(paths.containerd_dir()));
    }
    if let Some(unpacked) = executables::cache_directory() {
        problems.note("unpacked programs", directories::remove(&unpacked));
        // The parent directory is kept if it contains files of other programs.
        unpacked.parent().map(fs::remove_dir);
    }
    if let Some(service) = service.filter(|_| is_gone) {
        problems.note("cgroups", cgroups::remove_service(service.role.service_name()));
        problems.note("service", service.uninstall());
    }
    match problems.0.is_empty() {
        true => Ok(()),
        false => Err(ResetError::Incomplete(problems.0)),
    }
}

fn check_service(options: &Options) -> Result<(), ResetError> {
    match options.service.filter(|service| service.is_active().unwrap_or(false)) {
        Some(running) => Err(ResetError::ServiceRuns(running.role.service_name())),
        None => Ok(()),
    }
}

/// The directories of a node, each with the flag that names it.
fn directories_of(Options { paths, kubelet_dir, .. }: &Options) -> [(&Path, &'static str); 3] {
    [(kubelet_dir, "--kubelet-root-dir"), (&paths.run_dir, "--run-dir"), (&paths.data_dir, "--data-dir")]
}

/// Returns the part of the data directory that k0s owns. Refuses paths that were probably given by mistake.
fn data_of(options: &Options) -> Result<Option<Owned<'_>>, ResetError> {
    let Options { paths, service, .. } = options;
    if let Some((path, flag)) =
        directories_of(options).iter().rfind(|(path, _)| path.exists() && !path.is_dir())
    {
        return Err(ResetError::NotDirectory { path: path.to_path_buf(), flag });
    }
    let data = Owned::data_dir(&paths.data_dir, service.map(|_| paths.data_dir.as_path()));
    // The data directory will be kept. But if a service is installed, continue in order to remove that service.
    if data.is_none() && has_files(&paths.data_dir) && service.is_none() {
        return Err(ResetError::ForeignDirectory(paths.data_dir.clone()));
    }
    Ok(data)
}

fn has_files(path: &Path) -> bool {
    path.exists() && !owned::is_empty(path)
}

/// True if this k0s has run pods. If it has not, the machine's firewall rules, interfaces and logs may belong to another
/// Kubernetes installation.
fn has_run_pods(paths: &Paths, kubelet: Option<&Owned>, data: Option<&Owned>) -> bool {
    let mark = paths.containerd_dir();
    kubelet.is_some() || mark.exists() && data.is_some_and(|data| data.contains(&mark))
}

/// Locks the directories, so that no k0s starts while they are deleted. Also returns the part of the run directory that k0s owns.
fn claim<'a>(
    paths: &'a Paths,
    data: Option<&Owned>,
) -> Result<(Option<Owned<'a>>, Option<RuntimeLock>), RuntimeConfigError> {
    if data.is_none() {
        // A k0s with another data directory may be running with this run directory.
        return match instance::of_running_instance(paths)? {
            Instance::Running(_) => Err(RuntimeConfigError::AlreadyRunning { lock: paths.runtime_lock() }),
            _ => Ok((Owned::run_dir(paths), None)),
        };
    }
    if !paths.run_dir.exists() {
        fs::create_dir_all(&paths.run_dir).map_err(FileError::on("create directory", &paths.run_dir))?;
        let lock = RuntimeLock::take(paths)?;
        return Ok((Owned::run_dir(paths), Some(lock)));
    }
    // Examine the directory before locking it, or the lock file would be mistaken for a sign that k0s has used it.
    let run = Owned::run_dir(paths);
    let lock = RuntimeLock::take(paths);
    if run.is_none() {
        fs::remove_file(paths.runtime_lock()).ok();
    }
    Ok((run, Some(lock?)))
}

/// Removes the pods of a container runtime that k0s did not start.
fn remove_pods(socket: &Path) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let removed = runtime.block_on(Client::new(socket).remove_pods());
    removed.map_err(|status| io::Error::other(format!("{}: {}", socket.display(), status.message())))
}
