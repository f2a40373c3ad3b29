//! The invariants of a state, and gaps in the history of its keys.
//!
//! Above the compact revision, the versions of a key form a chain: each version ends at the revision of the next version, and
//! only a version that creates the key has no predecessor. A gap in a chain means that reads below the gap would miss the key.

use super::history::history_key_into;
use super::tree::Span;
use super::{State, lease_of};
use crate::invariant::{Broken, ensure};

impl State {
    /// Checks the whole index, in time that is proportional to its size.
    pub fn check(&self) -> Result<(), Broken> {
        self.live.check()?;
        self.history.check()?;
        self.attached.check()?;
        self.leases.check()?;
        let mut attached = self.attached.iter(Span::ALL);
        while attached.next().is_some() {
            let (lease, key) = (lease_of(attached.key()), &attached.key()[8..]);
            let has_lease = self.live.get(key).is_some_and(|live| live.lease == lease);
            ensure(has_lease, "a key that is attached to a lease must exist, and must refer to that lease")?;
        }
        ensure(self.last_gap().is_none(), "the history of a key must have no gap above the compact revision")
    }

    /// Returns the revision of the newest gap in the history of any key. Reads below that revision would be wrong.
    pub fn last_gap(&self) -> Option<i64> {
        let compacted = self.compact_revision;
        let mut live = self.live.scan(Span::ALL, |newest| newest.mod_revision > compacted);
        let mut history = self.history.scan(Span::ALL, |ends| ends.max > compacted);
        let mut next_past = |key: &mut Vec<u8>| {
            let past = std::iter::from_fn(|| history.next()).find(|past| past.end > compacted)?;
            history_key_into(history.key(), key);
            Some(past)
        };
        let (mut past_key, mut open_key) = (Vec::new(), Vec::new());
        let (mut past, mut newest) = (next_past(&mut past_key), live.next());
        // `open` is the revision at which the last visited version of `open_key` ends. It is set only if another version must follow.
        let (mut gap, mut open) = (None, None);
        loop {
            let older = past.filter(|_| newest.is_none() || past_key.as_slice() <= live.key());
            let (key, version) = match (older, newest) {
                (Some(older), _) => (past_key.as_slice(), older.version),
                (None, Some(newest)) => (live.key(), newest),
                (None, None) => return gap.max(open),
            };
            let revision = version.mod_revision;
            if open != Some(revision) || open_key != key {
                let is_first = !version.is_tombstone() && version.create_revision == revision;
                gap = gap.max(open).max((revision > compacted && !is_first).then_some(revision));
            }
            open = older.filter(|_| !version.is_tombstone()).map(|older| older.end);
            if older.is_some() {
                std::mem::swap(&mut open_key, &mut past_key);
                past = next_past(&mut past_key);
            } else {
                newest = live.next();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Rebuild, Version};
    use crate::batch::Record;

    /// Rows of two keys as (key, revision, create revision, version).
    const ROWS: [(&str, i64, i64, i64); 8] = [
        ("a", 2, 2, 1),
        ("b", 3, 3, 1),
        ("a", 4, 2, 2),
        ("b", 5, 0, 0),
        ("a", 6, 0, 0),
        ("b", 7, 7, 1),
        ("a", 8, 8, 1),
        ("a", 9, 8, 2),
    ];

    fn gap(compacted: i64, missing: &[i64]) -> Option<i64> {
        let mut rebuild = Rebuild::new(&[Record::CompactRevision(compacted)]);
        for (key, mod_revision, create_revision, version) in ROWS {
            if !missing.contains(&mod_revision) {
                let location = mod_revision as u64;
                let version =
                    Version { mod_revision, create_revision, version, location, ..Version::default() };
                rebuild.row(key.as_bytes(), version);
            }
        }
        let state = rebuild.finish();
        assert_eq!(state.check().is_ok(), state.last_gap().is_none());
        state.last_gap()
    }

    #[test]
    fn a_missing_version_is_a_gap_until_compaction_has_passed_its_end() {
        assert!((1..=9).all(|compacted| gap(compacted, &[]).is_none()));
        assert_eq!(gap(3, &[2]), Some(4));
        assert_eq!(gap(3, &[2, 3]), Some(5), "a tombstone has a version before it");
        assert_eq!(gap(4, &[2]), None);
        assert_eq!(gap(5, &[2, 3]), None);
        assert_eq!(gap(8, &[8]), Some(9), "so has an updated key that is live");
    }
}
