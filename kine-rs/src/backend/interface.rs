//! The interface between the driver and a backend, which gives batches their order, makes them durable, and keeps the rows.
//!
//! A backend knows batches, rows and records, but not what a key, a lease or an alarm means. It implements `Log` and `Rows` for
//! the driver's thread, which owns it, and `RowReader` for all other threads.

pub use crate::apply::NotNow;
pub use crate::batch::{Changeset, KeyChange, Row, RowRef};
pub use crate::compat::backend_interface::*;
pub use kine_state::values::{ReadError, Recent, load_before};

use super::pin::Pin;
use crate::batch::{Batch, LEVEL, Location, Version};
use crate::mvcc::image::ImageId;
use crate::mvcc::{ReadView, State};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// Identifies a batch that was appended and is not durable yet. Later batches have higher tickets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// Callbacks through which a log reaches the store.
#[derive(Clone)]
pub struct Listener {
    /// Makes the driver call `Log::begin` soon, because the log has something to report.
    pub wake: Arc<dyn Fn() + Send + Sync>,
    /// Answers the linearizable reads whose numbers (see `ReadOrder::ask`) go up to this number. The state that those reads need
    /// must already be published.
    pub readable: Arc<dyn Fn(u64) + Send + Sync>,
    /// Returns the log index of the newest published state.
    pub published: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Returns the newest published state, and a pin that protects its rows from compaction.
    pub pin: Arc<dyn Fn() -> (ReadView, Pin) + Send + Sync>,
    /// Handles a request from another member. The callback must not block.
    pub serve: Arc<dyn Fn(PeerRequest) + Send + Sync>,
    /// Returns true once the driver has been told to stop. Any call that is waiting should then return soon.
    pub is_stopping: Arc<dyn Fn() -> bool + Send + Sync>,
}

/// A request from another member of the store. If the request is dropped without an answer, its sender learns that the
/// outcome is unknown.
pub struct PeerRequest {
    pub body: Bytes,
    pub answer: Box<dyn FnOnce(Bytes) + Send>,
}

/// Tells linearizable reads when the published state is new enough for them.
pub trait ReadOrder: Send + Sync {
    /// Registers a read and returns its number. The read can be answered once the published state has everything that was durable at
    /// the time of this call. The driver then publishes `Event::Readable` with this number or a higher one.
    fn ask(&self) -> u64;

    /// Fails if no write could commit now, although reads may work.
    #[doc(hidden)]
    fn confirm_writes(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// The reason why writes are known to fail.
    #[doc(hidden)]
    fn outage(&self) -> Option<String> {
        None
    }

    /// The size of the store, if it can be found without asking the driver. The driver may be waiting for a database.
    #[doc(hidden)]
    fn allocated(&self) -> Option<u64> {
        None
    }
}

/// The database can't be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the database cannot be reached")]
pub struct Unreachable;

/// The deadlines of leases, for a store whose clients can renew a lease through several processes. The deadlines are measured
/// by a clock that those processes share.
pub trait Deadlines: Send + Sync {
    /// Renews a lease. Returns false if the lease has ended.
    fn renew(&self, id: i64, ttl_seconds: i64) -> BoxFuture<'static, Result<bool, Unreachable>>;
    /// Returns the time that a lease has left, or `None` if the lease has ended.
    fn left(&self, id: i64) -> BoxFuture<'static, Result<Option<Duration>, Unreachable>>;
    /// Ends a lease that has expired by this process's clock, so that it can no longer be renewed. If another process has already
    /// renewed the lease, or the lease was granted again, returns its remaining time instead.
    fn end(&self, id: i64) -> BoxFuture<'static, Result<Option<Duration>, Unreachable>>;
}

/// Limit on the batches in flight to a slow log, such as a replicated one. At this limit, commands wait in the driver's
/// mailbox.
pub const BATCHES_IN_FLIGHT_MAX: usize = 8;

/// Orders batches and makes them durable.
pub trait Log: Send {
    /// Called once, before the first call of `begin`.
    fn listen(&mut self, _listener: Listener) {}

    /// The term in which this process may append. `None` means that batches simply use the term of the state.
    fn term(&self) -> Option<u64> {
        None
    }

    /// The highest format level (`batch::LEVEL`) that every process on this log can read. A level is a set of kinds of records.
    fn level(&self) -> u32 {
        LEVEL
    }

    /// Size of the largest encoded batch that the log accepts, or `None` if there is no limit.
    fn batch_bytes_max(&self) -> Option<usize> {
        None
    }

    /// Size in bytes at which the driver should stop adding commands to a batch.
    #[doc(hidden)]
    fn round_bytes_max(&self) -> Option<usize> {
        None
    }

    /// Number of batches that may wait for the log at the same time.
    fn in_flight_max(&self) -> usize {
        BATCHES_IN_FLIGHT_MAX
    }

    /// Begins a turn of the driver, which is one pass that produces one batch. First reports the events since the previous turn.
    /// After `Ok`, no other process appends until the turn ends with the next call of `append` or `begin`.
    fn begin(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), NotNow>;

    /// Appends a batch. The driver also calls this with a batch that changes nothing, because its success proves that this process
    /// may still order batches. `Durable` means that the batch survives a power cut.
    fn append(&mut self, batch: &Arc<Batch>) -> Result<Appended, CommitError>;
}

/// An event that a log reports to the driver. An `index` is a position in a log that is shared with other processes.
pub enum Event {
    /// Another process appended a batch. It is durable, and its rows can be read.
    Absorb { index: u64, batch: Arc<Batch> },
    /// The batch with this ticket is durable, and so are all earlier batches. Its rows can be read.
    Durable { index: u64, ticket: Ticket },
    /// The batch with this ticket and all later batches will never take effect.
    Lost(Ticket),
    /// The outcome of the ticket's batch is unknown: it may or may not have taken effect.
    Unresolved(Ticket),
    /// The linearizable reads whose numbers go up to this number can be answered.
    Readable(u64),
    /// The whole store was replaced by a newer one. No batch is in flight.
    Replaced(Box<State>),
    /// The disk is full or nearly full. `Rows::probe_space` detects when there is space again.
    Full,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Appended {
    Durable,
    /// The outcome is reported by a later `begin`.
    Pending(Ticket),
}

#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    /// Nothing of the batch was stored; the store is as before.
    #[error("no space left for the database")]
    Full,
    /// Nothing of the batch was stored.
    #[error("the batch is too large for the log")]
    TooLarge,
    /// Nothing of the batch was stored, because the store is stopping while another program holds the database's lock.
    #[error(
        "nothing was written, because the store is stopping and another program holds the database's lock"
    )]
    Stopping,
    /// The content of the disk is unknown after a failed write or fsync, so the process must stop.
    #[error("the database could not be written: {0}")]
    Fatal(String),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Bytes allocated on disk.
    pub allocated: u64,
    /// The part of `allocated` that holds data.
    pub in_use: u64,
}

/// A defragmentation that runs concurrently with the driver. It resolves to the store's new size.
pub type Defragmentation = BoxFuture<'static, Result<Size, DefragmentError>>;

#[derive(Clone, Debug, thiserror::Error)]
#[error("unused space was not freed: {0}")]
pub struct DefragmentError(pub String);

/// The stored rows, as seen by the thread that writes them. No method changes the store's logical content, so no method needs
/// an fsync.
pub trait Rows: Send {
    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError>;
    /// Removes rows, ignoring those that are already gone. `locations` must be in ascending order.
    fn remove(&mut self, locations: &[Location]) -> Result<(), CommitError>;
    /// True if it is cheaper to remove neighbouring rows together than one by one.
    fn has_shared_pages(&self) -> bool {
        false
    }
    /// Records that the next start should read the index image (the saved copy of the key index) with this id. The image must
    /// already be durable.
    fn name_image(&mut self, image: ImageId) -> Result<(), CommitError>;
    /// Does one bounded step of returning unused space to the file system. Returns false if nothing is left to return.
    fn release_space(&mut self) -> Result<bool, CommitError>;
    /// Returns all unused space to the file system at once.
    fn defragment(&mut self) -> Result<(), CommitError>;
    /// Starts a defragmentation in the background, instead of `defragment`. Returns `None` if the backend cannot do that.
    fn defragment_beside(&mut self) -> Option<Defragmentation> {
        None
    }
    /// True if compacted rows can be removed while the disk is full.
    fn tidies_when_full(&self) -> bool {
        false
    }
    /// Tests for free space by writing and syncing a few bytes. `Full` means that there is still no space.
    fn probe_space(&mut self) -> Result<(), CommitError>;
    fn size(&self) -> Size;
}

/// A backend's storage for images of its index, which are copies from which a start can load the index quickly.
pub trait ImageStore: Send {
    /// Saves a copy of the index and makes it durable, so that `Rows::name_image` can record its id. Fails early once `cancelled`
    /// is set.
    fn write(&mut self, state: &State, cancelled: &AtomicBool) -> io::Result<ImageId>;
    /// Replaces the previous saved index with the new one. Called after the database has recorded the id of the new one.
    fn adopt(&mut self) -> io::Result<()>;
    /// Removes the newly saved index, because the database will not record its id.
    fn discard(&mut self) -> io::Result<()>;
}

/// The index images (saved copies of the key index) of an open backend.
pub struct Images {
    pub store: Box<dyn ImageStore>,
    /// The location of the first row that the loaded copy of the index does not cover. `None` if the start read no saved index.
    pub covered: Option<Location>,
}

/// Storage that a backend gives to the driver: a log and rows, which may share a file.
pub trait Storage: Log + Rows {}

impl<T: Log + Rows> Storage for T {}

/// Calls `visit`, and copies the values that it passes to its callback. Returns a vector of `count` values.
pub fn copied(
    count: usize,
    visit: impl FnOnce(&mut dyn FnMut(usize, &[u8])) -> Result<(), ReadError>,
) -> Result<Vec<Bytes>, ReadError> {
    let mut values = vec![Bytes::new(); count];
    visit(&mut |at, value| values[at] = Bytes::copy_from_slice(value))?;
    Ok(values)
}

/// Readers of a backend, used by many threads at once.
pub trait RowReader: Send + Sync {
    /// Calls `each` with every non-empty value and its index in `versions`, in any order.
    fn visit(&self, versions: &[Version], each: &mut dyn FnMut(usize, &[u8])) -> Result<(), ReadError>;
    /// Returns the values in the order of `versions`.
    fn load(&self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        copied(versions.len(), |each| self.visit(versions, each))
    }
    /// Calls `each` for up to `rows_max` rows, starting with the first row at or above `from`. Stops soon after the total size of
    /// their values exceeds `bytes_max`.
    fn visit_rows(
        &self,
        from: ScanFrom,
        rows_max: usize,
        bytes_max: usize,
        each: &mut dyn FnMut(RowRef<'_>),
    ) -> Result<(), ReadError>;
    /// Like `visit_rows`, but returns copies of the rows.
    fn scan(&self, from: ScanFrom, rows_max: usize, bytes_max: usize) -> Result<Vec<Row>, ReadError> {
        let mut rows = Vec::new();
        self.visit_rows(from, rows_max, bytes_max, &mut |row| rows.push(row.to_row()))?;
        Ok(rows)
    }
    /// Like `scan`, without the values: `version.value_len` has their length.
    fn scan_heads(&self, from: ScanFrom, rows_max: usize) -> Result<Vec<Row>, ReadError> {
        let mut heads = Vec::new();
        self.visit_rows(from, rows_max, usize::MAX, &mut |row| heads.push(row.head()))?;
        Ok(heads)
    }
}

#[derive(Clone, Copy, Debug)]
pub enum ScanFrom {
    Revision(i64),
    Location(Location),
}
