//! The count and checksum of everything in a store. A conversion uses them to compare its copy with the source before it
//! removes the source.
//!
//! The checksum leaves out the locations of rows, because some copies renumber the rows.

use super::interface::{ReadError, RowReader};
use super::kept::{KeptRows, PIECE_BYTES_MAX};
use crate::batch::RowRef;
use crate::mvcc::State;
use crc32c::crc32c_append;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    revision: i64,
    records: usize,
    rows: u64,
    checksum: u32,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the copy differs from its source: {copy:?} instead of {original:?}. The source stays in use as the datastore"
)]
pub struct CopyDiffers {
    original: Summary,
    copy: Summary,
}

impl Summary {
    /// Reads all rows. Blocks.
    pub fn of(state: &State, reader: &dyn RowReader) -> Result<Summary, ReadError> {
        let (mut pass, mut summary) = (KeptRows::default(), Summary::begin(state));
        while pass.visit(state, reader, PIECE_BYTES_MAX, &mut |row| summary.add(row))? {}
        Ok(summary)
    }

    /// Summarizes everything except the rows. Pass the rows to `add`, in order.
    pub fn begin(state: &State) -> Summary {
        let records = state.records();
        // The records' checksums are summed, because the order of leases is not defined.
        let checksum = records.iter().map(|record| record.to_stored()).fold(0u32, |sum, stored| {
            sum.wrapping_add(crc32c_append(crc32c::crc32c(&stored.key), &stored.value.unwrap_or_default()))
        });
        Summary { revision: state.revision, records: records.len(), rows: 0, checksum }
    }

    pub fn add(&mut self, RowRef { version, key, value, .. }: RowRef<'_>) {
        // The create revision of a tombstone has no meaning.
        let created = if version.is_tombstone() { 0 } else { version.create_revision };
        let numbers = [version.mod_revision, created, version.version, version.lease, key.len() as i64];
        let numbers = numbers.map(i64::to_le_bytes);
        self.checksum = [numbers.as_flattened(), key, value].into_iter().fold(self.checksum, crc32c_append);
        self.rows += 1;
    }

    pub fn check(&self, copy: &Summary) -> Result<(), CopyDiffers> {
        if self == copy { Ok(()) } else { Err(CopyDiffers { original: *self, copy: *copy }) }
    }
}
