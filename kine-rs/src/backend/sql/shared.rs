//! State that the threads of this backend share. It tracks the newest batch that was seen in the database, applied by the
//! driver, and published to readers. It also holds the reads that wait for a batch.

use super::Place;
use super::disturbances::Disturbances;
use super::failure::{Cause, Failure};
use super::health::Health;
use crate::backend::interface::{Listener, ReadOrder};
use crate::metrics::database::Database;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::Notify;

pub struct Shared {
    pub listener: OnceLock<Listener>,
    /// Number by which the other processes identify this process.
    pub process: i64,
    /// Number of other processes that use the database.
    pub peers: AtomicUsize,
    /// Size of the tables in bytes.
    pub allocated: AtomicU64,
    pub cluster_id: u64,
    pub disturbances: Disturbances,
    /// The last batch that the driver has appended, or has applied from another process. No view has rows from a later batch.
    known: Mutex<Place>,
    /// The last batch that is published here.
    published: AtomicI64,
    /// The last batch that was seen in the database.
    seen: AtomicI64,
    /// Set when a connection could not prove that its server has the newest commit (see `proof`). The driver then reconnects and
    /// looks for the cause.
    is_doubtful: AtomicBool,
    /// Sequence number of the last linearizable read.
    pub asked: AtomicU64,
    /// Reads that wait for the driver, each with the batch that it needs.
    waiting: Mutex<VecDeque<(u64, i64)>>,
    pub look: Notify,
    /// Restarts the connection for notifications, because the old connection may lead to a server that is no longer the primary.
    pub listen_anew: Notify,
    /// Incremented when the state is replaced by a new state that shares no revisions with the old state.
    pub history: AtomicU64,
    /// While two servers are writable, the error message that names both servers.
    rivals: Mutex<Option<String>>,
    /// Asks the driver to test whether a write can commit.
    pub wants_probe: AtomicBool,
    pub health: Health,
    pub metrics: Arc<Database>,
}

impl Shared {
    pub fn new(place: Place, cluster_id: u64, allocated: u64, health: Health) -> Self {
        Shared {
            listener: OnceLock::new(),
            process: rand::random_range(1..i64::MAX),
            peers: AtomicUsize::new(0),
            allocated: AtomicU64::new(allocated),
            cluster_id,
            disturbances: Disturbances::default(),
            known: Mutex::new(place),
            published: AtomicI64::new(place.seq),
            seen: AtomicI64::new(place.seq),
            is_doubtful: AtomicBool::new(false),
            asked: AtomicU64::new(0),
            waiting: Mutex::default(),
            look: Notify::new(),
            listen_anew: Notify::new(),
            history: AtomicU64::new(0),
            rivals: Mutex::default(),
            wants_probe: AtomicBool::new(false),
            health,
            metrics: Arc::default(),
        }
    }

    pub fn publish(&self, seq: i64) {
        if self.published.swap(seq, Ordering::AcqRel) < seq
            && self.seen.load(Ordering::Acquire) <= seq
            && let Some(lag) = self.health.caught_up()
        {
            self.metrics.lag_seconds.observe(lag.as_secs_f64());
        }
    }

    pub fn published(&self) -> i64 {
        self.published.load(Ordering::Acquire)
    }

    pub fn known(&self) -> Place {
        *self.known.lock().expect("no holder of the place panics")
    }

    pub fn set_known(&self, place: Place) {
        *self.known.lock().expect("no holder of the place panics") = place;
    }

    pub fn seen(&self) -> i64 {
        self.seen.load(Ordering::Acquire)
    }

    /// Tells the driver that batches up to `seq` exist.
    pub fn saw(&self, seq: i64) {
        if self.seen.fetch_max(seq, Ordering::AcqRel) < seq {
            self.wake();
        }
    }

    /// Forgets that batches after `seq` were seen, because the driver did not find those batches. If the batches do exist, the
    /// next poll finds them again.
    pub fn unsee(&self, seq: i64) {
        self.seen.store(seq, Ordering::Release);
        self.look.notify_one();
    }

    /// Reports a connection that does not lead to the newest commit. The driver and the listener reconnect, because their
    /// connections may be outdated too.
    pub fn doubt(&self) {
        self.disturbances.note();
        self.listen_anew.notify_waiters();
        self.is_doubtful.store(true, Ordering::Release);
        self.wake();
    }

    /// Records that the state is being replaced by the state at batch `seq`, which may be lower than the current batch number.
    pub fn begin_history(&self, seq: i64) {
        self.history.fetch_add(1, Ordering::AcqRel);
        self.published.store(-1, Ordering::Release);
        self.waiting
            .lock()
            .expect("no holder of the reads panics")
            .iter_mut()
            .for_each(|(_, needed)| *needed = seq);
        self.unsee(seq);
    }

    pub fn set_rivals(&self, found: Option<Failure>) {
        let reason = found.map(|failure| failure.reason);
        if std::mem::replace(
            &mut *self.rivals.lock().expect("no holder of the rivals panics"),
            reason.clone(),
        ) != reason
        {
            self.doubt();
        }
    }

    /// Fails while two servers take writes.
    pub fn check_rivals(&self, address: &impl ToString) -> Result<(), Failure> {
        let rivals = self.rivals.lock().expect("no holder of the rivals panics");
        rivals.as_ref().map_or(Ok(()), |reason| Err(Cause::outage(reason).at(address)))
    }

    pub fn take_doubt(&self) -> bool {
        self.is_doubtful.swap(false, Ordering::AcqRel)
    }

    /// Dequeues the reads that can be answered once batch `seq` is published, and returns the number of the last such read.
    pub fn readable(&self, seq: i64) -> Option<u64> {
        let mut waiting = self.waiting.lock().expect("no holder of the reads panics");
        let mut last = None;
        while waiting.front().is_some_and(|(_, needed)| *needed <= seq) {
            last = waiting.pop_front().map(|(number, _)| number);
        }
        last
    }

    pub fn wake(&self) {
        if let Some(listener) = self.listener.get() {
            (listener.wake)();
        }
    }

    /// Lets the linearizable reads with numbers up to `number` proceed once the driver has published the batch `seq`.
    pub fn found(&self, seq: i64, published: i64, number: Option<u64>) {
        if seq > published {
            self.health.is_behind();
        }
        if seq == published
            && let (Some(number), Some(listener)) = (number, self.listener.get())
        {
            (listener.readable)(number);
        } else {
            let mut waiting = self.waiting.lock().expect("no holder of the reads panics");
            waiting.extend(number.map(|number| (number, seq)));
            drop(waiting);
            self.wake();
        }
    }
}

impl ReadOrder for Shared {
    fn ask(&self) -> u64 {
        let number = self.asked.fetch_add(1, Ordering::AcqRel) + 1;
        self.look.notify_one();
        number
    }

    fn confirm_writes(&self) -> BoxFuture<'_, Result<(), String>> {
        let probe = || {
            self.wants_probe.store(true, Ordering::Release);
            self.wake();
        };
        self.health.confirm_writes(probe).boxed()
    }

    fn allocated(&self) -> Option<u64> {
        Some(self.allocated.load(Ordering::Relaxed))
    }

    fn outage(&self) -> Option<String> {
        self.health.report().outage.map(|outage| outage.reason)
    }
}
