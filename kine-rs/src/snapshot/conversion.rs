//! Converts a store between backends: from a raft group of one member to a SQLite database in the same directory, and from
//! SQLite to a database server. It also copies a store for a restore.
//!
//! Invariant: whenever the process or the machine stops, either the member or the database is the complete store. The database
//! is created under a temporary name. Then the directory of the raft log is renamed. From that moment on the database is the store,
//! and `complete` replaces the member's rows with the database. No data is removed before it has been compared with its copy.
//! `controller` calls this module before it opens the datastore. The opposite conversion is `backend::raft::rowfiles::import`,
//! which the first start of a member runs by itself.

use crate::auth::sessions;
use crate::backend::interface::ReadError;
use crate::backend::kept::{KeptRows, PIECE_BYTES_MAX};
use crate::backend::pin::PinLost;
use crate::backend::summary::{CopyDiffers, Summary};
use crate::backend::unfinished_log;
use crate::backend::{
    Endpoint, Filler, OpenError, RaftOptions, SqlOptions, SqliteError, beside, directory_of, rows_directory,
    set_sqlite_aside, sqlite_has_data, sync_directory,
};
use crate::batch::Record;
use crate::config::{PROGRESS_INTERVAL, REPLY_BYTES, WATCH_BYTES};
use crate::metrics::Metrics;
use crate::metrics::rows::SlowAccess;
use crate::snapshot::{RevisionTooHigh, raised};
use crate::store::{self, Freshness, Store, Unavailable};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
pub enum ConversionError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(
        "the store has {0} members, and a SQLite database cannot be shared: remove the other members first"
    )]
    Members(usize),
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Pin(#[from] PinLost),
    #[error(transparent)]
    Revision(#[from] RevisionTooHigh),
    #[error(transparent)]
    Differs(#[from] CopyDiffers),
    #[error("cannot start a runtime: {0}")]
    Runtime(io::Error),
    #[error("{path}: {error}")]
    File { path: PathBuf, error: io::Error },
}

impl From<SqliteError> for ConversionError {
    fn from(error: SqliteError) -> Self {
        ConversionError::Open(error.into())
    }
}

/// Copies all data of the member into a SQLite database, and removes the member. Blocks.
///
/// # Errors
/// When the group has other members, or something can't be read or written. The store is still a member then.
pub fn to_sqlite(member: &RaftOptions) -> Result<(), ConversionError> {
    let database = database_until_complete(member);
    // Remove the files of an earlier attempt that was interrupted.
    for path in ["-wal", ""].map(|suffix| beside(&database, suffix)).into_iter().filter(|path| path.exists())
    {
        fs::remove_file(&path).map_err(|error| ConversionError::File { path, error })?;
    }
    let copy = Endpoint::sqlite(&database);
    let original = copy_all(&Endpoint::Raft(Box::new(member.clone())), &copy, 0)?;
    let opened = copy.open()?;
    original.check(&Summary::of(&opened.state, &*opened.reader)?)?;
    drop(opened);
    let failed = |error| ConversionError::File { path: member.log_dir.clone(), error };
    fs::rename(&member.log_dir, unfinished_log(member)).map_err(failed)?;
    sync_directory(directory_of(&member.log_dir)).map_err(failed)?;
    complete(member).map_err(failed)?;
    tracing::info!(log = %member.log_dir.display(), database = %member.database.display(), "moved the datastore to a SQLite database");
    Ok(())
}

/// True if a conversion to SQLite was interrupted: the database is already the store, but files of the raft member still exist.
pub fn is_incomplete(member: &RaftOptions) -> bool {
    unfinished_log(member).exists()
}

/// Finishes a `to_sqlite` that has already renamed the log, for instance after a crash. Does nothing otherwise.
pub fn complete(member: &RaftOptions) -> io::Result<()> {
    if !is_incomplete(member) {
        return Ok(());
    }
    let database = database_until_complete(member);
    if database.exists() {
        if sqlite_has_data(&member.database) {
            let (other, own) = (member.database.display(), database.display());
            let text = format!(
                "the datastore is in {own} and must be moved to {other}, but that file already contains data: move \
             {other} away"
            );
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, text));
        }
        let rows = rows_directory(&member.database);
        if rows.exists() {
            fs::remove_dir_all(rows)?;
        }
        fs::rename(&database, &member.database)?;
        // Closing the database has emptied its write-ahead log.
        for path in [".lock", "-wal", "-shm"].map(|suffix| beside(&database, suffix)) {
            if path.exists() {
                fs::remove_file(path)?;
            }
        }
        sync_directory(directory_of(&member.database))?;
    }
    fs::remove_dir_all(unfinished_log(member))
}

/// Moves the store from a SQLite database to a PostgreSQL or MySQL database that has no store. The SQLite file is kept,
/// with the suffix `.moved`. After a crash, both databases may have the store. Blocks.
///
/// # Errors
/// When the server's database has a store, or something can't be read or written.
pub fn to_server(database: &Path, server: SqlOptions) -> Result<(), ConversionError> {
    let name = server.address.to_string();
    copy(&Endpoint::sqlite(database), &Endpoint::Sql(server), 0)?;
    let kept = set_sqlite_aside(database)
        .map_err(|error| ConversionError::File { path: database.to_owned(), error })?;
    tracing::info!("moved the datastore to the {name}; {} is no longer used", kept.display());
    Ok(())
}

/// Copies a whole store into a new database. The source may be a database of the Go kine, which is then converted to our format.
/// `bump_revision` raises the revision as in [`Restore`](crate::snapshot::Restore). Blocks.
///
/// # Errors
/// When something can't be read or written. There is no new database then.
pub fn copy(from: &Endpoint, to: &Endpoint, bump_revision: u64) -> Result<(), ConversionError> {
    copy_all(from, to, bump_revision).map(drop)
}

/// Like `copy`, but also returns the summary of the source.
fn copy_all(from: &Endpoint, to: &Endpoint, bump_revision: u64) -> Result<Summary, ConversionError> {
    let options = store::StoreOptions {
        cache_bytes: 0,
        reply_bytes: REPLY_BYTES,
        watch_bytes: WATCH_BYTES,
        progress_interval: PROGRESS_INTERVAL,
        session_ttl: sessions::TTL_DEFAULT,
        metrics: Arc::new(Metrics::default()),
        slow: SlowAccess::default(),
        quota_bytes: 0,
        slow_apply: None,
        lease_checkpoints: false,
    };
    to.create(|filler| {
        let (store, threads) = Store::open(from, &options)?;
        let copied = copy_open(&store, filler, bump_revision);
        threads.stop();
        copied
    })
}

fn copy_open(store: &Store, filler: &mut Filler, bump_revision: u64) -> Result<Summary, ConversionError> {
    let members = store.group().map_or(1, |group| group.membership().members.len());
    if members > 1 {
        return Err(ConversionError::Members(members));
    }
    // Wait for a linearizable read, because right after a start the last changes are only in the raft log.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.map_err(ConversionError::Runtime)?.block_on(store.read(Freshness::Linearizable))?;
    let (view, pin) = store.pin(None);
    let mut records = view.records();
    if bump_revision > 0 {
        let raised = raised(view.revision, bump_revision)?;
        records.extend([Record::RevisionFloor(raised), Record::CompactRevision(raised)]);
    }
    let (mut pass, mut summary) = (KeptRows::default(), Summary::begin(&view));
    while let Some(rows) = pass.next(&view, &**store.reader(), PIECE_BYTES_MAX)? {
        pin.touch()?;
        rows.iter().for_each(|row| summary.add(row.into()));
        rows.iter().try_for_each(|row| filler.row(row.into()))?;
    }
    records.into_iter().try_for_each(|record| filler.record(record))?;
    Ok(summary)
}

fn database_until_complete(member: &RaftOptions) -> PathBuf {
    beside(&member.database, ".converted")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::RaftStart;

    #[test]
    fn a_conversion_is_completed_from_every_step_at_which_it_was_interrupted() {
        for steps in 0..3 {
            let dir = tempfile::tempdir().unwrap();
            let path = |name: &str| dir.path().join(name);
            let member = RaftOptions::new(&path("state.db"), &path("raft"), RaftStart::Existing);
            fs::create_dir(path("raft.converted")).unwrap();
            fs::write(path("state.db.converted"), "data").unwrap();
            fs::write(path("state.db.converted.lock"), "").unwrap();
            fs::create_dir(path("state.rows")).unwrap();
            if steps > 0 {
                fs::remove_dir(path("state.rows")).unwrap();
            }
            if steps > 1 {
                fs::rename(path("state.db.converted"), path("state.db")).unwrap();
            }
            complete(&member).unwrap();
            assert_eq!(fs::read_to_string(path("state.db")).unwrap(), "data", "{steps}");
            assert!(!path("state.rows").exists() && !is_incomplete(&member), "{steps}");
        }
    }
}
