//! Garbage: rows that compaction has made invisible to every reader.
//!
//! The index lists garbage in key order, but rows are stored in the order of their locations. So the locations are gathered
//! first, and the rows are removed in storage order, which touches each page of a file once. The index forgets the rows only
//! when they are gone. After a crash between the two steps the rows are removed again, which does no harm.
//!
//! Called by the driver, which decides what to remove and when.

use super::history::Past;
use super::tree::Span;
use super::{Location, State, Version};

/// The bounds that decide which past versions are garbage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Garbage {
    /// A compacted revision. No reader needs an older revision, so versions that end at or before it are invisible.
    pub upto: i64,
    /// Tombstones at or after this location are kept. They are newer than the index image (the saved copy of the index) that the
    /// next start reads. Without these tombstones, a deleted key that is still in the image would reappear.
    pub covered: Location,
    /// All rows at or after this location are left for a later compaction.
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

    /// Returns the locations of the oldest garbage rows in ascending order, at most `locations_max`. Walks the history of all keys.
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

    /// Removes the garbage below location `below` from the index, after the garbage rows were removed from storage. Looks at
    /// about `visits_max` entries, starting at the history key `from`. Returns the key to continue from, or `None` at the end.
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

    /// Removes garbage in one call, for a state that nothing else uses. `remove` gets the locations of up to `rows_max` rows, and
    /// then the index forgets those rows. Returns true if no garbage is left.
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
