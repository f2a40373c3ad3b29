//! The driver's upkeep: removing compacted rows (garbage), releasing free space, recording newly saved copies of the index in
//! the database, and testing whether a full disk has space again.
//!
//! This work is done in bounded steps between batches, so a command waits for one step at most.

use super::indexer::Indexer;
use super::sweep::{Pace, Progress};
use super::{Driver, Load, answer};
use crate::apply::ApplyError;
use crate::backend::interface::{CommitError, ReadError, Storage};
use crate::batch::Location;
use crate::invariant::enforce_in_tests;
use crate::mvcc::Garbage;
use crate::mvcc::image::ImageId;
use crate::os::fatal::stop_process;
use crate::os::park::block_on;
use crate::threshold::Threshold;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Interval of the test writes to a full disk, which happen in addition to the writes of clients.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// If at least this many rows were written between two compactions, their removal is deferred until the next compaction.
const LATE_ROWS_MIN: Threshold = Threshold::new(100_000, 500);
/// Used instead of `LATE_ROWS_MIN` if the previous interval between compactions also had this many rows. The store is then busy
/// and is compacted regularly, so we can rely on the next compaction.
const STEADY_ROWS_MIN: Threshold = Threshold::new(10_000, 50);

impl Driver {
    /// Records whether the last write fitted on the disk. `Store::alarms` reports a full disk as this member's alarm NOSPACE,
    /// which clears by itself. The replicated state has only the alarms that commands have raised.
    pub(super) fn note_space(&mut self, fits: bool) {
        let now = Instant::now();
        // Keep an earlier scheduled time, so that refused writes do not delay the next test of the disk.
        let next = self.work.probe_at.filter(|at| *at > now).unwrap_or(now + PROBE_INTERVAL);
        self.work.probe_at = (!fits).then_some(next);
        if self.gauges.disk_full.swap(!fits, Ordering::Relaxed) == fits {
            let member = format!("{:x}", self.member_id);
            if fits {
                tracing::warn!(member, "the disk has space again; writes are accepted");
            } else {
                tracing::error!(
                    member,
                    "no space left for the database; this member refuses new values until there is space"
                );
            }
        }
    }

    /// Probes a full disk again at once. Called after a batch was stored, which suggests that there is space.
    pub(super) fn look_for_space(&mut self) {
        if let Some(at) = &mut self.work.probe_at {
            *at = Instant::now();
            self.probe_space();
        }
    }

    /// Tests whether a full disk has space again, if the next test is due.
    fn probe_space(&mut self) {
        if self.work.probe_at.is_some_and(|at| at <= Instant::now()) {
            let fits = self.settle(|storage| storage.probe_space().map(|()| true));
            self.note_space(fits);
        }
    }

    /// Does one step of the work that no client waits for. Returns true if more work is left.
    pub(super) fn tidy(&mut self, load: Load) -> bool {
        self.probe_space();
        if self.work.probe_at.is_some() && !self.storage.tidies_when_full() {
            self.defragment();
            return false;
        }
        self.name_image();
        let is_hashed = self.begin_sweep();
        let (in_index, started) = (self.work.sweep.is_forgetting(), Instant::now());
        let pace = match load {
            Load::Lull => Pace::Pause,
            Load::Idle => Pace::Idle,
            Load::Busy | Load::Blocked if self.needs_space() => Pace::Hurry,
            Load::Busy | Load::Blocked => Pace::Busy,
        };
        let step = self.work.sweep.step(&mut self.machine.state, self.storage.as_mut(), pace);
        if in_index && !matches!(step, Ok(Progress::Later)) {
            let pause = &self.applied.metrics.upkeep.index_compaction_pause_ms;
            pause.observe(started.elapsed().as_secs_f64() * 1e3);
        }
        match step {
            Ok(Progress::Waiting) => {
                if self.work.sweep.is_idle() {
                    if is_hashed {
                        self.answer_compactions();
                    }
                    self.defragment();
                }
                match load {
                    Load::Idle => self.release_space(),
                    Load::Lull => self.work.has_space,
                    Load::Busy | Load::Blocked => false,
                }
            }
            Ok(Progress::More | Progress::Later) => true,
            Ok(Progress::Done) => {
                self.end_sweep();
                true
            }
            Err(CommitError::Full | CommitError::TooLarge) => {
                self.note_space(false);
                false
            }
            Err(CommitError::Stopping) => false,
            Err(CommitError::Fatal(error)) => stop_process(&error),
        }
    }

    /// Begins to remove the garbage that no reader needs. Returns false if a hash that is being computed still needs some garbage.
    fn begin_sweep(&mut self) -> bool {
        if !self.work.sweep.is_idle() {
            return true;
        }
        let covered = self.indexer.as_ref().map_or(Location::MAX, Indexer::covered);
        let upto = self.published.load().compact_revision;
        let before = self.removed_before(false);
        if !self.work.sweep.is_behind(Garbage { upto, covered, before }) {
            return true;
        }
        // Any view loaded from now on is compacted to `upto` or later. So a pin that is taken during the sweep needs none of the
        // removed rows.
        let now = Instant::now();
        let hashed = self.hashing.pins.removable(upto, now);
        let removable = self.pins.removable(hashed, now);
        let garbage = Garbage { upto: removable, covered, before: self.removed_before(removable < upto) };
        if self.work.sweep.is_behind(garbage) {
            let signals = self.signals.clone();
            // Use the state machine's state, because until the next batch the published state still lists the rows that the last sweep
            // removed. Batches in flight add no garbage, because the key versions that they supersede end above `upto`.
            self.work.sweep.begin(garbage, self.machine.state.clone(), move || signals.wake());
        }
        hashed == upto
    }

    /// The location before which garbage is removed now.
    ///
    /// Many of the rows written between the last two compactions are still live, and share pages with dead rows. Removing only the
    /// dead rows now would write those pages twice: now, and when the live rows die. So if that interval has many rows, its dead
    /// rows stay until the next compaction, when most of its rows are dead. They are removed at once if a client waits for the
    /// removal or for a defragmentation, or if the space is needed.
    ///
    /// While a reader or a hash still needs the rows of the last compaction (`is_held`), the rows of the previous interval also stay,
    /// because many of them are still visible.
    fn removed_before(&self, is_held: bool) -> Location {
        let [oldest, earlier, last] = self.work.compactions;
        let (rows, rows_before) = (last.saturating_sub(earlier), earlier.saturating_sub(oldest));
        let many = STEADY_ROWS_MIN.is_reached(rows.min(rows_before)) || LATE_ROWS_MIN.is_reached(rows);
        let late = if is_held { oldest } else { earlier };
        if many && !self.needs_space() && self.storage.has_shared_pages() { late } else { Location::MAX }
    }

    /// True if a client waits for the removal of garbage, or if the store has reached half of its quota.
    pub(super) fn needs_space(&self) -> bool {
        let in_demand = !(self.work.waiting.is_empty() && self.work.defragmentations.is_empty());
        let allocated = self.gauges.allocated.load(Ordering::Relaxed);
        in_demand || self.quota_bytes > 0 && allocated >= self.quota_bytes / 2
    }

    fn end_sweep(&mut self) {
        enforce_in_tests(|| self.check_rows());
        self.work.has_space = true;
        if self.work.in_flight.is_empty() {
            // Publish the same state without the garbage in its index. Keep the published log index and term, which the state machine
            // does not track. Other members continue from that log index when they get this state.
            let (mut state, published) = (self.machine.state.clone(), self.published.load_full());
            (state.index, state.term) = (published.index, published.term);
            self.published.store(Arc::new(state));
        }
        if let Some(since) = self.work.compacted_at.take() {
            self.applied.metrics.upkeep.compaction_ms.observe(since.elapsed().as_secs_f64() * 1e3);
            self.work.heap.trim();
        }
    }

    fn answer_compactions(&mut self) {
        answer(self.work.waiting.drain(..).map(|(waiter, reply)| (Some(waiter), Ok(reply))));
    }

    fn defragment(&mut self) {
        for reply in self.work.swept_sizes.drain(..) {
            reply.send(self.storage.size()).ok();
        }
        let waiting = std::mem::take(&mut self.work.defragmentations);
        if waiting.is_empty() {
            return;
        }
        let Some(running) = self.storage.defragment_beside() else {
            let has_space = self.settle(|storage| storage.defragment().map(|()| true));
            self.measure();
            for reply in waiting {
                reply.send(has_space.then_some(()).ok_or(ApplyError::NoSpace)).ok();
            }
            return;
        };
        let gauges = self.gauges.clone();
        let answer = async move {
            let outcome = running.await.map(|size| gauges.allocated.store(size.allocated, Ordering::Relaxed));
            if let Err(error) = &outcome {
                tracing::warn!("{error}");
            }
            for reply in waiting {
                reply.send(outcome.clone().map_err(|error| ReadError::Io(error.to_string()).into())).ok();
            }
        };
        match &self.runtime {
            Some(runtime) => drop(runtime.spawn(answer)),
            None => drop(block_on(answer, None)),
        }
    }

    fn release_space(&mut self) -> bool {
        if self.work.has_space {
            self.work.has_space = self.settle(|storage| storage.release_space());
        }
        self.work.has_space
    }

    /// If a new copy of the index was saved, records it in the database, so that the next start uses that copy.
    fn name_image(&mut self) {
        if let Some(image) = self.indexer.as_mut().and_then(Indexer::finished) {
            self.name(image);
        }
    }

    /// Saves the index one last time before the store stops, so that the next start reads no rows.
    pub(super) fn leave_image(&mut self) {
        let published = self.published.load();
        if let Some(image) = self.indexer.as_mut().and_then(|indexer| indexer.last(&published)) {
            self.name(image);
        }
    }

    fn name(&mut self, image: ImageId) {
        let is_named = self.settle(|storage| storage.name_image(image).map(|()| true));
        let indexer = self.indexer.as_mut().expect("it has written the image");
        if is_named {
            indexer.named();
        } else {
            indexer.refused();
        }
    }

    /// Runs a step of upkeep. Returns false if the disk is full or the store is stopping. Any other error ends the process.
    fn settle(&mut self, step: impl FnOnce(&mut dyn Storage) -> Result<bool, CommitError>) -> bool {
        match step(self.storage.as_mut()) {
            Ok(more) => more,
            Err(CommitError::Full | CommitError::TooLarge | CommitError::Stopping) => false,
            Err(CommitError::Fatal(error)) => stop_process(&error),
        }
    }
}
