//! The MVCC state: which version of which key is visible at which revision.
//!
//! `State` is a value: cloning it is O(1) and the clone is a consistent view (`ReadView`) that no later write changes.
//! Values themselves are not here; a `Version` carries the location of its row in the backend.
//!
//! Invariants: a key is in `live` iff it exists now; superseded versions and tombstones are in `history` until compaction has
//! passed them and their rows are gone; over both, at most one version of a key is visible at a revision. `revision` never
//! decreases. Every stored row is in `live` or in `history`.
//!
//! `txn` and `apply` write to the driver's own copy; batches that were evaluated elsewhere come in through `absorb`. Everything
//! else only reads. No clock, no I/O.

mod absorb;
mod check;
mod garbage;
mod history;
pub mod image;
mod live;
pub mod range;
mod rebuild;
pub mod tree;
mod write;

pub use crate::batch::{Location, Release, Version};
pub use garbage::Garbage;
pub use history::Past;
pub use live::Granted;
pub use rebuild::Rebuild;

use crate::auth::Accounts;
use crate::batch::{Link, Row};
use bytes::{Bytes, BytesMut};
use history::{history_bound, history_key, history_key_into, history_span};
use std::collections::BTreeSet;
use std::iter::from_fn;
use std::sync::Arc;
use tree::{Span, Tree};

/// Highest valid revision. A file with a higher revision counts as damaged, because later revisions could overflow.
pub const REVISION_MAX: i64 = 1 << 62;
/// Highest revision that is accepted in data from another program. A store that starts there never reaches `REVISION_MAX`.
pub const FOREIGN_REVISION_MAX: i64 = REVISION_MAX / 2;

/// The whole state of the store at one revision, except the values.
#[derive(Clone, Debug)]
pub struct State {
    pub revision: i64,
    /// Reads below this revision are refused. It is -1 before the first compaction.
    pub compact_revision: i64,
    /// The term of the last batch.
    pub term: u64,
    /// Index of the last batch in the log that is shared with other members, or 0 if there is no such log.
    pub index: u64,
    /// Location of the next row.
    pub next_location: Location,
    live: Tree<Version>,
    history: Tree<Past>,
    /// Keys that are attached to leases. Each entry is the lease id (8 bytes, big endian), followed by the attached key.
    attached: Tree<()>,
    leases: Tree<Granted>,
    /// Number of leases granted so far, to tell two grants of one id apart. Each process has its own count.
    grants: u64,
    /// Raised alarms as (member id, `AlarmType`).
    pub alarms: Arc<BTreeSet<(u64, i32)>>,
    /// Users and roles.
    pub auth: Arc<Accounts>,
    /// Target release of an enabled downgrade.
    pub downgrade: Option<Release>,
    /// Peer URLs of a store that has only one member, from its first start or the last update. `None` if they were never set.
    pub peer_urls: Option<Arc<[String]>>,
}

/// A consistent view at one revision; it does not hold up the writer.
pub type ReadView = Arc<State>;

impl Default for State {
    /// A fresh store is at revision 1 and has never been compacted.
    fn default() -> Self {
        State {
            revision: 1,
            compact_revision: -1,
            term: 0,
            index: 0,
            next_location: 1,
            live: Tree::default(),
            history: Tree::default(),
            attached: Tree::default(),
            leases: Tree::default(),
            grants: 0,
            alarms: Arc::default(),
            auth: Arc::default(),
            downgrade: None,
            peer_urls: None,
        }
    }
}

impl State {
    pub fn get(&self, key: &[u8]) -> Option<Version> {
        self.live.get(key)
    }

    /// The link that the next batch must continue. It has no checksum, because the state does not know the encoded batches.
    pub fn link(&self) -> Link {
        Link { revision: self.revision, location: self.next_location, checksum: None }
    }

    pub fn keys(&self) -> u64 {
        self.live.len()
    }

    /// The version of `key` that was visible at `revision`. The revision must not be compacted.
    pub fn get_at(&self, key: &[u8], revision: i64) -> Option<Version> {
        match self.live.get(key) {
            Some(live) if live.mod_revision <= revision => return Some(live),
            None if revision >= self.revision => return None,
            _ => {}
        }
        // Versions of a key don't overlap, so only the first version that ends after `revision` can be visible at `revision`.
        let (start, end) = history_span(key);
        let mut past = self.history.scan(Span { start: &start, end: Some(&end) }, |ends| ends.max > revision);
        while let Some(found) = past.next() {
            // Skip tombstones, because one revision can delete a key and then put it again.
            if found.end > revision && !found.version.is_tombstone() {
                return Some(found.version).filter(|_| found.is_visible_at(revision));
            }
        }
        None
    }

    /// Returns the version that `key` had just before its change at `revision`, unless compaction has removed that version.
    pub fn before(&self, key: &[u8], revision: i64) -> Option<Version> {
        let (start, end) = history_span(key);
        let mut past =
            self.history.scan(Span { start: &start, end: Some(&end) }, |ends| ends.max >= revision);
        while let Some(found) = past.next().filter(|found| found.end <= revision) {
            // A version that was written and replaced within the same revision was never visible.
            if found.end == revision && found.version.mod_revision < revision && !found.version.is_tombstone()
            {
                return Some(found.version);
            }
        }
        None
    }

    /// Counts the keys of the range that existed at `revision`, without walking the range. The result is the current count, minus
    /// the keys created since, plus the keys deleted since.
    pub fn count(&self, span: Span, revision: i64) -> u64 {
        let now = self.live.count(span);
        if revision >= self.revision {
            return now;
        }
        let created = self.live.count_where(
            span,
            |newest| newest.create_revision > revision,
            |version| version.create_revision > revision,
        );
        let (start, end) = (history_bound(span.start), span.end.map(history_bound));
        let deleted = self.history.count_where(
            Span { start: &start, end: end.as_deref() },
            |ends| ends.max_tombstone > revision,
            |past| past.ended_life_at(revision),
        );
        now - created + deleted
    }

    /// Counts the extra versions that a read of the range at `revision` must visit, because keys have changed after that revision.
    /// Stops counting at `max`.
    pub fn changed_since(&self, span: Span, revision: i64, max: u64) -> u64 {
        if revision >= self.revision {
            return 0;
        }
        let (start, end) = (history_bound(span.start), span.end.map(history_bound));
        let past = Span { start: &start, end: end.as_deref() };
        let mut past = self.history.scan(past, |ends| ends.max > revision);
        let mut live = self.live.scan(span, |newest| newest.mod_revision > revision);
        let past = from_fn(|| past.next()).filter(|past| past.end > revision).map(drop);
        let live = from_fn(|| live.next()).filter(|live| live.mod_revision > revision).map(drop);
        past.chain(live).take(max as usize).count() as u64
    }

    /// Returns up to `limit` versions, in key order, that are visible at `revision` and that the filter `wanted` accepts.
    pub fn select(
        &self,
        span: Span,
        revision: i64,
        limit: usize,
        wanted: impl Fn(&Version) -> bool,
    ) -> Selection {
        let mut selection = Selection::default();
        if limit > 0 {
            self.walk(span, revision, |key, version| {
                if wanted(&version) {
                    selection.push(key, version);
                }
                selection.versions.len() < limit
            });
        }
        selection
    }

    /// Calls `visit` with each version that is visible at `revision`, in key order, until `visit` returns false.
    pub fn walk(&self, span: Span, revision: i64, mut visit: impl FnMut(&[u8], Version) -> bool) {
        let mut live = self.live.iter(span);
        if revision >= self.revision {
            while let Some(version) = live.next() {
                if !visit(live.key(), version) {
                    return;
                }
            }
            return;
        }
        let (start, end) = (history_bound(span.start), span.end.map(history_bound));
        let mut past =
            self.history.scan(Span { start: &start, end: end.as_deref() }, |ends| ends.max > revision);
        let mut next_past = |key: &mut Vec<u8>| {
            loop {
                let found = past.next()?;
                if found.is_visible_at(revision) {
                    history_key_into(past.key(), key);
                    return Some(found.version);
                }
            }
        };
        let mut past_key = Vec::new();
        let mut old = next_past(&mut past_key);
        let mut new = live.next();
        loop {
            if let Some(version) = new
                && version.mod_revision > revision
            {
                new = live.next();
                continue;
            }
            let take_old = match (&old, &new) {
                (None, None) => return,
                (Some(_), None) => true,
                (None, Some(_)) => false,
                (Some(_), Some(_)) => past_key.as_slice() < live.key(),
            };
            if take_old && let Some(version) = old {
                if !visit(&past_key, version) {
                    return;
                }
                old = next_past(&mut past_key);
            } else if let Some(version) = new {
                if !visit(live.key(), version) {
                    return;
                }
                new = live.next();
            }
        }
    }

    pub fn lease(&self, id: i64) -> Option<Granted> {
        self.leases.get(&id.to_be_bytes())
    }

    pub fn lease_ids(&self) -> Vec<(i64, Granted)> {
        let mut cursor = self.leases.iter(Span::ALL);
        let mut all = Vec::new();
        while let Some(granted) = cursor.next() {
            all.push((lease_of(cursor.key()), granted));
        }
        all
    }

    /// Keys attached to a lease, in order.
    pub fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.first_lease_keys(id, usize::MAX).0
    }

    /// Returns the first keys of a lease, and whether the lease has more keys. Stops once the keys' rows would take `bytes_max`
    /// of memory.
    pub fn first_lease_keys(&self, id: i64, bytes_max: usize) -> (Vec<Bytes>, bool) {
        let start = id.to_be_bytes();
        let end = (id as u64).checked_add(1).map(u64::to_be_bytes);
        let mut cursor =
            self.attached.iter(Span { start: &start, end: end.as_ref().map(<[u8; 8]>::as_slice) });
        let (mut keys, mut bytes) = (Keys::default(), 0);
        while cursor.next().is_some() {
            if bytes >= bytes_max {
                return (keys.into_slices(), true);
            }
            bytes += size_of::<Row>() + cursor.key().len();
            keys.push(&cursor.key()[8..]);
        }
        (keys.into_slices(), false)
    }

    /// The keys of a range that exist now, in order.
    pub fn live_keys(&self, span: Span) -> Vec<Bytes> {
        let (mut keys, mut cursor) = (Keys::default(), self.live.iter(span));
        while cursor.next().is_some() {
            keys.push(cursor.key());
        }
        keys.into_slices()
    }

    /// Number of versions in the index, live and past.
    pub fn versions(&self) -> u64 {
        self.live.len() + self.history.len()
    }

    /// Calls `each`, in no particular order, with every version that compaction keeps. As in etcd, these are the versions that are
    /// visible at or above the compact revision, and all tombstones at or above that revision.
    pub fn kept(&self, mut each: impl FnMut(&[u8], &Version)) {
        let mut live = self.live.iter(Span::ALL);
        while let Some(version) = live.next() {
            each(live.key(), &version);
        }
        let compacted = self.compact_revision;
        let mut past = self.history.scan(Span::ALL, |ends| ends.max > compacted);
        let mut key = Vec::new();
        while let Some(found) = past.next() {
            if found.end > compacted {
                history_key_into(past.key(), &mut key);
                each(&key, &found.version);
            }
        }
    }

    /// Number of versions that `kept` visits, which is also the number of rows that `keeps` accepts.
    pub fn kept_rows(&self) -> u64 {
        self.keys() + self.past_from(self.compact_revision)
    }

    /// Calls `each` with the location of every version in the index, in no particular order.
    pub fn locations(&self, mut each: impl FnMut(Location)) {
        let mut live = self.live.iter(Span::ALL);
        while let Some(version) = live.next() {
            each(version.location);
        }
        let mut past = self.history.iter(Span::ALL);
        while let Some(past) = past.next() {
            each(past.version.location);
        }
    }

    /// Returns the live key at position `before` in key order, counted from 0.
    pub fn nth(&self, before: u64) -> Option<(Vec<u8>, Version)> {
        self.live.nth(before)
    }

    /// Looks up the row with this key and location in the index.
    pub fn known(&self, key: &[u8], location: Location) -> Option<Known> {
        if let Some(live) = self.live.get(key).filter(|live| live.location == location) {
            return Some(Known::Live(live));
        }
        self.history.get(&history_key(key, location)).map(Known::Past)
    }

    /// Counts the past versions that a read at or above `revision` can see.
    pub fn past_from(&self, revision: i64) -> u64 {
        self.history.count_where(Span::ALL, |ends| ends.max > revision, |past| past.end > revision)
    }
}

/// Entry of the index for a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    Live(Version),
    Past(Past),
}

/// Versions found by a range, with their keys in one shared buffer.
#[derive(Default)]
pub struct Selection {
    keys: Keys,
    pub versions: Vec<Version>,
}

impl Selection {
    fn push(&mut self, key: &[u8], version: Version) {
        self.keys.push(key);
        self.versions.push(version);
    }

    /// Returns the keys and their versions. The keys are slices of one allocation.
    pub fn into_parts(self) -> (Vec<Bytes>, Vec<Version>) {
        (self.keys.into_slices(), self.versions)
    }
}

/// Keys in one buffer.
#[derive(Default)]
struct Keys {
    bytes: BytesMut,
    ends: Vec<usize>,
}

impl Keys {
    fn push(&mut self, key: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.ends.push(self.bytes.len());
    }

    fn into_slices(self) -> Vec<Bytes> {
        let (all, mut start) = (self.bytes.freeze(), 0);
        self.ends.into_iter().map(|end| all.slice(std::mem::replace(&mut start, end)..end)).collect()
    }
}

fn lease_of(key: &[u8]) -> i64 {
    i64::from_be_bytes(key[..8].try_into().expect("a lease key starts with eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If each lookup walked over all versions of the key, this test would take most of an hour.
    #[test]
    fn each_of_many_versions_of_a_key_is_found_without_a_walk_over_the_others() {
        const LAST: i64 = 100_000;
        let mut state = State::default();
        for revision in 1..=LAST {
            let location = revision as Location;
            let version = Version {
                mod_revision: revision,
                create_revision: 1,
                version: revision,
                location,
                ..Version::default()
            };
            state.put(b"k", &version);
        }
        for revision in 2..=LAST {
            assert_eq!(state.before(b"k", revision).map(|old| old.mod_revision), Some(revision - 1));
        }
    }

    #[test]
    fn a_key_that_one_revision_deletes_and_creates_again_is_visible_at_it() {
        let version = |mod_revision, create_revision, location| Version {
            mod_revision,
            create_revision,
            version: 1,
            location,
            ..Version::default()
        };
        let mut state = State::default();
        state.put(b"k", &version(2, 2, 1));
        state.delete(b"k", 3, 2);
        state.put(b"k", &version(3, 3, 3));
        state.put(b"k", &version(4, 3, 4));
        (state.revision, state.compact_revision) = (4, 3);
        assert_eq!(state.get_at(b"k", 3), Some(version(3, 3, 3)));
        assert_eq!(state.before(b"k", 4), Some(version(3, 3, 3)));
        state.kept(|key, version| assert!(state.keeps(key, version), "{version:?}"));
        assert_eq!((state.count(Span::ALL, 3), state.check()), (1, Ok(())));
    }
}
