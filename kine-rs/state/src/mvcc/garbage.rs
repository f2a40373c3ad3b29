//! Garbage: rows that compaction has made invisible to every reader.
//!
//! The index lists them in the order of keys, but rows are stored in the order of their locations. So the locations are gathered
//! first, and the rows are removed in the order in which they are stored: each page of a file is touched once. Only when the rows
//! are gone does the index forget them; a crash in between leaves entries whose rows are removed once more, which does no harm.
//!
//! Called by the driver; what is removed when is its decision.

use super::history::Past;
use super::tree::Span;
use super::{Location, State, Version};

/// Which past versions are garbage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Garbage {
    /// A compacted revision below which no reader looks: versions that end at or before it are invisible.
    pub upto: i64,
    /// Tombstones from this location on stay: the image of the index that the next start reads does not know them, and without
    /// its tombstone a key of that image would live again.
    pub covered: Location,
    /// Rows from this location on stay as well: they are left for a later compaction.
    pub before: Location,
}

impl Garbage {
    fn includes(&self, past: &Past) -> bool {
        let location = past.version.location;
        past.end <= self.upto
            && location < self.before
            && !(past.version.is_tombstone() && location >= self.covered)
    }
}

impl State {
    /// True if compaction keeps the row. As in etcd this includes a tombstone of the compacted revision itself.
    pub fn keeps(&self, key: &[u8], version: &Version) -> bool {
        let (compacted, revision) = (self.compact_revision, version.mod_revision);
        revision > compacted
            || (revision == compacted && version.is_tombstone())
            || self.get_at(key, compacted).is_some_and(|kept| kept.location == version.location)
    }

    /// The lowest locations of garbage, in ascending order, `locations_max` at most. Walks the history of all keys.
    pub fn garbage(&self, garbage: Garbage, locations_max: usize) -> Vec<Location> {
        let mut found = Vec::new();
        let mut history = self.history.scan(Span::ALL, |ends| ends.min <= garbage.upto);
        while let Some(past) = history.next() {
            if garbage.includes(&past) {
                found.push(past.version.location);
            }
            if found.len() >= locations_max.saturating_mul(2) {
                found.select_nth_unstable(locations_max);
                found.truncate(locations_max);
            }
        }
        found.sort_unstable();
        found.truncate(locations_max);
        found
    }

    /// Forgets garbage below location `below`, whose rows are gone. Looks at about `visits_max` entries, from key `from` of the
    /// history on; returns the key to go on from, `None` at the end.
    pub fn forget(
        &mut self,
        garbage: Garbage,
        below: Location,
        from: &[u8],
        visits_max: usize,
    ) -> Option<Vec<u8>> {
        self.history.extract(from, visits_max, &|ends| ends.min <= garbage.upto, &|past| {
            garbage.includes(past) && past.version.location < below
        })
    }

    /// Removes garbage as a whole, for a state without other users: `remove` gets the locations of up to `rows_max` rows, after which the
    /// index forgets them. Returns whether that was all.
    pub fn collect(&mut self, garbage: Garbage, rows_max: usize, remove: impl FnOnce(&[Location])) -> bool {
        let found = self.garbage(garbage, rows_max);
        remove(&found);
        let below = found.last().map_or(0, |last| last + 1);
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            next = self.forget(garbage, below, &from, usize::MAX);
        }
        found.len() < rows_max
    }
}
