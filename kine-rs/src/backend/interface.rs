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

/// Names a batch that was appended and is not durable yet. Later batches have higher tickets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// Callbacks through which a log reaches the store.
#[derive(Clone)]
pub struct Listener {
    /// Makes the driver begin a turn soon, because there is something to report.
    pub wake: Arc<dyn Fn() + Send + Sync>,
    /// Answers reads up to this number, whose state is published already.
    pub readable: Arc<dyn Fn(u64) + Send + Sync>,
    /// Place in the log of the newest published state.
    pub published: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// The newest published state, with its rows held back from compaction.
    pub pin: Arc<dyn Fn() -> (ReadView, Pin) + Send + Sync>,
    /// Takes a request of another member. It must not block.
    pub serve: Arc<dyn Fn(PeerRequest) + Send + Sync>,
    /// True once the driver is to end. A call that waits for anything then returns soon.
    pub is_stopping: Arc<dyn Fn() -> bool + Send + Sync>,
}

/// A request that another member of the store has sent to this one. Without an answer its sender learns that the outcome is
/// unknown.
pub struct PeerRequest {
    pub body: Bytes,
    pub answer: Box<dyn FnOnce(Bytes) + Send>,
}

/// Reports how far the order of batches is, for linearizable reads.
pub trait ReadOrder: Send + Sync {
    /// Asks for a read. The driver publishes `Event::Readable` with this number, or a higher one, when the published state has
    /// everything that was durable at the time of this call.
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

    /// The size of the store, if it is known without the driver, which may be waiting for a database.
    #[doc(hidden)]
    fn allocated(&self) -> Option<u64> {
        None
    }
}

/// The database can't be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the database cannot be reached")]
pub struct Unreachable;

/// Deadlines of leases that clients renew through several processes, by a clock that these share.
pub trait Deadlines: Send + Sync {
    /// Renews a lease; false if it is over.
    fn renew(&self, id: i64, ttl_seconds: i64) -> BoxFuture<'static, Result<bool, Unreachable>>;
    /// Time left of a lease; `None`: it is over.
    fn left(&self, id: i64) -> BoxFuture<'static, Result<Option<Duration>, Unreachable>>;
    /// Ends a lease whose time is over here; it can't be renewed any more then. Returns the time left if it has been renewed
    /// elsewhere, or granted anew.
    fn end(&self, id: i64) -> BoxFuture<'static, Result<Option<Duration>, Unreachable>>;
}

/// Batches that may be in flight to a log that takes long, such as one on other machines. At this limit, commands wait in the driver's
/// mailbox.
pub const BATCHES_IN_FLIGHT_MAX: usize = 8;

/// The order of batches, and their durability.
pub trait Log: Send {
    /// Called once, before the first turn.
    fn listen(&mut self, _listener: Listener) {}

    /// The term in which this process may append; `None` while every batch has the term of the state.
    fn term(&self) -> Option<u64> {
        None
    }

    /// Kinds of records (`batch::LEVEL`) that every process with this log knows.
    fn level(&self) -> u32 {
        LEVEL
    }

    /// Size of the largest encoded batch that the log takes; `None`: it takes any.
    fn batch_bytes_max(&self) -> Option<usize> {
        None
    }

    /// Bytes after which a batch should take no further command.
    #[doc(hidden)]
    fn round_bytes_max(&self) -> Option<usize> {
        None
    }

    /// Number of batches that may wait for the log at the same time.
    fn in_flight_max(&self) -> usize {
        BATCHES_IN_FLIGHT_MAX
    }

    /// Begins a turn. First reports what has happened since the last one. Then, if `Ok` is returned, no other process appends
    /// until the turn ends with the next call of `append` or `begin`.
    fn begin(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), NotNow>;

    /// Appends a batch. Also called with a batch that changes nothing: its success proves that this process may still order batches.
    /// `Durable` means that the batch survives a power cut.
    fn append(&mut self, batch: &Arc<Batch>) -> Result<Appended, CommitError>;
}

/// An event that a log reports to the driver. Indexes are places in a log that is shared with other processes.
pub enum Event {
    /// Another process appended a batch. It is durable, and its rows can be read.
    Absorb { index: u64, batch: Arc<Batch> },
    /// The batch of the ticket is durable, and so are all before it. Its rows can be read.
    Durable { index: u64, ticket: Ticket },
    /// The batch of the ticket and all after it will never take effect.
    Lost(Ticket),
    /// The outcome of the ticket's batch is unknown: it may or may not have taken effect.
    Unresolved(Ticket),
    /// Reads that were asked for up to this number can be answered.
    Readable(u64),
    /// The whole store was replaced by a newer one. No batch is in flight.
    Replaced(Box<State>),
    /// The disk is full, or nearly. `Rows::probe_space` finds out when it no longer is.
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
    #[error("the batch is larger than the log takes")]
    TooLarge,
    /// Nothing of the batch was stored, because the store ends while another program holds the lock of the database.
    #[error("the store stops while another program holds the lock of the database")]
    Stopping,
    /// Content of the disk is unknown after a failed write or fsync: the process must stop.
    #[error("the database could not be written: {0}")]
    Fatal(String),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Bytes allocated on disk.
    pub allocated: u64,
    /// Bytes of it that hold data.
    pub in_use: u64,
}

/// A defragmentation that runs beside the driver. It ends with the size afterwards.
pub type Defragmentation = BoxFuture<'static, Result<Size, DefragmentError>>;

#[derive(Clone, Debug, thiserror::Error)]
#[error("unused space was not freed: {0}")]
pub struct DefragmentError(pub String);

/// The stored rows, for the thread that writes them. Nothing here changes what the store means, so nothing needs an fsync.
pub trait Rows: Send {
    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError>;
    /// Removes rows; those that are gone already do no harm. `locations` ascend.
    fn remove(&mut self, locations: &[Location]) -> Result<(), CommitError>;
    /// True if a row costs less to remove when its neighbours go with it.
    fn has_shared_pages(&self) -> bool {
        false
    }
    /// Makes the next start read the image of the index with this id, which is durable.
    fn name_image(&mut self, image: ImageId) -> Result<(), CommitError>;
    /// Does one bounded step of giving unused space back; false when there is nothing (more) to give.
    fn release_space(&mut self) -> Result<bool, CommitError>;
    /// Gives all unused space back at once.
    fn defragment(&mut self) -> Result<(), CommitError>;
    /// Begins to give all unused space back beside the driver, in place of `defragment`; `None` if the backend can't.
    fn defragment_beside(&mut self) -> Option<Defragmentation> {
        None
    }
    /// True if compacted rows can be removed while the disk is full.
    fn tidies_when_full(&self) -> bool {
        false
    }
    /// Writes and syncs a few bytes: `Full` means that there is still no space.
    fn probe_space(&mut self) -> Result<(), CommitError>;
    fn size(&self) -> Size;
}

/// A backend's place for images of its index.
pub trait ImageStore: Send {
    /// Writes an image; it is durable on return, and the database can name it. Ends early, with an error, once `cancelled` is set.
    fn write(&mut self, state: &State, cancelled: &AtomicBool) -> io::Result<ImageId>;
    /// The database names the image: it replaces the one before.
    fn adopt(&mut self) -> io::Result<()>;
    /// The database will not name the image.
    fn discard(&mut self) -> io::Result<()>;
}

/// The images of a backend that was opened.
pub struct Images {
    pub store: Box<dyn ImageStore>,
    /// The first location after the image that the state was read from, if it was.
    pub covered: Option<Location>,
}

/// Storage that a backend gives to the driver: a log and rows, which may share a file.
pub trait Storage: Log + Rows {}

impl<T: Log + Rows> Storage for T {}

/// Copies the values that `visit` shows.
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
    /// Shows the values that are not empty, in any order, each with the index of its version.
    fn visit(&self, versions: &[Version], each: &mut dyn FnMut(usize, &[u8])) -> Result<(), ReadError>;
    /// The values in the order of their versions.
    fn load(&self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        copied(versions.len(), |each| self.visit(versions, each))
    }
    /// Shows up to `rows_max` rows, and not many more than `bytes_max` of values, from the first row at or above `from`.
    fn visit_rows(
        &self,
        from: ScanFrom,
        rows_max: usize,
        bytes_max: usize,
        each: &mut dyn FnMut(RowRef<'_>),
    ) -> Result<(), ReadError>;
    /// Copies of the rows that `visit_rows` shows.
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
