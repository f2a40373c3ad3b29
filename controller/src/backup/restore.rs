//! Puts a backup into a data directory that has no cluster. If the directory has a cluster, it prepares the backup for `replace`.
//!
//! ```text
//! locks ─► <data>/restoring: unpack, check, make the database ─► move everything to its place ─► remove `restoring`
//! ```
//! Invariant: while `<data>/restoring` exists, no k0s starts on the directory, and the restore can be repeated. An archive that
//! can't be restored leaves the directory as it was. Owners and modes are corrected by the next start, as are certificates for
//! another host.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use kine_rs::backend::{Endpoint, sqlite_has_data};
use kine_rs::bbolt::etcd::{SnapshotReader, TrailerPolicy};
use kine_rs::conversion::{self, ConversionError};
use kine_rs::snapshot::{self, Restore as Options};
use sha2::{Digest, Sha256};
use worker::host::causes::with_causes;
use worker::host::files::{self, Access, FileError};
use worker::host::instance::{RuntimeConfigError, RuntimeLock};
use worker::host::ownership::{Purpose, Share};
use worker::host::paths::Paths;

use super::directories::{PRIVATE, make_database_dir};
use super::named::{NamedFiles, Outcome};
use super::origin::{self, Origin};
use super::record::Restored;
use super::unpack::{UnpackError, unpack};
use super::{CHANGING, CONFIGURATION, ETCD_SNAPSHOT, KEYS, KINE_DATABASE, SHARED, UNCONFIRMED, new_life};
use crate::config::{self, Datastore, HostAddresses, Overrides, ParseError, StorageType};
use crate::datastore::existing::{self, Held};
use crate::machine::reset::directories;
use crate::os::fault;
use crate::pki::authorities;
use crate::pki::journal::Journal;

pub(super) const RESTORING: &str = "restoring";
/// This directory exists in `<data>/db` while the module `replaced` moves the old cluster's files out of the way.
pub(super) const REPLACING: &str = "replacing";
const DATABASE: &str = "db";
/// The directory in `<data>/db` to which a restore moves the files of `pki` that the archive lacks. Only a reset deletes it.
const KEYS_BEFORE: &str = "pki-before-restore";
/// Files in `<data>/db` that an unfinished join or restore may have left. Other files, such as a database that
/// was moved aside, are kept.
pub(super) const LEFTOVERS: [&str; 10] = [
    new_life::NOTE,
    "left",
    "forced",
    "founding",
    "raft",
    "state.rows",
    "state.db",
    "state.db-wal",
    "state.db-shm",
    "state.db.index",
];
const NEW_DIRECTORY: Access = Access::new(0o755);

type Revisions<'a> = &'a mut dyn Iterator<Item = io::Result<snapshot::Later>>;

/// The data directory of a restore.
#[derive(Debug, Clone, Copy)]
pub enum Destination<'a> {
    /// The directory must not have a cluster. Finish with [`Restore::complete`].
    Vacant(&'a Paths),
    /// The directory may have a stopped cluster. Finish with `replace`.
    Occupied(&'a Paths),
}

impl<'a> Destination<'a> {
    pub fn paths(self) -> &'a Paths {
        let (Destination::Vacant(paths) | Destination::Occupied(paths)) = self;
        paths
    }
}

/// The additional inputs for a restore from a backup target, besides the archive.
#[derive(Default)]
pub struct OfTarget<'a> {
    /// An archive with newer versions of the configuration and the other files, without the datastore.
    pub files: Option<&'a mut dyn Read>,
    pub highest_revision: i64,
    /// `series` and `head` mean the same as in [`Restored`].
    pub series: String,
    pub head: String,
}

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("k0s must be down during the restore operation, stop it with `k0s stop`: {0}")]
    Running(#[from] RuntimeConfigError),
    #[error(
        "{0} already contains a cluster: add --replace to restore in its place, or name another directory with --data-dir"
    )]
    Occupied(PathBuf),
    #[error(
        "{0} has files that k0s did not make, and a restore would replace them: move them away, or name another directory with --data-dir"
    )]
    Foreign(PathBuf),
    #[error(transparent)]
    Unpack(#[from] UnpackError),
    #[error("the archive is not a complete backup of a k0s controller, so nothing was restored: {}; use another backup", .0.join("; "))]
    Incomplete(Vec<String>),
    #[error("{0} is a file on this machine but a directory in the archive, or the reverse: move it away")]
    InTheWay(PathBuf),
    #[error("the snapshot of the datastore cannot be restored")]
    Snapshot(#[source] Box<snapshot::RestoreError>),
    #[error("the database of kine cannot be restored")]
    Database(#[source] Box<ConversionError>),
    #[error(transparent)]
    File(#[from] FileError),
}

/// The error when k0s is started on a data directory in which a restore has not finished.
#[derive(Debug, thiserror::Error)]
#[error(
    "a restore into {0} was interrupted: repeat `k0s restore` with the same flags, or remove everything with `k0s reset`"
)]
pub struct Interrupted(PathBuf);

pub fn check_complete(paths: &Paths) -> Result<(), Interrupted> {
    match paths.data_dir.join(RESTORING).exists() {
        true => Err(Interrupted(paths.data_dir.clone())),
        false => Ok(()),
    }
}

/// A backup that was unpacked in the data directory and checked, but is not in place yet. Dropping it leaves the directory as it was.
#[derive(Debug)]
pub struct Restore<'a> {
    paths: &'a Paths,
    _lock: RuntimeLock,
    directory: PathBuf,
    /// True if parts of a backup are already in the data directory. The directory is then unusable until a restore has completed.
    is_begun: bool,
    /// Content of the configuration file, if the archive has one.
    pub configuration: Option<Vec<u8>>,
}

impl<'a> Restore<'a> {
    /// Unpacks and checks an archive. Blocks.
    pub fn prepare(archive: impl Read, paths: &'a Paths) -> Result<Restore<'a>, RestoreError> {
        Restore::prepare_with(archive, &mut std::iter::empty(), paths)
    }

    /// Like [`Restore::prepare`], but also applies the revisions that follow the archive.
    pub fn prepare_with(
        archive: impl Read,
        later: Revisions<'_>,
        paths: &'a Paths,
    ) -> Result<Restore<'a>, RestoreError> {
        Restore::of_target(archive, later, OfTarget::default(), Destination::Vacant(paths))
    }

    /// Like [`Restore::prepare`], but for either kind of [`Destination`].
    pub(crate) fn of_archive(
        archive: impl Read,
        destination: Destination<'a>,
    ) -> Result<Restore<'a>, RestoreError> {
        Restore::of_target(archive, &mut std::iter::empty(), OfTarget::default(), destination)
    }

    pub(super) fn of_target(
        archive: impl Read,
        later: Revisions<'_>,
        rest: OfTarget<'_>,
        destination: Destination<'a>,
    ) -> Result<Restore<'a>, RestoreError> {
        let paths = destination.paths();
        let lock = lock(paths)?;
        let is_interrupted = check_complete(paths).is_err();
        let (directory, is_begun) = match destination {
            Destination::Vacant(_) => {
                if paths.database_dir().join(REPLACING).exists() || has_run(paths) {
                    return Err(RestoreError::Occupied(paths.data_dir.clone()));
                }
                if !is_interrupted {
                    check_vacant(paths)?;
                    check_own(paths)?;
                }
                (paths.data_dir.join(RESTORING), is_interrupted)
            }
            Destination::Occupied(_) => {
                if !is_interrupted && check_vacant(paths).is_ok() {
                    check_own(paths)?;
                    // Mark the directory as k0s's own before creating `db`, which would otherwise count as another program's file.
                    claim(paths)?;
                }
                make_database_dir(paths)?;
                // Unpack in `db`, which is on the database's disk. The old cluster can then still start if this process is killed while it
                // unpacks.
                (paths.database_dir().join(RESTORING), false)
            }
        };
        let mut restore = Restore { paths, _lock: lock, directory, is_begun, configuration: None };
        restore.fill(archive, later, rest)?;
        Ok(restore)
    }

    fn fill(
        &mut self,
        archive: impl Read,
        later: Revisions<'_>,
        rest: OfTarget<'_>,
    ) -> Result<(), RestoreError> {
        let at = |name: &str| self.directory.join(name);
        files::ensure_directory(&self.directory, PRIVATE)?;
        // Empty the directory but keep it, because its existence may show that an earlier restore was interrupted.
        for entry in fs::read_dir(&self.directory).map_err(FileError::on("read", &self.directory))? {
            remove(&entry.map_err(FileError::on("read", &self.directory))?.path())?;
        }
        tracing::info!("unpacking the archive");
        unpack(archive, &self.directory)?;
        fault::file_step("check", &self.directory)?;
        rest.files.map(|files| replace_files(files, &self.directory)).transpose()?;
        let configuration = check_contents(&self.directory)?;
        SHARED.iter().try_for_each(|name| check_fits(&at(name), &self.paths.data_dir.join(name)))?;
        // The restored controller is the first controller of its cluster, even if the backup is from a controller that had joined.
        remove(&at(KEYS).join(authorities::IMPORTED))?;
        tracing::info!("Restore step: datastore");
        let database = Endpoint::sqlite(self.database());
        remove(&at(DATABASE))?;
        // Ignore an unreadable snapshot here, because restoring it below reports the damage.
        let saved = revision_of(&at(ETCD_SNAPSHOT)).unwrap_or(0);
        let revision = new_life::first_revision(saved.max(rest.highest_revision), Timestamp::now());
        let bump = revision.abs_diff(saved);
        if at(ETCD_SNAPSHOT).is_file() {
            let mut later = later.peekable();
            if later.peek().is_some() {
                mark_unconfirmed(&self.directory)?;
            }
            restore_snapshot(&at(ETCD_SNAPSHOT), &mut later, &database, bump)?;
            remove(&at(ETCD_SNAPSHOT))?;
        } else {
            restore_database(&at(KINE_DATABASE), &database, bump)?;
        }
        let note = serde_json::to_vec(&Restored { series: rest.series, head: rest.head, revision })
            .expect("it has plain fields");
        fault::file_step("write", &at(DATABASE).join(new_life::NOTE))?;
        files::replace(&at(DATABASE).join(new_life::NOTE), &note, Access::new(0o600))?;
        self.configuration = configuration;
        Ok(())
    }

    pub(crate) fn origin(&self) -> Option<Origin> {
        Origin::read(&self.directory)
    }

    /// Returns the files that the archive's configuration refers to. An archive of an earlier release does not record its original
    /// data directory, so `data_dir` is assumed.
    pub(crate) fn named_files(&self, data_dir: &Path) -> NamedFiles {
        NamedFiles::in_archive(&self.directory, self.configuration.as_deref().unwrap_or_default(), data_dir)
    }

    pub(super) fn paths(&self) -> &'a Paths {
        self.paths
    }

    /// The directory into which the archive was unpacked.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// The SQLite file with the cluster's data.
    pub(crate) fn database(&self) -> PathBuf {
        self.directory.join(DATABASE).join("state.db")
    }

    /// Moves everything to its place.
    ///
    /// # Errors
    /// When the disk fails. The restore has to be repeated then.
    pub fn complete(self) -> Result<(), RestoreError> {
        self.complete_and_list()?.iter().for_each(|outcome| tracing::warn!("{outcome}"));
        Ok(())
    }

    /// Like [`Restore::complete`], but also returns what happened to the files that the configuration refers to.
    pub(crate) fn complete_and_list(mut self) -> Result<Vec<Outcome>, RestoreError> {
        let data_dir = &self.paths.data_dir;
        claim(self.paths)?;
        sync(data_dir)?;
        self.is_begun = true;
        // `pki` may contain leftovers of an unfinished join, or files that the user has prepared. Move the files that the archive
        // lacks to another directory, so that they are not lost.
        let kept = self.paths.database_dir().join(KEYS_BEFORE);
        for file in keys_missing_from(&self.directory, self.paths) {
            make_database_dir(self.paths)?;
            files::ensure_directory(&kept, PRIVATE)?;
            move_into(&file, &kept.join(file.file_name().unwrap_or_default()))?;
            tracing::warn!(
                "the archive lacks {}, so the existing file was moved to {}",
                file.display(),
                kept.display()
            );
        }
        fault::file_step("clear", data_dir)?;
        remove(&data_dir.join(KEYS))?;
        LEFTOVERS.iter().try_for_each(|name| remove(&data_dir.join(DATABASE).join(name)))?;
        let outcomes = self.move_to_place()?;
        sync(data_dir)?;
        fault::file_step("remove", &self.directory)?;
        remove(&self.directory)?;
        sync(data_dir)?;
        Ok(outcomes)
    }

    pub(super) fn move_to_place(&self) -> Result<Vec<Outcome>, FileError> {
        let named = self.named_files(&self.paths.data_dir);
        rename_rival_bundles(&self.directory.join("images"), &self.paths.images_dir())?;
        for name in SHARED.iter().chain(&[KEYS, DATABASE]) {
            let from = self.directory.join(name);
            let to = self.paths.data_dir.join(name);
            if from.exists() {
                tracing::info!("restoring to `{}`", to.display());
                fault::file_step("move", &from)?;
                move_into(&from, &to)?;
            }
        }
        fault::file_step("put back the named files of", &self.directory)?;
        named.put_back(self.paths)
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

/// Keeps k0s from starting on the data directory. Fails if k0s is already running there.
pub(super) fn lock(paths: &Paths) -> Result<RuntimeLock, RestoreError> {
    fs::create_dir_all(&paths.data_dir).map_err(FileError::on("create directory", &paths.data_dir))?;
    Purpose::Run.of(&paths.run_dir).claim(NEW_DIRECTORY)?;
    Ok(RuntimeLock::take(paths)?)
}

/// Marks the data directory as k0s's own, so that `k0s reset` may delete it.
pub(super) fn claim(paths: &Paths) -> Result<(), FileError> {
    Purpose::Data.of(&paths.data_dir).claim(NEW_DIRECTORY)
}

/// Replaces the configuration, keys and manifests of an unpacked archive with the newer ones from the archive `files`.
fn replace_files(files: impl Read, directory: &Path) -> Result<(), RestoreError> {
    CHANGING
        .iter()
        .chain(&[CONFIGURATION, origin::NAME])
        .try_for_each(|name| remove(&directory.join(name)))?;
    Ok(unpack(files, directory)?)
}

/// Renames each image bundle of the archive if this machine has a different bundle of the same name. The machine's bundle must
/// not be overwritten, because it may be the only copy.
fn rename_rival_bundles(unpacked: &Path, images: &Path) -> Result<(), FileError> {
    let digest = |path: &Path| {
        let mut hash = Sha256::new();
        File::open(path)
            .and_then(|mut file| io::copy(&mut file, &mut hash))
            .map_err(FileError::on("read", path))?;
        Ok::<_, FileError>(hex::encode(&hash.finalize()[..8]))
    };
    for entry in Vec::from_iter(fs::read_dir(unpacked).into_iter().flatten().flatten()) {
        let own = images.join(entry.file_name());
        if !own.is_file() {
            continue;
        }
        let saved = digest(&entry.path())?;
        if saved != digest(&own)? {
            let name = format!("restored-{saved}-{}", entry.file_name().display());
            tracing::warn!(
                "{} differs from the bundle in the backup, so the backup's bundle is restored as {name}",
                own.display()
            );
            rename(&entry.path(), &unpacked.join(name))?;
        }
    }
    Ok(())
}

fn mark_unconfirmed(directory: &Path) -> Result<(), FileError> {
    let stacks =
        fs::read_dir(directory.join("manifests")).into_iter().flatten().flatten().map(|entry| entry.path());
    for folder in stacks.filter(|path| path.is_dir()).chain([directory.join("helmhome")]) {
        let marked = fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join(UNCONFIRMED), ""));
        marked.map_err(FileError::on("write", &folder))?;
    }
    Ok(())
}

/// True if the directory has files that only a running cluster creates. Such files are not leftovers of a
/// restore, even if `restoring` exists.
fn has_run(paths: &Paths) -> bool {
    existing::is_remembered(paths) || matches!(Held::read(paths), Ok(Held::Raft | Held::Etcd))
}

/// The files and directories in `pki` that the archive does not have.
fn keys_missing_from(unpacked: &Path, paths: &Paths) -> Vec<PathBuf> {
    let present = fs::read_dir(paths.pki_dir()).into_iter().flatten().flatten();
    let is_missing = |name: &OsStr| name != authorities::IMPORTED && !unpacked.join(KEYS).join(name).exists();
    present.filter(|entry| is_missing(&entry.file_name())).map(|entry| entry.path()).collect()
}

fn check_vacant(paths: &Paths) -> Result<(), RestoreError> {
    let has_keys = ["ca.crt", "ca.key", "sa.key"].iter().any(|file| paths.pki(file).exists());
    match has_keys || existing::is_remembered(paths) || !matches!(Held::read(paths), Ok(Held::Nothing)) {
        true => Err(RestoreError::Occupied(paths.data_dir.clone())),
        false => Ok(()),
    }
}

/// Checks that the files which a restore would remove are leftovers of k0s, and not another program's files.
fn check_own(paths: &Paths) -> Result<(), RestoreError> {
    if Purpose::Data.of(&paths.data_dir).marked() == Some(Share::Whole)
        || authorities::are_imported(&paths.pki_dir())
    {
        return Ok(());
    }
    let is_empty = |path: &Path| fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
    let removed = LEFTOVERS.iter().map(|name| paths.database_dir().join(name)).chain([paths.pki_dir()]);
    let mut foreign = removed.filter(|path| path.exists() && !is_empty(path));
    foreign.next().map_or(Ok(()), |path| Err(RestoreError::Foreign(path)))
}

/// Checks that an unpacked archive is complete, and returns its configuration. Missing optional parts cause only a warning.
fn check_contents(directory: &Path) -> Result<Option<Vec<u8>>, RestoreError> {
    // The archive may have been taken while a rotation had replaced only some of the key files, so complete that replacement.
    Journal::complete(&directory.join(KEYS))?;
    let mut problems = authorities::problems(&directory.join(KEYS));
    let kine = directory.join(KINE_DATABASE);
    if !(directory.join(ETCD_SNAPSHOT).is_file() || kine.is_file() && sqlite_has_data(&kine)) {
        problems.push(format!("{ETCD_SNAPSHOT}, the cluster's data, is missing"));
    }
    let is_file = |name: &&&str| directory.join(name).is_file();
    problems.extend(SHARED.iter().filter(is_file).map(|name| format!("{name} is not a directory")));
    let configuration = match fs::read(directory.join(CONFIGURATION)) {
        Ok(text) => Some(text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            tracing::warn!(
                "the archive contains no {CONFIGURATION}: start the controller with the configuration that the cluster had"
            );
            None
        }
        Err(error) => {
            problems.push(format!("{CONFIGURATION} cannot be read: {error}"));
            None
        }
    };
    if let (Some(text), Ok(host)) = (&configuration, HostAddresses::detect()) {
        let overrides = Overrides { storage: None, default_storage: StorageType::Etcd, data_dir: directory };
        match config::LoadedConfig::parse(text, &overrides, &host)
            .map(|loaded| loaded.config.spec.datastore(directory))
        {
            Err(ParseError::Document(error)) => problems.push(format!("{CONFIGURATION} is damaged: {error}")),
            Err(ParseError::Invalid(_)) => tracing::warn!(
                "{CONFIGURATION} has settings that this k0s refuses: list them with `k0s config validate`, and correct them before you \
                 start k0s"
            ),
            Ok(Ok(Datastore::Raft { .. }))
                if !authorities::has_datastore_authority(&directory.join(KEYS)) =>
            {
                tracing::warn!(
                    "the archive contains neither pki/etcd/ca.crt nor pki/etcd/ca.key, so k0s will create a new CA for the datastore's \
                     members when it starts"
                )
            }
            Ok(_) => {}
        }
    }
    if problems.is_empty() { Ok(configuration) } else { Err(RestoreError::Incomplete(problems)) }
}

/// Checks that `move_into` will meet no file in the place of a directory, and no directory in the place of a file.
fn check_fits(from: &Path, to: &Path) -> Result<(), RestoreError> {
    if !from.exists() || to.symlink_metadata().is_err() {
        return Ok(());
    }
    if from.is_dir() != to.is_dir() {
        return Err(RestoreError::InTheWay(to.to_owned()));
    }
    if from.is_dir() {
        for entry in fs::read_dir(from).map_err(FileError::on("read", from))? {
            let entry = entry.map_err(FileError::on("read", from))?;
            check_fits(&entry.path(), &to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// Restores the SQLite file of upstream's kine.
fn restore_database(file: &Path, database: &Endpoint, bump_revision: u64) -> Result<(), RestoreError> {
    let failed = |error| RestoreError::Database(Box::new(error));
    conversion::copy(&Endpoint::sqlite(file), database, bump_revision).map_err(failed)?;
    // A file without tables opens as a new, empty store, so check that the store has keys.
    match database.open().map_err(|error| failed(error.into()))?.state.keys() {
        0 => Err(RestoreError::Incomplete(vec![format!("{KINE_DATABASE} contains no keys")])),
        _ => Ok(()),
    }
}

fn revision_of(snapshot: &Path) -> Option<i64> {
    let snapshot = SnapshotReader::open(File::open(snapshot).ok()?, TrailerPolicy::Skipped).ok()?;
    let mut records = snapshot.records();
    let mut revision = snapshot.image().meta.scheduled_compact.unwrap_or(0);
    while let Some(record) = records.next().ok()? {
        revision = revision.max(record.key.main);
    }
    Some(revision)
}

fn restore_snapshot(
    file: &Path,
    later: Revisions<'_>,
    database: &Endpoint,
    bump_revision: u64,
) -> Result<(), RestoreError> {
    let source = File::open(file).map_err(FileError::on("read", file))?;
    let how = Options { trailer: TrailerPolicy::Required, bump_revision, keeps_alarms: false };
    let restored = snapshot::restore_with(source, database, how, later)
        .map_err(|error| RestoreError::Snapshot(Box::new(error)))?;
    for name in &restored.unknown {
        tracing::warn!("{name} was not restored to the datastore, because this release does not support it");
    }
    tracing::info!("restored {} versions of keys; the revision is {} now", restored.rows, restored.revision);
    Ok(())
}

/// Moves a file or a link to `to`. A directory is merged into `to`, which may exist. A mount point is emptied, but not removed.
pub(super) fn move_into(from: &Path, to: &Path) -> Result<(), FileError> {
    if from.is_symlink() || !from.is_dir() {
        return match rename(from, to) {
            // The user has put one of the directories on another disk.
            Err(error) if error.source.kind() == io::ErrorKind::CrossesDevices => {
                copy(from, to)?;
                fs::remove_file(from).map_err(FileError::on("remove", from))
            }
            moved => moved,
        };
    }
    fs::create_dir_all(to).map_err(FileError::on("create directory", to))?;
    for entry in fs::read_dir(from).map_err(FileError::on("read", from))? {
        let entry = entry.map_err(FileError::on("read", from))?;
        move_into(&entry.path(), &to.join(entry.file_name()))?;
        fault::file_step("move the other files of", from)?;
    }
    match fs::remove_dir(from) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(()),
        removed => removed.map_err(FileError::on("remove", from)),
    }
}

pub(super) fn rename(from: &Path, to: &Path) -> Result<(), FileError> {
    fs::rename(from, to).map_err(FileError::on("write", to))
}

/// Copies a file or a link durably. If `to` is a link, the link itself is replaced, as in a rename. The link's target is not changed.
fn copy(from: &Path, to: &Path) -> Result<(), FileError> {
    if let Ok(target) = fs::read_link(from) {
        // An interrupted attempt may already have created the link.
        if to.is_symlink() {
            fs::remove_file(to).map_err(FileError::on("remove", to))?;
        }
        return symlink(target, to).map_err(FileError::on("write", to));
    }
    let mut source = File::open(from).map_err(FileError::on("read", from))?;
    let mode = source.metadata().map_err(FileError::on("read", from))?.mode() & 0o777;
    files::replace_with(to, Access::new(mode), |copy| {
        io::copy(&mut source, copy).map(drop).map_err(FileError::on("write", to))
    })
}

pub(super) fn remove(path: &Path) -> Result<(), FileError> {
    directories::remove(path).map_err(FileError::on("remove", path))
}

/// Waits until everything on the disk with this directory is durable.
pub(super) fn sync(directory: &Path) -> Result<(), FileError> {
    let opened = File::open(directory).and_then(|opened| Ok(rustix::fs::syncfs(opened)?));
    opened.map_err(FileError::on("sync", directory))
}
