//! Taking in a batch that was evaluated elsewhere: by another member, or by this process before its last restart.
//!
//! Rows that compaction has dropped since may be missing, but no tombstone that follows the image of the index may (see
//! `Garbage`). A put that is missing was followed by a row at or below the compact revision. So the version before it gets a
//! later end than it had, but still one that no read can see beyond.

use super::State;
use crate::batch::{Batch, Changeset, Changesets, Row};
use std::sync::Arc;

impl State {
    /// Lets a batch take effect; returns what watchers get to see of it.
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
