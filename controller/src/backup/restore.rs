//! Puts a backup into a data directory that has no cluster.
//!
//! ```text
//! locks ─► <data>/restoring: unpack, check, make the database ─► move everything to its place ─► remove `restoring`
//! ```
//! Invariant: while `<data>/restoring` exists, no k0s starts on the directory, and the restore can be repeated. An archive that can't be
//! restored leaves the directory as it was. Owners and modes are corrected by the next start, as are certificates for another host.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use kine_rs::backend::Endpoint;
use kine_rs::bbolt::etcd::TrailerPolicy;
use kine_rs::conversion::{self, ConversionError};
use kine_rs::snapshot::{self, Restore as Options};
use worker::host::causes::with_causes;
use worker::host::files::{self, Access, FileError};
use worker::host::instance::{RuntimeConfigError, RuntimeLock};
use worker::host::paths::Paths;

use super::unpack::{UnpackError, unpack};
use super::{CONFIGURATION, ETCD_SNAPSHOT, KEYS, KINE_DATABASE, SHARED};
use crate::datastore::existing::{self, Held};
use crate::pki::authorities;
use crate::reset::directories;

const RESTORING: &str = "restoring";
const DATABASE: &str = "db";
const DIRECTORY_MODE: u32 = 0o700;

/// The restored store begins this much later, with nothing before that revision, so that clients of the lost cluster read everything
/// anew instead of taking other changes for those that they know. etcd's documentation has this number: a week of 1,500 writes a second.
const BUMP_REVISION: u64 = 1_000_000_000;

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{0}: k0s must be down during the restore operation, stop it with `k0s stop`")]
    Running(#[from] RuntimeConfigError),
    #[error(
        "{0} already contains a cluster: remove that with `k0s reset`, move the directory away, or name another one with --data-dir"
    )]
    Occupied(PathBuf),
    #[error(transparent)]
    Unpack(#[from] UnpackError),
    #[error("the archive contains no {0}: it is not a backup of a k0s controller")]
    Missing(&'static str),
    #[error("the snapshot of the datastore cannot be restored")]
    Snapshot(#[source] Box<snapshot::RestoreError>),
    #[error("the database of kine cannot be restored")]
    Database(#[source] Box<ConversionError>),
    #[error(transparent)]
    File(#[from] FileError),
}

/// A start on a directory to which a backup was not completely restored.
#[derive(Debug, thiserror::Error)]
#[error("a restore into {0} was interrupted: repeat `k0s restore`, or remove everything with `k0s reset`")]
pub struct Interrupted(PathBuf);

pub fn check_complete(paths: &Paths) -> Result<(), Interrupted> {
    match paths.data_dir.join(RESTORING).exists() {
        true => Err(Interrupted(paths.data_dir.clone())),
        false => Ok(()),
    }
}

/// A backup that was checked and waits in the data directory. Dropping it leaves the directory as it was.
#[derive(Debug)]
pub struct Restore<'a> {
    paths: &'a Paths,
    _lock: RuntimeLock,
    directory: PathBuf,
    /// The data directory has parts of a backup, so only a completed restore makes it usable.
    is_begun: bool,
    /// Content of the configuration file, if the archive has one.
    pub configuration: Option<Vec<u8>>,
}

impl<'a> Restore<'a> {
    /// Unpacks and checks an archive. Blocks.
    pub fn prepare(archive: impl Read, paths: &'a Paths) -> Result<Restore<'a>, RestoreError> {
        for directory in [&paths.data_dir, &paths.run_dir] {
            fs::create_dir_all(directory).map_err(FileError::on("create directory", directory))?;
        }
        let lock = RuntimeLock::take(paths)?;
        let is_begun = check_complete(paths).is_err();
        if !is_begun {
            check_vacant(paths)?;
        }
        let directory = paths.data_dir.join(RESTORING);
        let mut restore = Restore { paths, _lock: lock, directory, is_begun, configuration: None };
        restore.fill(archive)?;
        Ok(restore)
    }

    fn fill(&mut self, archive: impl Read) -> Result<(), RestoreError> {
        let at = |name: &str| self.directory.join(name);
        files::ensure_directory(&self.directory, Access::new(DIRECTORY_MODE))?;
        // The directory itself stays: it may mark an earlier restore that was interrupted.
        for entry in fs::read_dir(&self.directory).map_err(FileError::on("read", &self.directory))? {
            remove(&entry.map_err(FileError::on("read", &self.directory))?.path())?;
        }
        tracing::info!("unpacking the archive");
        unpack(archive, &self.directory)?;
        if !at(KEYS).join("ca.key").exists() {
            return Err(RestoreError::Missing("pki/ca.key"));
        }
        // The restored controller is the first of its cluster, whether the saved one was or not.
        remove(&at(KEYS).join(authorities::IMPORTED))?;
        tracing::info!("Restore step: datastore");
        let database = Endpoint::sqlite(at(DATABASE).join("state.db"));
        remove(&at(DATABASE))?;
        if at(ETCD_SNAPSHOT).exists() {
            restore_snapshot(&at(ETCD_SNAPSHOT), &database)?;
            remove(&at(ETCD_SNAPSHOT))?;
        } else if at(KINE_DATABASE).exists() {
            let copied = conversion::copy(&Endpoint::sqlite(at(KINE_DATABASE)), &database, BUMP_REVISION);
            copied.map_err(|error| RestoreError::Database(Box::new(error)))?;
        } else {
            return Err(RestoreError::Missing(ETCD_SNAPSHOT));
        }
        let configuration = at(CONFIGURATION);
        if configuration.exists() {
            let content = fs::read(&configuration).map_err(FileError::on("read", &configuration))?;
            self.configuration = Some(content);
        }
        Ok(())
    }

    /// Moves everything to its place.
    ///
    /// # Errors
    /// When the disk fails. The restore has to be repeated then.
    pub fn complete(mut self) -> Result<(), RestoreError> {
        let data_dir = &self.paths.data_dir;
        sync(data_dir)?;
        self.is_begun = true;
        for name in [KEYS, DATABASE] {
            // They have leftovers at most, such as those of a machine that never finished joining.
            remove(&data_dir.join(name))?;
        }
        for name in SHARED.iter().chain(&[KEYS, DATABASE]) {
            let (from, to) = (self.directory.join(name), data_dir.join(name));
            if from.exists() {
                tracing::info!("restoring to `{}`", to.display());
                move_into(&from, &to)?;
            }
        }
        sync(data_dir)?;
        remove(&self.directory)?;
        Ok(sync(data_dir)?)
    }
}

impl Drop for Restore<'_> {
    fn drop(&mut self) {
        if !self.is_begun
            && let Err(error) = remove(&self.directory)
        {
            tracing::error!("{}", with_causes(&error));
        }
    }
}

fn check_vacant(paths: &Paths) -> Result<(), RestoreError> {
    let has_keys = ["ca.crt", "ca.key", "sa.key"].iter().any(|file| paths.pki(file).exists());
    match has_keys || existing::is_remembered(paths) || !matches!(Held::read(paths), Ok(Held::Nothing)) {
        true => Err(RestoreError::Occupied(paths.data_dir.clone())),
        false => Ok(()),
    }
}

fn restore_snapshot(file: &Path, database: &Endpoint) -> Result<(), RestoreError> {
    let source = File::open(file).map_err(FileError::on("read", file))?;
    let how = Options { trailer: TrailerPolicy::Required, bump_revision: BUMP_REVISION, keeps_alarms: false };
    let restored =
        snapshot::restore(source, database, how).map_err(|error| RestoreError::Snapshot(Box::new(error)))?;
    for name in &restored.unknown {
        tracing::warn!("{name} was not restored to the datastore, because this release does not support it");
    }
    tracing::info!("restored {} versions of keys; the revision is {} now", restored.rows, restored.revision);
    Ok(())
}

/// Moves a file, or the files of a directory into one that may exist.
fn move_into(from: &Path, to: &Path) -> Result<(), FileError> {
    if !from.is_dir() {
        return match fs::rename(from, to) {
            // The user has put the directory on another disk.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                let copied = fs::copy(from, to).and_then(|_| File::open(to)?.sync_all());
                copied.and_then(|()| fs::remove_file(from)).map_err(FileError::on("write", to))
            }
            moved => moved.map_err(FileError::on("write", to)),
        };
    }
    fs::create_dir_all(to).map_err(FileError::on("create directory", to))?;
    for entry in fs::read_dir(from).map_err(FileError::on("read", from))? {
        let entry = entry.map_err(FileError::on("read", from))?;
        move_into(&entry.path(), &to.join(entry.file_name()))?;
    }
    fs::remove_dir(from).map_err(FileError::on("remove", from))
}

fn remove(path: &Path) -> Result<(), FileError> {
    directories::remove(path).map_err(FileError::on("remove", path))
}

/// Waits until everything on the disk with this directory is durable.
fn sync(directory: &Path) -> Result<(), FileError> {
    let opened = File::open(directory).and_then(|opened| Ok(rustix::fs::syncfs(opened)?));
    opened.map_err(FileError::on("sync", directory))
}
