//! Applies a batch that was evaluated elsewhere: by another member, or by this process before its last restart.
//!
//! The batch may lack rows that compaction has dropped. It never lacks tombstones that are newer than the saved copy of the index
//! (see `Garbage`). If a put is missing, the key's previous version appears to end later than it did. No read can notice this,
//! because the row after the missing put is at or below the compact revision.

use super::State;
use crate::batch::{Batch, Changeset, Changesets, Row};
use std::sync::Arc;

impl State {
    /// Applies a batch, and returns its changes as watchers see them.
    pub fn absorb(&mut self, batch: &Batch) -> Changesets {
        self.term = batch.term;
        batch.records.iter().for_each(|record| self.assign(record));
        let mut changesets: Vec<Changeset> = Vec::new();
        let mut note = |row: &Row, old| {
            let revision = row.version.mod_revision;
            if changesets.last().is_none_or(|last| last.revision != revision) {
                changesets.push(Changeset { revision, changes: Vec::new() });
            }
            changesets.last_mut().expect("one was added for the revision").push(row, old);
        };
        let go_together = |one: &Row, next: &Row| {
            one.version.is_tombstone() && next.version.is_tombstone() && one.key < next.key
        };
        for rows in batch.rows.chunk_by(go_together) {
            match rows {
                [row] if !row.version.is_tombstone() => note(row, self.put(&row.key, &row.version)),
                tombstones => self.delete_all(tombstones, &mut note),
            }
        }
        if let Some(last) = batch.rows.last() {
            self.revision = self.revision.max(last.version.mod_revision);
            self.next_location = last.version.location + 1;
        }
        changesets.into_iter().map(Arc::new).collect()
    }
}
