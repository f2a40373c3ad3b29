//! Updates a state that was read from a saved copy of the key index. It applies the store's records, and the rows that were
//! written after that copy.

use crate::batch::{Batch, Record, Row, Version};
use crate::mvcc::State;
use crate::threshold::Threshold;
use bytes::Bytes;

/// The number of rows that are applied to the state at a time.
const ROWS_MAX: Threshold = Threshold::new(4096, 4);

/// The saved index and the later rows together leave a gap in a key's history. Only rebuilding the state from all rows shows
/// whether the saved index or the rows are at fault.
#[derive(Debug, thiserror::Error)]
#[error("the history of a key has a gap before revision {0}")]
pub struct Gap(i64);

pub struct Replay {
    state: State,
    batch: Batch,
}

impl Replay {
    pub fn new(mut state: State, records: &[Record]) -> Self {
        // Apply the records first, because they include the leases to which keys are attached.
        records.iter().for_each(|record| state.assign(record));
        Replay { state, batch: Batch::default() }
    }

    /// Takes the next row.
    pub fn row(&mut self, key: &[u8], version: Version) {
        self.batch.rows.push(Row { sub: 0, key: Bytes::copy_from_slice(key), version, value: Bytes::new() });
        if ROWS_MAX.is_reached(self.batch.rows.len()) {
            self.state.absorb(&self.batch);
            self.batch.rows.clear();
        }
    }

    pub fn finish(mut self) -> Result<State, Gap> {
        self.state.absorb(&self.batch);
        self.state.last_gap().map_or(Ok(self.state), |revision| Err(Gap(revision)))
    }
}
