//! Builds the index from all rows, when there is no saved copy of the index. Sorting the rows by key reveals the live version of
//! each key and the end of each older version. This is faster than applying the rows one by one, and does no I/O.

use super::history::{Past, history_key};
use super::tree::Tree;
use super::write::attachment;
use super::{State, Version};
use crate::batch::Record;

/// Rebuilds the state from rows in ascending location order, as the backend stored them.
pub struct Rebuild {
    state: State,
    /// All keys, one after the other.
    keys: Vec<u8>,
    rows: Vec<GatheredRow>,
}

/// A row that is not in the index yet. Its key is `Rebuild::keys[start..end]`.
#[derive(Clone, Copy)]
struct GatheredRow {
    start: usize,
    end: usize,
    version: Version,
}

impl Rebuild {
    /// Begins with the store's records, which say which leases exist.
    pub fn new(records: &[Record]) -> Self {
        let mut state = State::default();
        records.iter().for_each(|record| state.assign(record));
        Rebuild { state, keys: Vec::new(), rows: Vec::new() }
    }

    /// Adds a row. If the row is a tombstone (`version.version == 0`), its `create_revision` is ignored.
    pub fn row(&mut self, key: &[u8], version: Version) {
        let start = self.keys.len();
        self.keys.extend_from_slice(key);
        self.rows.push(GatheredRow { start, end: self.keys.len(), version });
    }

    /// Adds rows that all come after those added so far.
    pub fn append(&mut self, later: Rebuild) {
        let base = self.keys.len();
        self.keys.extend_from_slice(&later.keys);
        self.rows.extend(later.rows.into_iter().map(|row| GatheredRow {
            start: row.start + base,
            end: row.end + base,
            ..row
        }));
    }

    /// Builds the state. Its revision can be higher than that of the last row, because the newest rows may have been compacted.
    pub fn finish(self) -> State {
        let Rebuild { mut state, keys, mut rows } = self;
        if let Some(last) = rows.last() {
            state.revision = state.revision.max(last.version.mod_revision);
            state.next_location = last.version.location + 1;
        }
        let key = |row: &GatheredRow| &keys[row.start..row.end];
        // The sort is stable, so the rows of one key stay in the order in which they were written.
        rows.sort_by(|a, b| key(a).cmp(key(b)));
        let mut past = Vec::new();
        let mut live = Vec::new();
        for same_key in rows.chunk_by(|a, b| key(a) == key(b)) {
            let mut create_revision = None;
            for (at, row) in same_key.iter().enumerate() {
                let next = same_key.get(at + 1).map(|next| next.version.mod_revision);
                if row.version.is_tombstone() {
                    let mod_revision = row.version.mod_revision;
                    let create_revision = create_revision.take().unwrap_or(mod_revision);
                    let version = Version { create_revision, ..row.version };
                    past.push((
                        history_key(key(row), version.location),
                        Past { version, end: mod_revision + 1 },
                    ));
                    continue;
                }
                create_revision = Some(row.version.create_revision);
                match next {
                    Some(end) => past.push((
                        history_key(key(row), row.version.location),
                        Past { version: row.version, end },
                    )),
                    None => live.push(*row),
                }
            }
        }
        for row in &live {
            // Do not attach the key to a lease that no longer exists.
            if row.version.lease != 0 && state.lease(row.version.lease).is_some() {
                state.attached.insert(&attachment(row.version.lease, key(row)), &());
            }
        }
        state.live = Tree::from_sorted(live.iter().map(|row| (key(row), row.version)));
        state.history = Tree::from_sorted(past.into_iter());
        state
    }
}
