//! Hashes of the key space before each compaction. For the revision of a compaction, HashKV returns the hash
//! from before that compaction, as in etcd.
//!
//! The driver announces each compaction. Once the compaction is durable, a thread reads the rows that were visible before it. A pin
//! has protected those rows. Hashes are kept in memory only, as in etcd. After a restart, and for a store that is too large to be
//! read at every compaction, HashKV hashes the rows that are still stored.
//!
//! Clients compare the hashes of all members. So whether a hash exists depends only on data that all members share: the keys
//! and values before the compaction, and the number of later compactions.

use crate::backend::interface::{ReadError, RowReader, ScanFrom};
use crate::backend::kept::{PIECE_BYTES_MAX, PIECE_ROWS_MAX};
use crate::backend::key_hash::Hasher;
use crate::backend::pin::{Pin, PinLost, Pins};
use crate::mvcc::State;
use crate::os::priority::yield_to_others;
use crate::threshold::Threshold;
use futures::FutureExt;
use futures::future::Shared;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use tokio::sync::oneshot;

/// Number of compactions whose hashes are kept, as in etcd. The hash with the lowest revision is dropped first.
const HASHES_MAX: usize = 10;
/// Limits above which a store is not hashed at each compaction. Kubernetes compacts every five minutes, and hashing a store of
/// this size takes a tenth of a second.
pub(super) const HASHED_KEYS_MAX: Threshold = Threshold::new(256 << 10, 1000);
const HASHED_BYTES_MAX: u64 = 64 << 20;

/// Reason why there is no hash.
#[derive(Debug, thiserror::Error)]
pub enum HashError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Lost(#[from] PinLost),
}

/// Hashes all rows that `hasher` selects, and fails if a row is missing. Blocks. `pin` must have been taken before the hasher's
/// state was loaded.
pub fn hash(mut hasher: Hasher, pin: &Pin, reader: &dyn RowReader) -> Result<u32, HashError> {
    let mut from = Some(ScanFrom::Revision(0));
    while let Some(start) = from.take() {
        pin.touch()?;
        reader.visit_rows(start, PIECE_ROWS_MAX.get(), PIECE_BYTES_MAX, &mut |row| {
            from = hasher.row(&row).then_some(ScanFrom::Location(row.version.location + 1));
        })?;
    }
    hasher.check()?;
    Ok(hasher.finish())
}

/// The state before a compaction that is about to begin, with a pin that protects its rows from removal.
pub struct Before {
    pub state: State,
    pub pin: Pin,
    pub revision: i64,
}

/// A compaction, and the hash of the state before the compaction.
#[derive(Clone)]
pub struct Compacted {
    /// The revision of the previous compaction.
    pub compact_revision: i64,
    pub revision: i64,
    /// Awaiting this future fails if there is no hash.
    pub hash: Shared<oneshot::Receiver<u32>>,
}

/// The hashes that are known or are still to be computed.
#[derive(Clone, Default)]
pub struct Hashes(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    /// The recent compactions, the oldest first.
    compacted: VecDeque<Compacted>,
    /// Compactions whose hash is still to be computed, in the same order.
    waiting: VecDeque<(Before, oneshot::Sender<u32>)>,
    /// True while a thread is computing these hashes.
    is_running: bool,
}

impl Hashes {
    pub fn at(&self, revision: i64) -> Option<Compacted> {
        self.lock().compacted.iter().find(|known| known.revision == revision).cloned()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Known> {
        self.0.lock().expect("no holder of the hashes panics")
    }

    /// Takes the next compaction to hash. If there is none, the calling thread must end.
    fn next(&self) -> Option<(Before, oneshot::Sender<u32>)> {
        let mut known = self.lock();
        let next = known.waiting.pop_front();
        known.is_running = next.is_some();
        next
    }
}

/// The driver's side, which starts the computation of hashes.
pub struct Hashing {
    hashes: Hashes,
    /// Pins of the states before compactions. Unlike the pins of clients, these are always released soon.
    pub pins: Pins,
    pub(super) reader: Arc<dyn RowReader>,
    thread: Option<JoinHandle<()>>,
}

impl Hashing {
    pub fn new(hashes: Hashes, pins: Pins, reader: Arc<dyn RowReader>) -> Self {
        Hashing { hashes, pins, reader, thread: None }
    }

    /// Queues the hash of a durable compaction. Hashes are computed in the order of their compactions.
    pub fn start(&mut self, before: Before) {
        let (found, hash) = oneshot::channel();
        let (compact_revision, revision) = (before.state.compact_revision, before.revision);
        let mut known = self.hashes.lock();
        known.compacted.push_back(Compacted { compact_revision, revision, hash: hash.shared() });
        known.waiting.push_back((before, found));
        if known.compacted.len() > HASHES_MAX {
            known.compacted.pop_front();
        }
        if known.waiting.len() > HASHES_MAX {
            known.waiting.pop_front();
        }
        if std::mem::replace(&mut known.is_running, true) {
            return;
        }
        drop(known);
        self.join();
        let (hashes, reader) = (self.hashes.clone(), self.reader.clone());
        let run = move || {
            yield_to_others();
            while let Some((before, found)) = hashes.next() {
                compute(&before, found, reader.as_ref());
            }
        };
        match std::thread::Builder::new().name("kine-hash".into()).spawn(run) {
            Ok(thread) => self.thread = Some(thread),
            Err(error) => {
                tracing::debug!(%error, revision, "the hash of a compaction could not be computed");
                self.hashes.lock().is_running = false;
            }
        }
    }

    /// Waits until the previous hashing thread has ended. That thread has nothing left to do.
    fn join(&mut self) {
        if let Some(Err(panic)) = self.thread.take().map(JoinHandle::join) {
            std::panic::resume_unwind(panic);
        }
    }
}

/// Computes and sends the hash of a compaction, unless the store is too large.
fn compute(before: &Before, found: oneshot::Sender<u32>, reader: &dyn RowReader) {
    let Before { state, pin, revision } = before;
    let mut bytes = 0;
    state.kept(|key, version| bytes += key.len() as u64 + u64::from(version.value_len));
    if bytes > HASHED_BYTES_MAX {
        return;
    }
    match hash(Hasher::compacting(state, *revision), pin, reader) {
        // The send fails if nobody can ask for this hash any more.
        Ok(hash) => drop(found.send(hash)),
        Err(error) => tracing::debug!(%error, revision, "the hash of a compaction could not be computed"),
    }
}

impl Drop for Hashing {
    fn drop(&mut self) {
        self.hashes.lock().waiting.clear();
        // This wait is short, because `HASHED_BYTES_MAX` limits the size of a hashed store.
        self.join();
    }
}
