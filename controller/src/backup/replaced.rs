//! The data that `k0s restore --replace` and `--rejoin` take out of a data directory, and keep until the
//! controller is ready again.
//!
//! ```text
//! <data>/db/replacing ─► <data>/db/retired-by-restore-<number> ─► deleted by `remove_all`, or by `k0s datastore prune`
//! ```
//! Both directories have the layout of a data directory. They are inside `db`, because `db` may be a separate disk. `replace`
//! fills them, and `run` calls `remove_all`. `+k0s.101` does not know these names, but its `k0s datastore prune` deletes every
//! name that begins with `retired-`.
//!
//! Invariant: `replacing` holds the files of only one cluster, because it is renamed to its numbered name before any restored
//! file is put in place.

use std::fs;
use std::path::{Path, PathBuf};

use worker::host::causes::with_causes;
use worker::host::files::{self, FileError};
use worker::host::paths::Paths;

use super::KEYS;
use super::directories::PRIVATE;
use super::restore::{LEFTOVERS, REPLACING, RESTORING, check_complete, move_into, remove, rename, sync};
use crate::datastore::existing::{self, Held, Remembered};
use crate::os::fault;

const KEPT: &str = "retired-by-restore-";
/// Files in `db` that belong to the datastore, in addition to [`LEFTOVERS`]. Most are left by an unfinished move to another
/// storage, or by an unfinished conversion.
const OF_STORE: [&str; 8] = [
    "arrived",
    "incoming",
    "raft.converted",
    "state.db-journal",
    "state.db.converted",
    "state.db.converted-shm",
    "state.db.converted-wal",
    "state.db.lock",
];
/// Paths in the data directory that tie a controller to its cluster. The datastore's own files, and the file that records their
/// location, are handled separately.
const OF_CLUSTER: [&str; 4] = ["etcd/member", "datastore.batch", "datastore.moves", KEYS];

/// A data directory whose cluster is being set aside. No k0s starts on it until [`Replaced::end`].
pub(super) struct Replaced<'a> {
    paths: &'a Paths,
    directory: PathBuf,
}

impl<'a> Replaced<'a> {
    /// Begins, or continues after an interruption. The caller has locked the data directory.
    pub fn begin(paths: &'a Paths) -> Result<Replaced<'a>, FileError> {
        let replaced = Replaced { paths, directory: paths.database_dir().join(REPLACING) };
        if check_complete(paths).is_ok() {
            // A controller may have run since an earlier attempt. The files that the earlier attempt has set aside then belong to an older
            // state, so keep them in a separate directory.
            replaced.seal()?;
        }
        // Create `replacing` first. If only `restoring` existed, a restore without --replace would delete the cluster's files.
        for directory in [&replaced.directory, &paths.data_dir.join(RESTORING)] {
            fault::file_step("create directory", directory)?;
            files::ensure_directory(directory, PRIVATE)?;
            files::sync(directory)?;
        }
        Ok(replaced)
    }

    /// Sets aside a SQLite database that is not `<data>/db/state.db`. Call it before [`Replaced::take_cluster`].
    pub fn take_database(&self, file: &Path) -> Result<(), FileError> {
        let is_name_taken = !matches!(Held::read(self.paths), Ok(Held::Nothing));
        let directory = self.directory.join(if is_name_taken { "db/configured" } else { "db" });
        for suffix in ["", "-wal", "-shm", "-journal", ".index"] {
            let mut from = file.as_os_str().to_owned();
            from.push(suffix);
            set_aside(from.as_ref(), &directory.join(format!("state.db{suffix}")))?;
        }
        sync(&self.directory)
    }

    /// Sets aside the datastore's files, the keys, and the subdirectories of the data directory that are listed in `further`.
    pub fn take_cluster(&self, further: &[&str]) -> Result<(), FileError> {
        let kept = Paths { data_dir: self.directory.clone(), ..self.paths.clone() };
        for name in LEFTOVERS.iter().chain(&OF_STORE) {
            set_aside(&self.paths.database_dir().join(name), &kept.database_dir().join(name))?;
        }
        for name in OF_CLUSTER.iter().chain(further) {
            set_aside(&self.paths.data_dir.join(name), &kept.data_dir.join(name))?;
        }
        set_aside(&existing::mark(self.paths), &existing::mark(&kept))?;
        self.sync()?;
        self.seal()
    }

    /// Lets k0s start again.
    pub fn end(self) -> Result<(), FileError> {
        self.sync()?;
        fault::file_step("remove", &self.paths.data_dir.join(RESTORING))?;
        remove(&self.paths.data_dir.join(RESTORING))?;
        sync(&self.paths.data_dir)
    }

    /// Renames `replacing` to `retired-by-restore-<number>`, with the first free number. An empty directory is removed instead.
    fn seal(&self) -> Result<(), FileError> {
        if !self.directory.exists() || fs::remove_dir(&self.directory).is_ok() {
            return Ok(());
        }
        let mut names = (1..).map(|number| self.paths.database_dir().join(format!("{KEPT}{number}")));
        let kept = names.find(|name| !name.exists()).expect("a directory has fewer entries");
        fault::file_step("rename", &self.directory)?;
        rename(&self.directory, &kept)?;
        files::sync(&kept)
    }

    fn sync(&self) -> Result<(), FileError> {
        sync(&self.paths.data_dir)?;
        sync(&self.paths.database_dir())
    }
}

/// Moves a file or a directory, if it exists. If `from` is a mount point or a link to a directory, only its content is moved.
fn set_aside(from: &Path, to: &Path) -> Result<(), FileError> {
    if !from.exists() {
        return Ok(());
    }
    fault::file_step("set aside", from)?;
    let parent = atomic_file::directory_of(to);
    fs::create_dir_all(parent).map_err(FileError::on("create directory", parent))?;
    if !(from.is_symlink() && from.is_dir()) {
        return move_into(from, to);
    }
    for entry in fs::read_dir(from).map_err(FileError::on("read", from))? {
        let entry = entry.map_err(FileError::on("read", from))?;
        fs::create_dir_all(to).map_err(FileError::on("create directory", to))?;
        move_into(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}

/// The directories with replaced data, in the order of their names.
pub(crate) fn all(paths: &Paths) -> Result<Vec<PathBuf>, FileError> {
    let directory = paths.database_dir();
    let mut all = Vec::new();
    if directory.is_dir() {
        for entry in fs::read_dir(&directory).map_err(FileError::on("read", &directory))? {
            let entry = entry.map_err(FileError::on("read", &directory))?;
            if entry.file_name().to_string_lossy().starts_with(KEPT) {
                all.push(entry.path());
            }
        }
    }
    all.sort();
    Ok(all)
}

/// Returns the locations that this controller has recorded for its cluster's data. These include the locations from before a
/// restore, if k0s has not started since that restore.
pub(super) fn known_stores(paths: &Paths) -> Result<Vec<Remembered>, FileError> {
    let directories = [paths.data_dir.clone(), paths.database_dir().join(REPLACING)].into_iter();
    directories
        .chain(all(paths)?)
        .filter_map(|data_dir| Remembered::read(&Paths { data_dir, ..paths.clone() }).transpose())
        .collect()
}

/// Deletes the old data that a restore has set aside. Call it once the controller is ready. Blocks.
pub(crate) fn remove_all(paths: &Paths) {
    if let Err(error) = try_remove_all(paths) {
        tracing::warn!("cannot delete the old data that a restore has replaced: {}", with_causes(&error));
    }
}

fn try_remove_all(paths: &Paths) -> Result<(), FileError> {
    // Remove the unpacked archive of a restore that was killed before it had replaced anything.
    remove(&paths.database_dir().join(RESTORING))?;
    for directory in all(paths)? {
        // Keep the directory if it contains the SQLite database that the configuration names.
        let in_use = Remembered::read(paths)?.and_then(|store| fs::canonicalize(store.place).ok());
        let real = fs::canonicalize(&directory).map_err(FileError::on("read", &directory))?;
        if !in_use.is_some_and(|store| store.starts_with(real)) {
            tracing::info!(
                "the restored cluster is ready: deleting the replaced data in {}",
                directory.display()
            );
            remove(&directory)?;
        }
    }
    Ok(())
}
