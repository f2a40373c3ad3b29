//! The backends, which order batches, make them durable and keep their rows.
//!
//! `sqlite`, `sql` (PostgreSQL and MySQL), `raft` and `memory` implement the traits of `interface`. The store's driver and its
//! readers use the backends only through those traits. `files` contains the code that the backends on a local disk share.

mod files;
#[doc(hidden)]
pub mod fuzzing;
mod gaps;
pub mod interface;
pub(crate) mod kept;
pub(crate) mod key_hash;
pub(crate) mod memory;
pub(crate) mod pin;
mod raft;
mod sql;
mod sqlite;
pub(crate) mod summary;

pub use files::paths::rows_directory;
pub(crate) use files::paths::{beside, directory_of, sync_directory};
pub use interface::{ImageStore, Images};
pub use raft::data_dir::{DataDirError, DataDirState};
#[doc(hidden)]
pub use raft::evidence_directory;
pub use raft::{
    Options as RaftOptions, Removal, Suggestions, found_alone, identity as raft_identity, mark_joining,
    received_bytes as raft_received_bytes,
};
pub(crate) use raft::{continuation::Past, continuation::continue_from, data_dir::unfinished_log};
/// Types with which a program that embeds the datastore describes a raft member.
pub use raftstore::identity::Identity as RaftIdentity;
pub use raftstore::membership::Member as RaftMember;
#[doc(hidden)]
pub use raftstore::membership::WITNESS_URL;
pub use raftstore::{Start as RaftStart, TlsFiles};
pub use sql::{
    Address as SqlAddress, AddressError as SqlAddressError, Contents as SqlContents, Failure as SqlFailure,
    Health as SqlHealth, HealthReport as SqlHealthReport, Options as SqlOptions,
    OutageReport as SqlOutageReport, Tls as SqlTls,
};
pub use sqlite::has_data as sqlite_has_data;
pub(crate) use sqlite::inspect as inspect_sqlite;
#[doc(hidden)]
pub use sqlite::set_aside as set_sqlite_aside;
pub use sqlite::{Durable, OpenError as SqliteError, Options as SqliteOptions};

pub use crate::compat::backend::*;

use crate::apply::{Identity, Term};
use crate::batch::{Record, RowRef};
use crate::metrics::members::Members;
use crate::mvcc::State;
use interface::{Deadlines, ReadOrder, RowReader, Storage};
use prometheus::Registry;
use raft::rowfiles;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// A backend and the location of its data, parsed from kine's `--endpoint`.
#[derive(Clone, Debug, PartialEq)]
pub enum Endpoint {
    Sqlite(sqlite::Options),
    Raft(Box<raft::Options>),
    /// PostgreSQL or MySQL.
    Sql(sql::Options),
    Memory,
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Sqlite(#[from] sqlite::OpenError),
    #[error(transparent)]
    Raft(#[from] raft::OpenError),
    #[error(transparent)]
    Sql(#[from] sql::Failure),
    #[error("an in-memory store cannot be created from a file; use --endpoint sqlite:///path/to/file")]
    NotDurable,
    #[error("{0} already contains a store; a new store needs an empty location")]
    Occupied(String),
}

impl From<rowfiles::OpenError> for OpenError {
    fn from(error: rowfiles::OpenError) -> Self {
        OpenError::Raft(error.into())
    }
}

/// An open backend.
pub struct Opened {
    pub storage: Box<dyn Storage>,
    pub reader: Arc<dyn RowReader>,
    pub state: State,
    pub identity: Identity,
    /// Storage for index images, the copies of the index that make a start faster. `None` if the backend keeps no images.
    pub images: Option<Images>,
    /// Orders linearizable reads. `None` if no other process appends to the store.
    pub reads: Option<Arc<dyn ReadOrder>>,
    /// Lease deadlines that several processes share. `None` if only one process both renews and expires the leases.
    pub deadlines: Option<Arc<dyn Deadlines>>,
    /// The raft group. `None` if the store is not replicated.
    pub group: Option<Group>,
    /// Metrics that only this backend has.
    pub metrics: Option<Registry>,
}

/// The raft group that replicates a store.
pub struct Group {
    pub handle: raftstore::Handle,
    /// This member's format level, which says which kinds of stored records it can read (see `batch::LEVEL`).
    pub level: u32,
    /// True while this member knows a leader.
    pub has_leader: watch::Receiver<bool>,
    /// The election timeout.
    pub election: Duration,
    /// The shortest time to live of a lease.
    pub ttl_min_seconds: i64,
    pub metrics: Arc<Members>,
    pub disk: crate::os::probe::DiskProbe,
    /// Receives the connections that non-members have made to the peer addresses. `None` once the receiver has been taken.
    pub strangers: Mutex<Option<mpsc::Receiver<raftstore::Socket>>>,
}

impl Endpoint {
    /// A SQLite database at `path`. kine's default path is `./db/state.db`.
    pub fn sqlite(path: impl Into<PathBuf>) -> Self {
        Endpoint::Sqlite(sqlite::Options::of(path))
    }

    /// Turns fsync off. This is only for tests, because an acknowledged write can then be lost.
    pub fn without_fsync(self) -> Self {
        match self {
            Endpoint::Sqlite(options) => {
                Endpoint::Sqlite(sqlite::Options { durable: sqlite::Durable::Never, ..options })
            }
            other => other,
        }
    }

    pub fn open(&self) -> Result<Opened, OpenError> {
        // In unit tests, one failing test must not stop the process that runs the others.
        if !cfg!(test) {
            crate::os::fatal::stop_at_broken_invariants();
        }
        match self {
            Endpoint::Sqlite(options) => Ok(sqlite::open(options)?),
            Endpoint::Raft(options) => Ok(raft::open(options)?),
            Endpoint::Sql(options) => Ok(sql::open(options)?),
            Endpoint::Memory => Ok(memory::open()),
        }
    }

    /// Maximum number of file descriptors that connections between members can use.
    pub fn member_files(&self) -> usize {
        if matches!(self, Endpoint::Raft(_)) { raftstore::FILES_MAX } else { 0 }
    }

    /// Creates a durable store and lets `fill` put the data into it. The store is created completely or not at all.
    pub fn create<T, E: From<OpenError> + From<SqliteError>>(
        &self,
        fill: impl FnOnce(&mut Filler) -> Result<T, E>,
    ) -> Result<T, E> {
        match self {
            Endpoint::Sqlite(options) => sqlite::create(options, |filler| fill(&mut Filler::Sqlite(filler))),
            Endpoint::Raft(options) => {
                raft::create(options, |receiver| fill(&mut Filler::RowFiles(receiver)))
            }
            Endpoint::Sql(options) => {
                sql::create(&options.address, |filler, runtime| fill(&mut Filler::Sql(filler, runtime)))
            }
            Endpoint::Memory => Err(OpenError::NotDurable.into()),
        }
    }
}

/// A new store that does not serve clients yet. It takes rows in ascending order of their revisions, and then the other
/// records, such as leases.
pub enum Filler<'a, 'c> {
    Sqlite(&'a mut sqlite::Filler<'c>),
    RowFiles(&'a mut rowfiles::Receiver),
    Sql(&'a mut sql::Filler<'c>, &'a tokio::runtime::Handle),
}

impl Filler<'_, '_> {
    /// Appends a row, which gets the next location.
    pub fn row(&mut self, row: RowRef<'_>) -> Result<(), OpenError> {
        match self {
            Filler::Sqlite(filler) => filler.row(row)?,
            Filler::RowFiles(receiver) => receiver.append(row)?,
            Filler::Sql(filler, runtime) => runtime.block_on(filler.row(row.to_row()))?,
        }
        Ok(())
    }

    pub fn record(&mut self, record: Record) -> Result<(), OpenError> {
        match self {
            Filler::Sqlite(filler) => filler.record(&record)?,
            Filler::RowFiles(receiver) => receiver.record(record),
            Filler::Sql(filler, runtime) => runtime.block_on(filler.record(record))?,
        }
        Ok(())
    }
}

/// Generates the ids of a new store. They are random, because two stores must never be mistaken for each other.
fn new_identity() -> Identity {
    Identity { cluster_id: rand::random(), member_id: rand::random(), term: Term::new(2) }
}
