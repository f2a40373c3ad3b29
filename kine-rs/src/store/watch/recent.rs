//! Keeps the newest changesets in memory. A watcher that is only a little behind gets its events from here.

use super::budget::WatchBudget;
use super::by_key::ByKey;
use super::event::encode;
use super::index::Watched;
use crate::backend::interface::{Changeset, KeyChange};
use crate::invariant::{Broken, ensure};
use crate::mvcc::Location;
use crate::threshold::Threshold;
use bytes::Bytes;
use proto::mvccpb::KeyValue;
use std::collections::VecDeque;
use std::sync::Arc;

/// Limits on the number and the size of the changes kept in memory. A watcher that is only a little behind gets these changes
/// without a disk read.
const RECENT_CHANGES_MAX: Threshold = Threshold::new(4 << 10, 256);
const RECENT_BYTES_MAX: Threshold = Threshold::new(2 << 20, 256 << 10);
/// The approximate number of runs (groups of successive changesets) into which the recent changes are divided.
const RUNS: usize = 64;

/// A changeset with its events. Each event is encoded when it is first needed.
pub(super) struct Entry {
    pub(super) changeset: Arc<Changeset>,
    plain: Vec<Option<Bytes>>,
    with_prev: Vec<Option<Bytes>>,
}

impl Entry {
    pub(super) fn new(changeset: Arc<Changeset>) -> Self {
        Entry { changeset, plain: Vec::new(), with_prev: Vec::new() }
    }

    /// Returns the encoded event of one change. `load` finds the previous key-value. If `load` fails, nothing is cached.
    pub(super) fn encoded<E>(
        &mut self,
        at: usize,
        prev_kv: bool,
        memory: &WatchBudget,
        load: impl FnOnce(&KeyChange) -> Result<Option<KeyValue>, E>,
    ) -> Result<Bytes, E> {
        let change = &self.changeset.changes[at];
        // A change that creates a key has no previous value, so both encodings are the same.
        let with_prev = prev_kv && change.old.is_some();
        let slots = if with_prev { &mut self.with_prev } else { &mut self.plain };
        slots.resize(self.changeset.changes.len(), None);
        let slot = &mut slots[at];
        if let Some(event) = slot {
            return Ok(event.clone());
        }
        let event = encode(change, if with_prev { load(change)? } else { None }, memory);
        Ok(slot.insert(event).clone())
    }

    fn bytes(&self) -> usize {
        self.changeset.changes.iter().map(|change| change.key.len() + change.value.len()).sum()
    }
}

/// The newest changesets, without a gap.
#[derive(Default)]
pub(super) struct RecentChanges {
    runs: VecDeque<Run>,
    changes: usize,
    bytes: usize,
}

/// Successive changesets. They are sorted by key once a watcher needs some of them.
#[derive(Default)]
pub(super) struct Run {
    pub(super) entries: Vec<Entry>,
    changes: usize,
    bytes: usize,
    by_key: Option<ByKey<Place>>,
}

/// Position of a change: the index of its entry in the run, and its index in that entry.
pub(super) type Place = (u32, u32);

impl RecentChanges {
    pub(super) fn push(&mut self, changeset: Arc<Changeset>) {
        let entry = Entry::new(changeset);
        let is_full = |run: &Run| {
            run.changes >= RECENT_CHANGES_MAX.get() / RUNS || run.bytes >= RECENT_BYTES_MAX.get() / RUNS
        };
        if self.runs.back().is_none_or(is_full) {
            self.runs.push_back(Run::default());
        }
        let run = self.runs.back_mut().expect("there is one now");
        let (changes, bytes) = (entry.changeset.changes.len(), entry.bytes());
        run.changes += changes;
        run.bytes += bytes;
        run.entries.push(entry);
        run.by_key = None;
        self.changes += changes;
        self.bytes += bytes;
    }

    /// Removes the oldest run if there are too many changes, or if all of its revisions are compacted.
    pub(super) fn pop_outdated(&mut self, compact_revision: i64) -> Option<Run> {
        let are_too_many =
            RECENT_CHANGES_MAX.is_exceeded(self.changes) || RECENT_BYTES_MAX.is_exceeded(self.bytes);
        let oldest = self.runs.pop_front_if(|oldest| are_too_many || oldest.is_before(compact_revision))?;
        self.changes -= oldest.changes;
        self.bytes -= oldest.bytes;
        Some(oldest)
    }

    pub(super) fn check(&self) -> Result<(), Broken> {
        let entries = || self.runs.iter().flat_map(|run| &run.entries);
        let ascend = entries().map(|entry| entry.changeset.revision).is_sorted_by(|one, next| one < next);
        ensure(ascend, "recent changes must be in the order of their revisions")?;
        let are_counted = self.changes == entries().map(|entry| entry.changeset.changes.len()).sum::<usize>()
            && self.bytes == self.runs.iter().map(|run| run.bytes).sum::<usize>();
        ensure(are_counted, "the recorded number and size of the recent changes must be correct")
    }

    pub(super) fn reaches(&self, revision: i64) -> bool {
        self.runs.front().is_some_and(|oldest| oldest.entries[0].changeset.revision <= revision)
    }

    /// The runs that contain changes at or after `revision`.
    pub(super) fn from(&mut self, revision: i64) -> impl Iterator<Item = &mut Run> {
        let first = self.runs.partition_point(|run| run.is_before(revision));
        self.runs.range_mut(first..)
    }
}

impl Run {
    fn is_before(&self, revision: i64) -> bool {
        self.entries.last().is_some_and(|entry| entry.changeset.revision < revision)
    }

    /// Locations of the values that the run's changes have replaced or deleted.
    pub(super) fn replaced(&self) -> impl Iterator<Item = Location> {
        let changes = self.entries.iter().flat_map(|entry| &entry.changeset.changes);
        changes.filter_map(|change| Some(change.old?.location))
    }

    /// The positions of the watched changes from `revision` on, in ascending order.
    pub(super) fn places(&mut self, watched: &Watched, revision: i64) -> Vec<Place> {
        let entries = &self.entries;
        let by_key = self.by_key.get_or_insert_with(|| {
            ByKey::new((0..).zip(entries).flat_map(|(entry, Entry { changeset, .. })| {
                (0..).zip(&changeset.changes).map(move |(at, change)| (change.key.clone(), (entry, at)))
            }))
        });
        let mut places = by_key.places(watched);
        places.retain(|(entry, _)| entries[*entry as usize].changeset.revision >= revision);
        places
    }
}
