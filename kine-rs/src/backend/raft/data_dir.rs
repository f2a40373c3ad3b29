//! The state of a data directory: which store it contains, if any.
//!
//! Invariant: the settings for a first start apply only to [`DataDirState::Empty`] and to a store that has no members yet.
//! Files that contradict each other are an error, because any choice between them would lose data. The state is read at every
//! start of a member, by the code for etcd's flags, by restores and by k0s. Nothing here removes or creates a store.

use super::rowfiles::{self, Content};
use crate::backend::{RaftIdentity, RaftOptions, beside, rows_directory, sqlite};
use raftstore::vfs::Disk;
use std::io;
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataDirState {
    Empty,
    /// No data yet; the directory is marked to join a group.
    Joining,
    /// Only the files of a real etcd.
    Etcd,
    /// A SQLite database, written by any of our releases or by the Go kine. A conversion from or to SQLite may have been interrupted.
    Database,
    /// Rows that came from a snapshot or from a real etcd. The member has never started.
    Restored,
    /// A member of a raft group.
    Member,
}

#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("cannot read {path}: {error}")]
    Read { path: PathBuf, error: io::Error },
    #[error(
        "two stores are side by side: the SQLite database {database}, and a raft member's data in {rows} and {log}. Neither was changed. To \
         continue with the raft data, move the database and its -wal file away. To continue with the database, move both directories away"
    )]
    TwoStores { database: PathBuf, rows: PathBuf, log: PathBuf },
    #[error(
        "{rows} contains the data of a member, but its raft log {log} is missing: put the raft log back (is its disk mounted?). If the log \
         is lost, move the data directory away. Then restore a backup, or remove this member from its cluster and let it join again"
    )]
    LogMissing { rows: PathBuf, log: PathBuf },
    #[error(
        "the raft log {log} is marked to join a cluster, but joining would replace the data in {data}. To join, move {data} away. To \
         keep using that data, move {log} away"
    )]
    JoiningWithData { data: PathBuf, log: PathBuf },
}

impl DataDirState {
    /// Reads the state of the files that `member` names. `etcd_dir` is the `--data-dir` that a real etcd would have had.
    ///
    /// # Errors
    /// When files cannot be read, or contradict each other.
    pub fn read(member: &RaftOptions, etcd_dir: Option<&Path>) -> Result<DataDirState, DataDirError> {
        let (database, log) = (member.database.clone(), member.log_dir.clone());
        let rows = rows_directory(&database);
        if unfinished_log(member).exists() {
            return Ok(DataDirState::Database);
        }
        let unreadable = |error| DataDirError::Read { path: member.log_dir.clone(), error };
        let identity = identity(&log).map_err(unreadable)?;
        let is_member = matches!(identity, Some(RaftIdentity::Member(_)));
        let has_database = sqlite::has_data(&database);
        if is_member && !has_database {
            return Ok(DataDirState::Member);
        }
        let content = rowfiles::content(&rows);
        let has_etcd =
            |dir: &Path| ["member/wal", "member/snap/db"].iter().any(|name| dir.join(name).exists());
        match (identity, has_database, content) {
            (Some(RaftIdentity::Joining), false, Content::Nothing) => Ok(DataDirState::Joining),
            (Some(RaftIdentity::Joining), ..) => {
                Err(DataDirError::JoiningWithData { data: if has_database { database } else { rows }, log })
            }
            (None, true, Content::Nothing) | (_, true, Content::Imported) => Ok(DataDirState::Database),
            (_, true, _) => Err(DataDirError::TwoStores { database, rows, log }),
            // Only the identity file is lost. The log itself still says which member owns the log.
            (_, false, Content::Used) if log_owner(&log).map_err(unreadable)?.is_some() => {
                Ok(DataDirState::Member)
            }
            (_, false, Content::Used) => Err(DataDirError::LogMissing { rows, log }),
            (_, false, Content::Restored | Content::Imported) => Ok(DataDirState::Restored),
            (_, false, Content::Nothing) if etcd_dir.is_some_and(has_etcd) => Ok(DataDirState::Etcd),
            (_, false, Content::Nothing) => Ok(DataDirState::Empty),
        }
    }

    /// True if the directory contains a store.
    pub fn has_data(self) -> bool {
        !matches!(self, DataDirState::Empty | DataDirState::Joining)
    }
}

/// The path that the member's log directory is renamed to during a conversion to SQLite. That rename commits the conversion, and
/// the renamed directory exists until the conversion has finished.
pub(crate) fn unfinished_log(member: &RaftOptions) -> PathBuf {
    beside(&member.log_dir, ".converted")
}

/// The owner that is recorded in the files of a log.
pub(super) fn log_owner(log_dir: &Path) -> io::Result<Option<raftstore::log::Owner>> {
    if log_dir.exists() { raftstore::log::owner(&Disk::open(log_dir)?) } else { Ok(None) }
}

/// Reads the identity of a log directory. Returns `None` if the directory never belonged to a group.
pub fn identity(log_dir: &Path) -> io::Result<Option<RaftIdentity>> {
    if !log_dir.exists() {
        return Ok(None);
    }
    RaftIdentity::read(&Disk::open(log_dir)?)
}
