//! Handles the data of upstream's managed etcd on a machine where this k0s replaces upstream k0s in place.
//!
//! A single-member etcd is converted at once. A member of a larger cluster keeps running as a child process until the datastore
//! is moved. Invariant: once our store has the data, etcd never starts on its old data again.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use kine_rs::backend::Endpoint;
use kine_rs::snapshot::{EtcdDir, EtcdDirError};
use worker::host::paths::Paths;

use super::moves::Moves;

/// Tolerance for comparing modification times. The times of files that were copied together differ by less than this.
const USED_LATER_BY: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    #[error(
        "the etcd in {dir} was not stopped properly, and its last writes are only in its log: start the old k0s once more, stop it with \
         `k0s stop`, and try again"
    )]
    NotStopped { dir: PathBuf },
    #[error(
        "the etcd in {dir} has {members} members, so k0s must keep it running. To run etcd, k0s needs the storage type etcd, and \
         the program `etcd` in the data directory's `bin`. If that program is missing, start the old k0s once, which puts it there. \
         Alternatively, let the other controllers leave (`k0s etcd leave` on each)"
    )]
    Members { dir: PathBuf, members: usize },
    #[error(
        "the other controllers have removed the etcd in {dir}, so its data is outdated: empty the data directory to use this machine again, \
         alone or with a join token"
    )]
    Left { dir: PathBuf },
    #[error("cannot take over the etcd in {dir}")]
    Read { dir: PathBuf, source: Box<EtcdDirError> },
    #[error(
        "the etcd in {dir} was used after the datastore in {own}, so this machine has two histories of the cluster's data. k0s has \
         changed neither of them. Move away the directory whose data you do not want"
    )]
    UsedLater { dir: PathBuf, own: PathBuf },
    /// An error of a move, or of the etcd that runs until the move.
    #[error("{0}")]
    Move(String),
    /// The data is from a Kubernetes release that this machine's programs cannot take over.
    #[error("{0}")]
    Skew(String),
}

/// Reads the etcd data in `etcd_dir`, and checks that this member is the only one and was not removed. Works while etcd runs.
pub fn read_alone(etcd_dir: &Path) -> Result<EtcdDir, TakeoverError> {
    let dir = etcd_dir.to_owned();
    let etcd = EtcdDir::read(etcd_dir).map_err(|error| failed(etcd_dir, error))?;
    match etcd.members().len() {
        _ if etcd.has_left() => Err(TakeoverError::Left { dir }),
        0 | 1 => Ok(etcd),
        members => Err(TakeoverError::Members { dir, members }),
    }
}

fn failed(etcd_dir: &Path, error: EtcdDirError) -> TakeoverError {
    match error {
        EtcdDirError::NotStopped { dir } => TakeoverError::NotStopped { dir },
        source => TakeoverError::Read { dir: etcd_dir.to_owned(), source: Box::new(source) },
    }
}

/// Creates the SQLite file `database` from the etcd in `etcd_dir`, atomically.
pub fn take_over(etcd_dir: &Path, database: &Path) -> Result<(), TakeoverError> {
    let etcd = read_alone(etcd_dir)?;
    tracing::info!("taking over the data of the etcd in {}", etcd_dir.display());
    let restored = etcd.restore(&Endpoint::sqlite(database)).map_err(|error| failed(etcd_dir, error))?;
    tracing::info!("took over {} versions of keys, up to revision {}", restored.rows, restored.revision);
    Ok(())
}

/// True if the other controllers have removed this machine's etcd.
pub fn has_left(paths: &Paths) -> Result<bool, TakeoverError> {
    match EtcdDir::read(&paths.etcd_dir()) {
        Ok(etcd) => Ok(etcd.has_left()),
        // The log may end in a torn write after a power cut, which etcd repairs when it starts.
        Err(_) if must_run(paths) => Ok(false),
        Err(error) => Err(failed(&paths.etcd_dir(), error)),
    }
}

/// Returns the etcd binary that has run on this data, or else the one in `--bin-dir`. `PATH` is not searched, because an etcd
/// there may be of any release.
pub fn program(paths: &Paths) -> Option<PathBuf> {
    let directories = [paths.staged_bin_dir()].into_iter().chain(paths.bin_dir.clone());
    directories.map(|directory| directory.join("etcd")).find(|file| file.is_file())
}

/// Returns true if k0s must keep running the etcd instead of converting its data.
pub fn must_run(paths: &Paths) -> bool {
    program(paths).is_some()
        && (Moves::read(paths).is_ok_and(|moves| moves.runs_etcd)
            || matches!(read_alone(&paths.etcd_dir()), Err(TakeoverError::Members { .. })))
}

/// Fails if upstream's etcd has run on this machine's old data since our store took the data over. That is possible after a
/// takeover by `+k0s.100`, and after an export.
pub fn check_unused(paths: &Paths) -> Result<(), TakeoverError> {
    let dir = paths.etcd_dir();
    let own = paths.database_dir();
    match last_write(&dir.join("member/snap/db"), 0) {
        Some(used) if last_write(&own, 2).is_some_and(|own| own + USED_LATER_BY < used) => {
            Err(TakeoverError::UsedLater { dir, own })
        }
        _ => Ok(()),
    }
}

fn last_write(path: &Path, depth: u8) -> Option<SystemTime> {
    match path.read_dir() {
        Ok(entries) => {
            entries.flatten().filter_map(|entry| last_write(&entry.path(), depth.checked_sub(1)?)).max()
        }
        Err(_) => path.metadata().ok()?.modified().ok(),
    }
}
