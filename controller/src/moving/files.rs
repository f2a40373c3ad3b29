//! The files of a move. All are in `<data>/db`, which may be a disk of its own.
//!
//! | directory | content |
//! |---|---|
//! | `incoming` | the new store, until the old store's files have been moved away |
//! | `arrived` | the new store from then on, while its files are moved up to `<data>/db` |
//! | `retired-<id>` | the old store, until it is pruned |

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use kine_rs::backend::set_sqlite_aside;
use kine_rs::snapshot::EtcdDir;
use worker::host::files::{self, Access, FileError};
use worker::host::paths::{Paths, same_file};

use crate::config::{Datastore, Storage};
use crate::datastore::existing::{self, Remembered};
use crate::datastore::moves::Moves;
use crate::datastore::store::FORCED;
use crate::operation::move_record::database;
use crate::os::fault;

const INCOMING: &str = "incoming";
const ARRIVED: &str = "arrived";
const RETIRED: &str = "retired-";
/// The name that a SQLite database gets after its data was moved.
const MOVED: &str = "state.db.moved";
/// Suffix of the file that a process locks while it has a database open.
const LOCK: &str = ".lock";
/// Suffixes of all files of a SQLite database.
const SUFFIXES: [&str; 5] = ["", "-wal", "-shm", ".index", LOCK];
const PRIVATE: Access = Access::new(0o700);

/// Makes a data directory for the new store.
pub(super) fn of_copy(paths: &Paths) -> Result<Paths, FileError> {
    let copy = Paths { data_dir: paths.database_dir().join(INCOMING), ..paths.clone() };
    for directory in [&paths.database_dir(), &copy.data_dir, &copy.database_dir()] {
        files::ensure_directory(directory, PRIVATE)?;
        directory.parent().into_iter().try_for_each(files::sync)?;
    }
    // This marker disables a `force-new-cluster` that was left in the configuration, which would split the new group.
    files::ensure(&copy.database_dir().join(FORCED), b"", Access::new(0o600))?;
    Ok(copy)
}

/// Removes the new store of a move that has not switched to it. After a switch, removes the empty directories that are left.
pub(super) fn discard_copy(paths: &Paths) -> Result<()> {
    let directory = paths.database_dir();
    // Files get into the directory `arrived` only after the old store's files were moved away. So they are the cluster's data,
    // whatever the file `datastore.moves` says.
    let arrived = Paths { data_dir: directory.join(ARRIVED), ..paths.clone() }.database_dir();
    ensure!(
        named(&arrived, |_| true)?.is_empty(),
        "{0} contains the cluster's data from an interrupted move: move everything in it to {1}, and start k0s again",
        arrived.display(),
        directory.display()
    );
    Ok(named(&directory, |name| [INCOMING, ARRIVED].contains(&name))?
        .iter()
        .try_for_each(|path| remove(path))?)
}

/// The files of the store that is in `<data>/db`.
pub(super) fn of_store(paths: &Paths) -> Result<Vec<PathBuf>, FileError> {
    named(&paths.database_dir(), |name| {
        name.starts_with("state.") && !name.starts_with(MOVED) || ["raft", "founding"].contains(&name)
    })
}

/// Replaces the old store's files with those of the new store, if a switch is decided. Both stores must be closed.
/// The call can be repeated after a crash.
pub fn complete_switch(paths: &Paths) -> Result<()> {
    let Some(switch) = Moves::read(paths)?.switch.filter(|switch| switch.is_decided) else { return Ok(()) };
    let directory = paths.database_dir();
    let etcd_dir = paths.etcd_dir();
    let incoming = directory.join(INCOMING);
    let arrived = directory.join(ARRIVED);
    if incoming.exists() {
        EtcdDir::retire(&etcd_dir).map_err(FileError::on("retire the etcd in", &etcd_dir))?;
        if let Some(file) = &switch.old_file {
            set_sqlite_aside(file).map_err(FileError::on("rename", file))?;
        }
        move_all(of_store(paths)?, &retired_store(paths, switch.id))?;
        fault::file_step("rename", &incoming)?;
        fs::rename(&incoming, &arrived).map_err(FileError::on("rename", &incoming))?;
        files::sync(&directory)?;
    }
    move_all(named(&Paths { data_dir: arrived, ..paths.clone() }.database_dir(), |_| true)?, &directory)?;
    // Put a directory at the old database's path. If somebody started the Go kine and it found nothing there, it would start an
    // empty cluster.
    if let Some(file) = switch.old_file.as_ref().filter(|file| !file.exists()) {
        files::ensure_directory(file, PRIVATE)?;
    }
    let datastore = switch.target.datastore(&Storage::default(), paths)?;
    fault::step("remember the new store")?;
    Remembered {
        place: existing::place(&datastore, paths),
        cluster_id: database(&datastore).map(|_| switch.cluster_id),
    }
    .write(paths)?;
    fault::step("note the end of the switch")?;
    Moves::update(paths, |moves| {
        moves.completed = moves.switch.take();
        moves.unused_files.extend(switch.old_file.filter(|file| *file != paths.database()));
    })?;
    discard_copy(paths)
}

/// The directory that keeps the old store's files after the move `id`.
pub(super) fn retired_store(paths: &Paths, id: u64) -> PathBuf {
    paths.database_dir().join(format!("{RETIRED}{id:016x}"))
}

/// The SQLite databases that moves and conversions have renamed and left behind, without their companion files such as `-wal`.
pub(super) fn retired_databases(paths: &Paths) -> Result<Vec<PathBuf>, FileError> {
    let mut all = retired(paths)?;
    all.retain(|path| {
        path.is_file() && !SUFFIXES[1..].iter().any(|suffix| path.to_string_lossy().ends_with(suffix))
    });
    Ok(all)
}

/// The data that moves and takeovers have left on this machine.
pub(super) fn retired(paths: &Paths) -> Result<Vec<PathBuf>, FileError> {
    let mut all = EtcdDir::retired_data(&paths.etcd_dir());
    all.extend(named(&paths.database_dir(), |name| is_retired_store(name) || is_set_aside(name, MOVED))?);
    for file in Moves::read(paths)?.unused_files {
        let moved = format!("{}.moved", file.file_name().unwrap_or_default().display());
        all.extend(named(atomic_file::directory_of(&file), |name| is_set_aside(name, &moved))?);
    }
    Ok(all)
}

fn is_retired_store(name: &str) -> bool {
    name.strip_prefix(RETIRED)
        .is_some_and(|id| id.len() == 16 && id.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// True if `name` belongs to a database that k0s has renamed to `moved`. Matching only the prefix could hit a user's own copies.
fn is_set_aside(name: &str, moved: &str) -> bool {
    let is_number = |text: &str| text.strip_prefix('.').is_some_and(|number| number.parse::<u8>().is_ok());
    let mut middles = SUFFIXES.iter().filter_map(|suffix| name.strip_prefix(moved)?.strip_suffix(suffix));
    middles.any(|middle| middle.is_empty() || is_number(middle))
}

/// Returns the files that are in use: the files of this controller's store, and the files of each `retired` database that some
/// process has open. A file behind a symbolic link is listed under both names.
pub(super) fn in_use(
    datastore: &Datastore,
    retired: &[PathBuf],
    paths: &Paths,
) -> Result<Vec<PathBuf>, FileError> {
    let mut stores = of_store(paths)?;
    if let Datastore::Sqlite { file } = datastore {
        stores.push(file.clone());
    }
    for path in retired {
        let files = if path.is_dir() { named(path, |_| true)? } else { vec![path.clone()] };
        stores.extend(files.iter().filter(|file| is_held_lock(file)).map(|lock| lock.with_extension("")));
    }
    let targets = Vec::from_iter(stores.iter().filter_map(|store| store.canonicalize().ok()));
    let mut all = Vec::new();
    for store in stores.into_iter().chain(targets) {
        all.extend(SUFFIXES.map(|suffix| {
            let mut name = store.clone().into_os_string();
            name.push(suffix);
            PathBuf::from(name)
        }));
    }
    Ok(all)
}

/// True if `path` is one of the `used` files, or a directory that contains one of them.
pub(super) fn is_needed_by(path: &Path, used: &[PathBuf]) -> bool {
    used.iter().flat_map(|file| file.ancestors()).any(|needed| same_file(needed, path))
}

fn is_held_lock(file: &Path) -> bool {
    file.to_string_lossy().ends_with(LOCK)
        && fs::File::open(file).is_ok_and(|lock| matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)))
}

pub(super) fn remove(path: &Path) -> Result<(), FileError> {
    if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
        .map_err(FileError::on("remove", path))
}

fn move_all(all: Vec<PathBuf>, directory: &Path) -> Result<(), FileError> {
    for path in &all {
        files::ensure_directory(directory, PRIVATE)?;
        fault::file_step("rename", path)?;
        fs::rename(path, directory.join(path.file_name().unwrap_or_default()))
            .map_err(FileError::on("rename", path))?;
    }
    all.first().map_or(Ok(()), |first| {
        [directory, atomic_file::directory_of(first)].into_iter().try_for_each(files::sync)
    })
}

fn named(directory: &Path, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>, FileError> {
    if !directory.exists() {
        return Ok(Vec::new());
    }
    let entries: Vec<_> =
        directory.read_dir().and_then(Iterator::collect).map_err(FileError::on("read", directory))?;
    Ok(entries
        .iter()
        .filter(|entry| entry.file_name().to_str().is_some_and(&is_wanted))
        .map(fs::DirEntry::path)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datastore::tests::Machine;

    #[test]
    fn only_the_names_that_k0s_gives_count_as_retired() {
        let machine = Machine::without_keys();
        let directory = machine.paths.database_dir();
        fs::create_dir(&directory).unwrap();
        let ours =
            ["retired-00000000000000af", "state.db.moved", "state.db.moved-wal", "state.db.moved.2.index"];
        let others = [
            "retired-by-hand",
            "state.db",
            "state.db.moved.bak",
            "state.db.moved.20261230",
            "state.db.moved2",
        ];
        for name in ours.iter().chain(&others) {
            fs::write(directory.join(name), "data").unwrap();
        }
        let mut found = retired(&machine.paths).unwrap();
        found.sort();
        assert_eq!(found, ours.map(|name| directory.join(name)));
    }

    #[test]
    fn a_store_that_has_arrived_is_not_discarded_when_the_note_of_its_switch_is_gone() {
        let machine = Machine::without_keys();
        let directory = machine.paths.database_dir();
        let arrived = directory.join("arrived/db/state.db");
        fs::create_dir_all(arrived.parent().unwrap()).unwrap();
        fs::write(&arrived, "data").unwrap();
        let error = discard_copy(&machine.paths).unwrap_err().to_string();
        assert!(error.contains("move everything in it"), "{error}");
        fs::rename(&arrived, machine.paths.database()).unwrap();
        discard_copy(&machine.paths).unwrap();
        assert_eq!(named(&directory, |_| true).unwrap(), [machine.paths.database()]);
    }
}
