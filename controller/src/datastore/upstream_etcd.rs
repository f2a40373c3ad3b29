//! Takes over the data of upstream's managed etcd: a controller of upstream k0s is replaced in place.
//!
//! Nothing in etcd's directory is changed: upstream's k0s can go on with it as long as the new one has not been used.

use std::path::{Path, PathBuf};

use kine_rs::backend::Endpoint;
use kine_rs::snapshot::{EtcdDir, EtcdDirError};

#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    #[error(
        "the etcd in {dir} was not stopped properly, and its last writes are only in its log: start the old k0s once more, stop it with \
         `k0s stop`, and try again"
    )]
    NotStopped { dir: PathBuf },
    #[error(
        "the etcd in {dir} has {members} members: with the old k0s, let the other controllers leave (`k0s etcd leave` on each), stop the \
         last one, and start this k0s there; then the others can join it on empty data directories"
    )]
    Members { dir: PathBuf, members: usize },
    #[error(
        "the other controllers have removed the etcd in {dir}, so its data is outdated: empty the data directory to use this machine again, \
         alone or with a join token"
    )]
    Left { dir: PathBuf },
    #[error("cannot take over the etcd in {dir}")]
    Read { dir: PathBuf, source: Box<EtcdDirError> },
    /// The data is of another release of Kubernetes than the programs can take over.
    #[error("{0}")]
    Skew(String),
}

/// Reads the etcd in `etcd_dir` and checks that its members allow a takeover. Works while that etcd runs.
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

/// Makes `database` from the etcd in `etcd_dir`, all or nothing.
pub fn take_over(etcd_dir: &Path, database: &Path) -> Result<(), TakeoverError> {
    let etcd = read_alone(etcd_dir)?;
    tracing::info!("taking over the data of the etcd in {}", etcd_dir.display());
    let restored = etcd.restore(&Endpoint::sqlite(database)).map_err(|error| failed(etcd_dir, error))?;
    tracing::info!("took over {} versions of keys, up to revision {}", restored.rows, restored.revision);
    Ok(())
}

/// True if the other controllers have removed the etcd in `etcd_dir`.
pub fn has_left(etcd_dir: &Path) -> Result<bool, TakeoverError> {
    let etcd = EtcdDir::read(etcd_dir);
    let failed = |error| TakeoverError::Read { dir: etcd_dir.to_owned(), source: Box::new(error) };
    Ok(etcd.map_err(failed)?.has_left())
}
