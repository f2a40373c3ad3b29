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

/// Fewest new rows for which an image is written. With fewer new rows, a start needs only some milliseconds to read them.
const ROWS_MIN: Threshold = Threshold::new(4096, 64);
/// An image is written when the number of new rows reaches 1 / `VERSIONS_PER_ROW` of the key versions in the index. A restart
/// then reads at most a fifth of the rows. Each new row causes four key versions to be written to images, which is about a
/// hundred bytes.
const VERSIONS_PER_ROW: u64 = 4;
/// Time limit for the last image when the store stops. Without this image, the next start reads some more rows.
const STOP_MAX: Duration = Duration::from_secs(2);
/// Tasks that can wait for the thread: putting one image's file in place, and writing the next image.
const TASKS_MAX: usize = 2;

pub struct Indexer {
    worker: Worker,
    /// The first location after the image that the database refers to.
    named: Option<Location>,
    /// The first location after the image that is being written, or that is written but not yet recorded in the database.
    under_way: Option<Location>,
    /// The first location after the last image that was begun, even if writing that image failed.
    begun: Location,
}

impl Indexer {
    /// `wake` makes the driver call `finished` soon.
    pub fn start(images: Images, wake: impl Fn() + Send + 'static) -> Self {
        let Images { store, covered } = images;
        let begun = covered.unwrap_or(State::default().next_location);
        Indexer { worker: Worker::start(store, wake), named: covered, under_way: None, begun }
    }

    /// The location from which tombstones must be kept.
    pub fn covered(&self) -> Location {
        self.named.or(self.under_way).unwrap_or(Location::MAX)
    }

    /// Returns an image that is durable but not yet recorded in the database. The caller must then call `named` or `refused`.
    pub fn finished(&mut self) -> Option<ImageId> {
        let written = self.worker.outcome()?;
        if written.is_none() {
            self.under_way = None;
        }
        written
    }

    /// Notes that the database now refers to the image that `finished` returned.
    pub fn named(&mut self) {
        self.named = self.under_way.take();
        self.worker.give(Task::Adopt);
    }

    /// Discards the image that `finished` returned, because the image could not be recorded in the database.
    pub fn refused(&mut self) {
        self.under_way = None;
        self.worker.give(Task::Discard);
    }

    /// Forgets all images. Called when the store was replaced by another member's store.
    pub fn reset(&mut self) {
        if self.under_way.take().is_some() {
            self.worker.cancel();
            self.worker.give(Task::Discard);
        }
        (self.named, self.begun) = (None, State::default().next_location);
    }

    /// Begins an image of `state` if enough rows were written since the last image. `state` must be durable.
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

    /// Writes an image for the next start, unless there are few rows after the last image. Returns the same as `finished`.
    /// Blocks for `STOP_MAX` at most.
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

/// The thread that writes the images.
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
                        tracing::warn!(%error, "cannot update the image of the index, so a restart will read more rows");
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
