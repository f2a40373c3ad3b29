//! Taking in a batch that was evaluated elsewhere: by another member, or by this process before its last restart.
//!
//! Rows that compaction has dropped since may be missing, but no tombstone that follows the image of the index may (see
//! `Garbage`). A put that is missing was followed by a row at or below the compact revision. So the version before it gets a
//! later end than it had, but still one that no read can see beyond.

use super::{State, Version};
use crate::batch::{Batch, Changeset, Changesets, Row};
use std::sync::Arc;

impl State {
    /// Lets a batch take effect; returns what watchers get to see of it.
    pub fn absorb(&mut self, batch: &Batch) -> Changesets {
        self.term = batch.term;
        batch.records.iter().for_each(|record| self.assign(record));
        let mut changesets: Vec<Changeset> = Vec::new();
        for row in &batch.rows {
            let old = self.absorb_row(row);
            let revision = row.version.mod_revision;
            if changesets.last().is_none_or(|last| last.revision != revision) {
                changesets.push(Changeset { revision, changes: Vec::new() });
            }
            changesets.last_mut().expect("one was added for the revision").push(row, old);
        }
        changesets.into_iter().map(Arc::new).collect()
    }

    fn absorb_row(&mut self, row: &Row) -> Option<Version> {
        let Version { mod_revision, location, .. } = row.version;
        self.revision = self.revision.max(mod_revision);
        self.next_location = location + 1;
        if !row.version.is_tombstone() {
            return self.put(&row.key, &row.version);
        }
        let old = self.delete(&row.key, mod_revision, location);
        if old.is_none() {
            // Compaction has dropped the version that the tombstone ended.
            self.add_tombstone(&row.key, mod_revision, mod_revision, location);
        }
        old
    }
}
