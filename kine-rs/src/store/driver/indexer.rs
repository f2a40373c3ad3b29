//! Writes *images* (copies of the index in a file) from a frozen state while the driver continues, so that a restart reads few
//! rows.
//!
//! An image goes through four stages: it is taken (a state is frozen), written (it is durable, and nothing refers to it), named
//! (the database refers to it) and adopted (its file replaces the previous image's file). A crash at any stage leaves the named
//! image usable.
//!
//! Invariant: all tombstones after the named image are stored. If no image is named yet, this holds for the image being written.
//! `covered` returns the location before which tombstones may be removed. So whatever compaction removes, an image and the rows
//! after it never bring a deleted key back (see `mvcc::State::absorb`).
//!
//! The driver owns the indexer, and passes every durable state to it. The backend's `ImageStore` decides where images are kept.
//! Images are written after a number of rows, not by a clock, so an idle store writes nothing.

use crate::backend::interface::{ImageStore, Images};
use crate::invariant::enforce;
use crate::mvcc::image::ImageId;
use crate::mvcc::{Location, State};
use crate::os::priority;
use crate::threshold::Threshold;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, channel, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// Fewest new rows for which the index is saved again. With fewer new rows, a start needs only some milliseconds to read them.
const ROWS_MIN: Threshold = Threshold::new(4096, 64);
/// The index is saved again when the number of new rows reaches 1 / `VERSIONS_PER_ROW` of the key versions in the index. A
/// restart then reads at most a fifth of the rows. On average, saving the index costs four key versions (about a hundred bytes)
/// per new row.
const VERSIONS_PER_ROW: u64 = 4;
/// Time limit for saving the index when the store stops. If the index is not saved, the next start reads some more rows.
const STOP_MAX: Duration = Duration::from_secs(2);
/// Number of tasks that can be queued for the thread. One task moves a saved index into place, and one saves the next copy.
const TASKS_MAX: usize = 2;

pub struct Indexer {
    worker: Worker,
    /// The first row location that is not covered by the saved index to which the database refers.
    named: Option<Location>,
    /// Like `named`, for the saved index that is still being written, or that is written but not yet recorded in the database.
    under_way: Option<Location>,
    /// Like `named`, for the last attempt to save the index, even if that attempt failed.
    begun: Location,
}

impl Indexer {
    /// `wake` makes the driver call `finished` soon.
    pub fn start(images: Images, wake: impl Fn() + Send + 'static) -> Self {
        let Images { store, covered } = images;
        let begun = covered.unwrap_or(State::default().next_location);
        Indexer { worker: Worker::start(store, wake), named: covered, under_way: None, begun }
    }

    /// Tombstones at or after this location must be kept, because the saved index does not include them.
    pub fn covered(&self) -> Location {
        self.named.or(self.under_way).unwrap_or(Location::MAX)
    }

    /// Returns the id of a saved index (image) that is durable but not yet recorded in the database. The caller must then call
    /// `named` or `refused`.
    pub fn finished(&mut self) -> Option<ImageId> {
        let written = self.worker.outcome()?;
        if written.is_none() {
            self.under_way = None;
        }
        written
    }

    /// Notes that the database now refers to the saved index that `finished` returned.
    pub fn named(&mut self) {
        self.named = self.under_way.take();
        self.worker.give(Task::Adopt);
    }

    /// Discards the saved index that `finished` returned, because it could not be recorded in the database.
    pub fn refused(&mut self) {
        self.under_way = None;
        self.worker.give(Task::Discard);
    }

    /// Forgets all saved copies of the index. Called when the store was replaced by another member's store.
    pub fn reset(&mut self) {
        if self.under_way.take().is_some() {
            self.worker.cancel();
            self.worker.give(Task::Discard);
        }
        (self.named, self.begun) = (None, State::default().next_location);
    }

    /// Begins to save the index of `state`, if enough rows were written since it was last saved. `state` must be durable.
    pub fn consider(&mut self, state: &State) {
        let rows = state.next_location.saturating_sub(self.begun);
        if self.under_way.is_none()
            && ROWS_MIN.is_reached(rows)
            && rows >= state.versions() / VERSIONS_PER_ROW
        {
            self.begin(state);
        }
    }

    fn begin(&mut self, state: &State) {
        self.begun = state.next_location;
        self.under_way = Some(state.next_location);
        self.worker.give(Task::Write(state.clone()));
    }

    /// Saves the index for the next start, unless only few rows were written since it was last saved. Returns the same as
    /// `finished`. Blocks for `STOP_MAX` at most.
    pub fn last(&mut self, state: &State) -> Option<ImageId> {
        if self.under_way.take().is_some() {
            self.worker.cancel();
        }
        if !ROWS_MIN.is_reached(state.next_location.saturating_sub(self.named.unwrap_or_default())) {
            return None;
        }
        self.begin(state);
        self.worker.outcome_within(STOP_MAX)
    }
}

enum Task {
    Write(State),
    Adopt,
    Discard,
}

/// The thread that writes the saved copies of the index.
struct Worker {
    /// Setting this to `None` ends the thread.
    tasks: Option<SyncSender<Task>>,
    /// The outcome of each `Write`, which is `None` if the write failed or was cancelled.
    outcomes: Receiver<Option<ImageId>>,
    cancelled: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    fn start(store: Box<dyn ImageStore>, wake: impl Fn() + Send + 'static) -> Self {
        let (tasks, given) = sync_channel(TASKS_MAX);
        let (tell, outcomes) = channel();
        let cancelled = Arc::new(AtomicBool::new(false));
        let told = cancelled.clone();
        let thread = std::thread::Builder::new()
            .name("kine-index".into())
            .spawn(move || {
                priority::yield_to_others();
                let mut store = store;
                while let Ok(task) = given.recv() {
                    let result = match task {
                        Task::Write(state) => {
                            enforce(state.check());
                            let written = store.write(&state, &told);
                            // Free the memory of the frozen state before the driver continues.
                            drop(state);
                            let (record, result) = match written {
                                Ok(record) => (Some(record), Ok(())),
                                Err(error) => (None, Err(error)),
                            };
                            tell.send(record).ok();
                            wake();
                            result
                        }
                        Task::Adopt => store.adopt(),
                        Task::Discard => store.discard(),
                    };
                    if let Err(error) = result
                        && !told.load(Ordering::Relaxed)
                    {
                        tracing::warn!(%error, "cannot update the saved copy of the key index, so a restart will read more rows");
                    }
                }
            })
            .expect("a thread can be started while the process starts");
        Worker { tasks: Some(tasks), outcomes, cancelled, thread: Some(thread) }
    }

    fn give(&self, task: Task) {
        let tasks = self.tasks.as_ref().expect("open until dropped");
        tasks.send(task).expect("the thread ends after its channel");
    }

    fn outcome(&self) -> Option<Option<ImageId>> {
        match self.outcomes.try_recv() {
            Ok(outcome) => Some(outcome),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => unreachable!("the thread ends after its channel"),
        }
    }

    /// Cancels the running write, and waits until it has ended.
    fn cancel(&mut self) {
        self.cancelled.store(true, Ordering::Relaxed);
        self.outcomes.recv().ok();
        self.cancelled.store(false, Ordering::Relaxed);
    }

    fn outcome_within(&mut self, patience: Duration) -> Option<ImageId> {
        self.outcomes.recv_timeout(patience).unwrap_or_else(|_| {
            self.cancel();
            None
        })
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.cancelled.store(true, Ordering::Relaxed);
        self.tasks = None;
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the index thread does not panic");
        }
    }
}
