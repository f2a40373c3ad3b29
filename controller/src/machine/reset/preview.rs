//! Lists what a reset would delete, for `k0s reset --dry-run` and for the countdown before a reset.
//!
//! Invariant: nothing is changed and no lock is taken. The directories are chosen by the same rules as in the reset itself.

use worker::host::executables;
use worker::host::instance::{self, Instance, RuntimeConfigError};

use super::owned::Owned;
use super::{Options, ResetError, backups, check_service, data_of, has_run_pods, processes};
use crate::machine::service::users;

pub(crate) struct Preview {
    /// Describes each thing that would be deleted. It is empty if k0s has left nothing on this machine.
    pub deleted: Vec<String>,
    pub has_backups: bool,
}

pub(crate) fn of(options: &Options) -> Result<Preview, ResetError> {
    let Options { paths, kubelet_dir, own_runtime, users, service } = options;
    let data = data_of(options)?;
    let run = Owned::run_dir(paths);
    let kubelet = Owned::kubelet_dir(kubelet_dir, paths, data.as_ref());
    let trees = |owned: &Option<Owned>| owned.as_ref().map(Owned::trees).unwrap_or_default();
    let mut deleted = Vec::new();
    let mut listed = Vec::new();
    for (owned, content) in [
        (&data, "the cluster's data, keys and logs on this machine"),
        (&kubelet, "the kubelet's files"),
        (&run, "sockets and other runtime files"),
    ] {
        for tree in trees(owned).into_iter().filter(|tree| tree.symlink_metadata().is_ok()) {
            if !listed.iter().any(|outer| tree.starts_with(outer)) {
                deleted.push(format!("{} ({content})", tree.display()));
                listed.push(tree);
            }
        }
    }
    let backups = backups::descriptions(&listed);
    let has_backups = !backups.is_empty();
    deleted.extend(backups);
    if has_run_pods(paths, kubelet.as_ref(), data.as_ref()) {
        deleted.push(
            "the containers, mounts, logs, network interfaces and packet filter rules of pods".to_owned(),
        );
    }
    deleted.extend(
        own_runtime.iter().map(|socket| format!("all pods of the container runtime at {}", socket.display())),
    );
    if processes::any_runs(paths, &trees(&run)) {
        deleted.push("the processes that k0s has started".to_owned());
    }
    deleted.extend(users::created(users, &paths.data_dir).map(|name| format!("the system user {name}")));
    let unpacked = executables::cache_directory().filter(|directory| directory.exists());
    deleted.extend(unpacked.map(|directory| format!("{} (unpacked programs)", directory.display())));
    deleted.extend(service.map(|service| format!("the service {}", service.file().display())));
    Ok(Preview { deleted, has_backups })
}

/// Fails as the reset would if k0s is running.
pub(crate) fn check_stopped(options: &Options) -> Result<(), ResetError> {
    check_service(options)?;
    match instance::of_running_instance(&options.paths) {
        Ok(Instance::Running(_)) => {
            Err(RuntimeConfigError::AlreadyRunning { lock: options.paths.runtime_lock() }.into())
        }
        _ => Ok(()),
    }
}
