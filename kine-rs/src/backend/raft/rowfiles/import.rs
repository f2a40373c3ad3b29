//! Copies a SQLite database into row files, in which its rows keep their locations.
//!
//! ```text
//! copy: rows with the mark `imported`, compared with the database ─► the caller founds the log ─► finish: stub, no mark ─► serve
//! ```
//! Invariant: the database remains the store until it is replaced by the stub (`sqlite::stub`), a small placeholder file. Until
//! then, the release that wrote the database can still open it. Marked rows have never served clients, so a start that finds them
//! beside a database copies the database again. A starting member calls this module while it holds the lock of the rows.

use super::error::OpenError;
use super::fill::WriteSpeed;
use super::receive::Receiver;
use super::{Options, RowFiles};
use crate::backend::files::lock::LockFile;
use crate::backend::files::paths::{beside, directory_of, sync_directory};
use crate::backend::files::row_format::Applied;
use crate::backend::kept::{KeptRows, PIECE_BYTES_MAX};
use crate::backend::sqlite::{self, stub};
use crate::backend::summary::Summary;
use crate::batch::Batch;
use crate::mvcc::State;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The marker file in the directory of row files. It means that the rows are the copy of a database.
const MARK: &str = "imported";

/// The ids of a store, and the last term and index that its clients have seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Past {
    pub cluster_id: u64,
    pub member_id: u64,
    pub term: u64,
    pub index: u64,
}

/// A database whose copy is in the row files.
pub struct Import {
    database: PathBuf,
    rows: PathBuf,
    summary: Summary,
    has_kine_table: bool,
    /// `None` if the database has never served clients.
    pub past: Option<Past>,
    /// The peer URLs that the database had when it was served by our `etcd` command.
    pub peer_urls: Option<Vec<String>>,
    /// Keeps other processes from changing the database.
    _lock: LockFile,
}

impl Import {
    /// Copies the database, durably. The directory of the rows must not exist.
    pub fn copy(options: &Options, database: &Path) -> Result<Import, OpenError> {
        let found = sqlite::inspect(database)?;
        tracing::info!(database = %database.display(), rows = %options.dir.display(), "migrating the database to row files, the storage format of a raft member");
        let (copied, lock) = if found.needs_upgrade {
            let lock = LockFile::acquire(database)?;
            (through_duplicate(options, database)?, lock)
        } else {
            (write_rows(options, database)?, LockFile::acquire(database)?)
        };
        let Copied { receiver, summary, past, peer_urls } = copied;
        receiver.replace()?;
        Ok(Import {
            database: database.to_owned(),
            rows: options.dir.clone(),
            summary,
            has_kine_table: found.has_kine_table,
            past: Some(past).filter(|_| found.has_ids),
            peer_urls,
            _lock: lock,
        })
    }

    /// Compares the opened rows with the database.
    pub fn compare(&self, state: &State, files: &RowFiles) -> Result<(), OpenError> {
        let failed = |error| OpenError::io(&self.rows, error);
        let copy = Summary::of(state, files).map_err(|error| failed(io::Error::other(error)))?;
        self.summary.check(&copy).map_err(|error| failed(io::Error::other(error)))
    }

    /// Makes the row files the store, and replaces the database with a placeholder file (the stub). A database that contains a Go
    /// kine's table is kept under another name.
    pub fn finish(self) -> Result<(), OpenError> {
        let failed = |error| OpenError::io(&self.database, error);
        if self.has_kine_table {
            let kept = sqlite::set_aside(&self.database).map_err(failed)?;
            tracing::info!(file = %kept.display(), "the database is no longer used; it is kept because it contains the table of the original kine (written in Go)");
        }
        stub::write(&self.database).map_err(failed)?;
        tracing::info!(database = %self.database.display(), "the migration is complete: the row files have replaced the database");
        unmark(&self.rows)
    }
}

pub fn is_marked(rows: &Path) -> bool {
    rows.join(MARK).exists()
}

/// Removes the marker file `imported`, if it exists. Called before the member begins to serve clients from these rows.
pub fn unmark(rows: &Path) -> Result<(), OpenError> {
    if !is_marked(rows) {
        return Ok(());
    }
    fs::remove_file(rows.join(MARK))
        .and_then(|()| sync_directory(rows))
        .map_err(|error| OpenError::io(rows, error))
}

/// Atomically removes a directory of row files that is empty or has the marker file `imported`.
pub fn discard(rows: &Path) -> Result<(), OpenError> {
    if !rows.exists() {
        return Ok(());
    }
    // If the process crashes after the rename, the next start removes the directory, because its name contains `.received`.
    let discarded = beside(rows, &format!(".received.{:016x}", rand::random::<u64>()));
    let renamed = fs::rename(rows, &discarded).and_then(|()| sync_directory(directory_of(rows)));
    renamed.and_then(|()| fs::remove_dir_all(&discarded)).map_err(|error| OpenError::io(rows, error))
}

struct Copied {
    receiver: Receiver,
    summary: Summary,
    past: Past,
    peer_urls: Option<Vec<String>>,
}

/// Copies a database that has an earlier format. Opening such a database would upgrade it, so a duplicate file is opened instead.
fn through_duplicate(options: &Options, database: &Path) -> Result<Copied, OpenError> {
    let duplicate = beside(database, ".import");
    let failed = |error| OpenError::io(&duplicate, error);
    sqlite::remove(&duplicate).map_err(failed)?;
    let copy = |suffix: &&str| fs::copy(beside(database, suffix), beside(&duplicate, suffix)).map(drop);
    let duplicated =
        ["", "-wal"].iter().filter(|suffix| beside(database, suffix).exists()).try_for_each(copy);
    let copied = duplicated.map_err(failed).and_then(|()| write_rows(options, &duplicate));
    // The lock file exists only if the duplicate was opened.
    fs::remove_file(beside(&duplicate, ".lock")).ok();
    sqlite::remove(&duplicate).map_err(failed)?;
    copied
}

fn write_rows(options: &Options, database: &Path) -> Result<Copied, OpenError> {
    let sqlite::Database { writer, reader, state, identity, .. } =
        sqlite::open_database(&sqlite::Options::of(database))?;
    let mut receiver = Receiver::begin(options, WriteSpeed::Full)?;
    receiver.add(&Batch { records: state.records(), ..Batch::default() })?;
    let (mut pass, mut summary) = (KeptRows::default(), Summary::begin(&state));
    let failed = |error| OpenError::io(database, io::Error::other(error));
    while let Some(rows) = pass.next(&state, &*reader, PIECE_BYTES_MAX).map_err(failed)? {
        rows.iter().for_each(|row| summary.add(row.into()));
        receiver.add(&Batch { rows, ..Batch::default() })?;
    }
    let mark = receiver.dir().join(MARK);
    File::create(&mark).map_err(|error| OpenError::io(&mark, error))?;
    receiver.finish(Applied::default())?;
    drop((writer, reader));
    // A store on SQLite reports the location of its next row as its raft index.
    let past = Past {
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        term: identity.term.get(),
        index: state.next_location,
    };
    Ok(Copied { receiver, summary, past, peer_urls: state.peer_urls.as_deref().map(<[String]>::to_vec) })
}
