//! The running k0s instance: `<run>/k0s.yaml` describes it, and locks keep a second instance out of its directories.
//!
//! Invariant: at most one k0s uses a run directory or a data directory. If the lock is free, `k0s.yaml` is a leftover and is ignored.
//! A node takes the locks when it starts; other commands read the file to find the running node.

mod vars;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::FlockOperation;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::host::files::{self, Access, FileError};
use crate::host::paths::Paths;

pub use vars::K0sVars;

const MODE: u32 = 0o600;
const API_VERSION: &str = "k0s.k0sproject.io/v1beta1";
const KIND: &str = "RuntimeConfig";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RuntimeConfig {
    api_version: String,
    kind: String,
    pub spec: RuntimeConfigSpec,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RuntimeConfigSpec {
    /// The ClusterConfig document with every default filled in.
    pub node_config: serde_json::Value,
    pub k0s_vars: K0sVars,
}

#[derive(Debug, thiserror::Error)]
pub enum RuntimeConfigError {
    #[error("another k0s process is still running (it holds {lock})")]
    AlreadyRunning { lock: PathBuf },
    #[error(transparent)]
    File(#[from] FileError),
    #[error("cannot write {path}")]
    Encode { path: PathBuf, source: serde_saphyr::SerializeError },
    #[error("cannot parse {path}, which a running k0s has written")]
    Decode { path: PathBuf, source: Box<serde_saphyr::Error> },
}

/// The locks of a run directory and a data directory.
#[derive(Debug)]
pub struct RuntimeLock {
    config: PathBuf,
    /// The kernel releases the locks when these files are closed, no matter how the process ends.
    _locks: [File; 2],
}

impl RuntimeLock {
    /// Takes both locks. The data directory needs its own lock, because two instances with different run directories must not
    /// share one set of certificates.
    pub fn take(paths: &Paths) -> Result<RuntimeLock, RuntimeConfigError> {
        let lock = paths.runtime_lock();
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(MODE)
            .custom_flags(libc::O_NOFOLLOW)
            .open(&lock)
            .map_err(FileError::on("open", &lock))?;
        lock_exclusively(&file, &lock)?;
        let directory = File::open(&paths.data_dir).map_err(FileError::on("open", &paths.data_dir))?;
        lock_exclusively(&directory, &paths.data_dir)?;
        Ok(RuntimeLock { config: paths.runtime_config(), _locks: [file, directory] })
    }

    pub fn publish(&self, spec: RuntimeConfigSpec) -> Result<(), RuntimeConfigError> {
        let document = RuntimeConfig { api_version: API_VERSION.to_owned(), kind: KIND.to_owned(), spec };
        let text = serde_saphyr::to_string(&document)
            .map_err(|source| RuntimeConfigError::Encode { path: self.config.clone(), source })?;
        Ok(files::replace(&self.config, text.as_bytes(), Access::new(MODE))?)
    }

    /// Removes the runtime configuration file on a clean exit. The locks are held until the process ends, because an interrupted
    /// start may still be writing certificates on another thread.
    pub fn retire(self) -> Result<(), RuntimeConfigError> {
        let removed = match fs::remove_file(&self.config) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(FileError::on("remove", &self.config)(error).into())
            }
            _ => Ok(()),
        };
        std::mem::forget(self);
        removed
    }
}

/// Number of attempts to take a lock, and the pause between them. Retries are needed because a command that tests the lock
/// (`is_locked`) holds it for an instant.
const LOCK_RETRIES: (u32, Duration) = (10, Duration::from_millis(20));

fn lock_exclusively(file: &File, path: &Path) -> Result<(), RuntimeConfigError> {
    let (attempts, pause) = LOCK_RETRIES;
    for _ in 0..attempts {
        match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(Errno::WOULDBLOCK) => std::thread::sleep(pause),
            Err(errno) => return Err(FileError::on("lock", path)(errno.into()).into()),
        }
    }
    Err(RuntimeConfigError::AlreadyRunning { lock: path.to_owned() })
}

/// State of a run directory, as far as this user can see it.
#[derive(Debug, PartialEq)]
pub enum Instance {
    NotRunning,
    /// The lock file belongs to another user and cannot be opened, so an instance may be running.
    Hidden {
        lock: PathBuf,
    },
    Running(Box<RuntimeConfigSpec>),
}

/// Finds the k0s that runs on this run directory.
///
/// If another user wrote the runtime configuration file, the paths in that file are replaced by `paths`. Otherwise
/// `sudo k0s kubectl --data-dir ...` would execute that user's programs as root.
pub fn of_running_instance(paths: &Paths) -> Result<Instance, RuntimeConfigError> {
    let config = &paths.runtime_config();
    let lock = &paths.runtime_lock();
    match is_locked(lock) {
        Ok(true) => {}
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Ok(Instance::Hidden { lock: lock.clone() });
        }
        Ok(false) | Err(_) => return Ok(Instance::NotRunning),
    }
    let (text, is_trusted) = match read(config) {
        Ok(found) => found,
        // The instance has taken the lock but has not written the file yet.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Instance::NotRunning),
        Err(error) => return Err(FileError::on("read", config)(error).into()),
    };
    let document: RuntimeConfig = serde_saphyr::from_str(&text)
        .map_err(|source| RuntimeConfigError::Decode { path: config.to_owned(), source: Box::new(source) })?;
    let mut spec = document.spec;
    if !is_trusted {
        spec.k0s_vars = K0sVars::new(paths, spec.k0s_vars.invocation_id, None);
    }
    Ok(Instance::Running(Box::new(spec)))
}

fn read(config: &Path) -> io::Result<(String, bool)> {
    let mut file = File::open(config)?;
    let is_trusted = files::is_trusted(&file.metadata()?);
    let mut text = String::new();
    file.read_to_string(&mut text)?;
    Ok((text, is_trusted))
}

fn is_locked(lock: &Path) -> io::Result<bool> {
    // Our own shared lock is released when `file` is dropped, at the end of this function.
    let file = File::open(lock)?;
    Ok(rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::paths::PathChoices;

    #[test]
    fn running_instance_is_found_while_its_lock_is_held() {
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(dir.path().to_owned()), ..Default::default() };
        let paths = Paths { run_dir: dir.path().to_owned(), ..Paths::resolve(choices, true).unwrap() };
        let spec = RuntimeConfigSpec {
            node_config: serde_json::json!({"spec": {"api": {"port": 6443, "sans": [], "extraArgs": {}}, "x": null}}),
            k0s_vars: K0sVars::new(&paths, "id".into(), None),
        };

        assert_eq!(of_running_instance(&paths).unwrap(), Instance::NotRunning);
        let held = RuntimeLock::take(&paths).unwrap();
        assert_eq!(of_running_instance(&paths).unwrap(), Instance::NotRunning);
        held.publish(spec.clone()).unwrap();
        assert_eq!(of_running_instance(&paths).unwrap(), Instance::Running(Box::new(spec.clone())));
        let error = RuntimeLock::take(&paths).unwrap_err();
        assert!(error.to_string().starts_with("another k0s process is still running"), "{error}");

        // A different run directory does not help, because the data directory is locked too.
        let other_run_dir = tempfile::tempdir().unwrap();
        let elsewhere = Paths { run_dir: other_run_dir.path().to_owned(), ..paths.clone() };
        let error = RuntimeLock::take(&elsewhere).unwrap_err();
        assert!(matches!(&error, RuntimeConfigError::AlreadyRunning { lock } if *lock == paths.data_dir));

        // As after kill -9: the file stays, and the lock is free.
        drop(held);
        assert_eq!(of_running_instance(&paths).unwrap(), Instance::NotRunning);
        let held = RuntimeLock::take(&paths).unwrap();
        held.publish(spec).unwrap();
        held.retire().unwrap();
        assert!(!paths.runtime_config().exists());
        assert!(matches!(RuntimeLock::take(&paths), Err(RuntimeConfigError::AlreadyRunning { .. })));
    }

    #[test]
    fn paths_that_another_user_wrote_are_not_followed() {
        if !testkit::requirement::is_root("paths_that_another_user_wrote_are_not_followed") {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(dir.path().to_owned()), ..Default::default() };
        let paths = Paths::resolve(choices, false).unwrap();
        fs::create_dir(&paths.run_dir).unwrap();
        let held = RuntimeLock::take(&paths).unwrap();
        let elsewhere =
            Paths { bin_dir: Some("/home/x/bin".into()), status_socket: "/home/x/s".into(), ..paths.clone() };
        let k0s_vars = K0sVars::new(&elsewhere, "id".into(), None);
        held.publish(RuntimeConfigSpec { node_config: serde_json::json!({}), k0s_vars }).unwrap();
        let found = || match of_running_instance(&paths).unwrap() {
            Instance::Running(spec) => spec.k0s_vars.paths(),
            other => panic!("{other:?}"),
        };
        assert_eq!(found(), elsewhere);
        std::os::unix::fs::chown(paths.runtime_config(), Some(65534), None).unwrap();
        assert_eq!(found(), paths);
    }
}
