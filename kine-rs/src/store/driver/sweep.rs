//! Removing compacted rows (*garbage*), in small steps between batches. One such removal is a *sweep*.
//!
//! A sweep goes through three stages: a thread finds the locations of garbage in a frozen state; the driver removes these rows in
//! the order in which they are stored; then their entries are removed from the index. Which rows are garbage depends on the lowest
//! revision that a reader still holds (`Pins`), and on the saved copy of the index that the next start reads (`Indexer`). A sweep
//! begins when that revision has advanced, or when a newer copy was saved.
//!
//! The driver owns the `Sweep`, and calls `step` after each batch.

use crate::backend::interface::{CommitError, Rows};
use crate::batch::Location;
use crate::mvcc::{Garbage, State};
use crate::os::priority;
use crate::threshold::Threshold;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};

/// Most locations in one sweep. These locations take 8 MiB. The next sweep finds the remaining garbage.
const LOCATIONS_MAX: Threshold = Threshold::new(1 << 20, 100);
/// Rows removed in one step while the driver is busy, and while it is idle. A command waits for one step at most.
const ROWS_BUSY: Threshold = Threshold::new(256, 10);
const ROWS_IDLE: Threshold = Threshold::new(1024, 32);
/// Number of index entries that one step examines.
const ENTRIES: Threshold = Threshold::new(2048, 32);

/// Number of rows that clients may write between two steps of a sweep while the driver is busy. This is a little less than one
/// step removes. So a sweep lasts nearly until the next compaction, and delays commands as little as possible.
fn rows_between() -> u64 {
    ROWS_BUSY.get() as u64 * 4 / 5
}

pub struct Sweep {
    stage: Stage,
    /// The garbage that all earlier sweeps together have removed. `None` if this is unknown, which is the case after a start or an
    /// incomplete sweep.
    done: Option<Garbage>,
    /// The value of `next_location` at the last step.
    stepped_at: Location,
}

enum Stage {
    Idle,
    Finding {
        garbage: Garbage,
        found: Receiver<Vec<Location>>,
    },
    Removing {
        garbage: Garbage,
        rows: Vec<Location>,
        removed: usize,
    },
    /// The compacted rows before the location `below` are gone. Their index entries are now being removed, starting at the key `from`.
    Forgetting {
        garbage: Garbage,
        below: Location,
        from: Vec<u8>,
    },
}

/// How much of the driver's time a sweep may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Do no step, because commands are expected.
    Pause,
    /// Enough steps to keep pace with the commands.
    Busy,
    /// A step after each batch.
    Hurry,
    /// Use all the time, because there are no commands.
    Idle,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// There is nothing to remove, or a thread is still looking for garbage and will wake the driver.
    Waiting,
    /// Call `step` again soon.
    More,
    /// Nothing was done, because the pace did not allow it. Call `step` again soon.
    Later,
    /// All garbage of the sweep is gone.
    Done,
}

impl Sweep {
    pub fn new() -> Self {
        Sweep { stage: Stage::Idle, done: None, stepped_at: 0 }
    }

    /// True if some rows of `garbage` may still be stored.
    pub fn is_behind(&self, garbage: Garbage) -> bool {
        self.done.is_none_or(|done| {
            done.upto < garbage.upto || done.covered < garbage.covered || done.before < garbage.before
        })
    }

    pub fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    /// True if the next step removes entries of the index, and no rows.
    pub fn is_forgetting(&self) -> bool {
        matches!(self.stage, Stage::Forgetting { .. })
    }

    /// Starts looking for garbage in `state`; `wake` is called when it is found.
    pub fn begin(&mut self, garbage: Garbage, state: State, wake: impl Fn() + Send + 'static) {
        let (send, found) = sync_channel(1);
        let find = move || {
            priority::yield_to_others();
            // The send fails if the driver has ended.
            send.send(state.garbage(garbage, LOCATIONS_MAX.get())).ok();
            drop(state);
            wake();
        };
        // If no thread can be started, the sweep is tried again after the next batch.
        if let Ok(_detached) = std::thread::Builder::new().name("kine-sweep".into()).spawn(find) {
            self.stage = Stage::Finding { garbage, found };
        }
    }

    /// Does one bounded step, if the pace allows it.
    pub fn step(
        &mut self,
        state: &mut State,
        rows: &mut dyn Rows,
        pace: Pace,
    ) -> Result<Progress, CommitError> {
        if matches!(self.stage, Stage::Removing { .. } | Stage::Forgetting { .. }) {
            let written = state.next_location.saturating_sub(self.stepped_at);
            if pace == Pace::Pause || pace == Pace::Busy && written < rows_between() {
                return Ok(Progress::Later);
            }
            self.stepped_at = state.next_location;
        }
        match &mut self.stage {
            Stage::Idle => Ok(Progress::Waiting),
            Stage::Finding { garbage, found } => match found.try_recv() {
                Ok(rows) => {
                    self.stage = Stage::Removing { garbage: *garbage, rows, removed: 0 };
                    Ok(Progress::More)
                }
                Err(TryRecvError::Empty) => Ok(Progress::Waiting),
                Err(TryRecvError::Disconnected) => unreachable!("the thread sends before it ends"),
            },
            Stage::Removing { garbage, rows: locations, removed } => {
                let rows_max = if pace == Pace::Idle { ROWS_IDLE } else { ROWS_BUSY };
                let end = locations.len().min(*removed + rows_max.get());
                rows_max.note(end - *removed);
                if *removed < end {
                    rows.remove(&locations[*removed..end])?;
                    *removed = end;
                }
                if end == locations.len() {
                    let all = !LOCATIONS_MAX.is_reached(locations.len());
                    let below = locations.last().filter(|_| !all).map_or(Location::MAX, |last| last + 1);
                    self.stage = Stage::Forgetting { garbage: *garbage, below, from: Vec::new() };
                }
                Ok(Progress::More)
            }
            Stage::Forgetting { garbage, below, from } => {
                if let Some(next) = state.forget(*garbage, *below, from, ENTRIES.get()) {
                    ENTRIES.note(ENTRIES.get());
                    *from = next;
                    return Ok(Progress::More);
                }
                let is_complete = *below == Location::MAX;
                self.done = if is_complete { Some(*garbage) } else { None };
                self.stage = Stage::Idle;
                Ok(if is_complete { Progress::Done } else { Progress::More })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::interface::{ScanFrom, Storage};
    use crate::backend::memory;
    use crate::batch::{Batch, Row, Version};
    use std::sync::Arc;

    /// Writes the given number of versions of one key.
    fn write(state: &mut State, storage: &mut dyn Storage, versions: u64) {
        let row = |nth| {
            let (mod_revision, create_revision) = (state.revision + 1 + nth as i64, 1);
            let location = state.next_location + nth;
            let version = Version {
                mod_revision,
                create_revision,
                version: mod_revision,
                location,
                ..Version::default()
            };
            Row { sub: 0, key: "key".into(), version, value: "value".into() }
        };
        let batch = Batch { rows: (0..versions).map(row).collect(), ..Batch::default() };
        state.absorb(&batch);
        storage.append(&Arc::new(batch)).expect("memory takes them");
    }

    #[test]
    fn removal_keeps_pace_with_commands_and_has_all_the_time_without_them() {
        let mut opened = memory::open();
        let (state, storage) = (&mut opened.state, opened.storage.as_mut());
        let rows = || opened.reader.scan_heads(ScanFrom::Location(0), usize::MAX).expect("in memory").len();
        write(state, storage, 10 * ROWS_BUSY.get() as u64);
        let garbage = Garbage { upto: state.revision, covered: Location::MAX, before: Location::MAX };
        let mut sweep = Sweep::new();
        let (send, found) = sync_channel(1);
        sweep.begin(garbage, state.clone(), move || send.send(()).expect("somebody waits"));
        found.recv().expect("the thread looks for garbage");
        assert_eq!(sweep.step(state, storage, Pace::Pause).expect("in memory"), Progress::More);

        let mut removed_by = |pace, written| {
            write(state, storage, written);
            let before = rows();
            sweep.step(state, storage, pace).expect("in memory");
            before - rows()
        };
        assert_eq!(removed_by(Pace::Pause, 0), 0);
        assert_eq!(removed_by(Pace::Busy, 0), ROWS_BUSY.get());
        assert_eq!(removed_by(Pace::Busy, rows_between() - 1), 0);
        assert_eq!(removed_by(Pace::Pause, 1), 0);
        assert_eq!(removed_by(Pace::Busy, 0), ROWS_BUSY.get());
        assert_eq!(removed_by(Pace::Hurry, 0), ROWS_BUSY.get());
        assert_eq!(removed_by(Pace::Idle, 0), ROWS_IDLE.get());
        assert_eq!(sweep.step(state, storage, Pace::Pause).expect("in memory"), Progress::Later);
    }
}
