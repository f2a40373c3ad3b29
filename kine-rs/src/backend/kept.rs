//! A pass over all rows that compaction keeps, in the order of their locations. Snapshots, transfers to members, and
//! conversions use it.
//!
//! Compacted rows are left out, because they can disappear during the pass: the pass might copy a value and then miss the
//! deletion that follows it. At its end, the pass compares the number and the hash of its rows with the index. So a copy of the
//! store is either complete or fails with an error.

use super::interface::{ReadError, RowReader, ScanFrom};
use crate::batch::{Location, Row, RowRef, Version};
use crate::mvcc::State;
use crate::threshold::Threshold;

/// Rows that are read at a time.
pub const PIECE_ROWS_MAX: Threshold = Threshold::new(2000, 16);
/// Bytes of values that are read at a time, unless the caller has a limit of its own.
pub const PIECE_BYTES_MAX: usize = 4 << 20;

/// The position of a pass over all rows. Every call must get the same view, and the caller must keep that view's rows from being
/// removed.
#[derive(Clone, Copy, Default)]
pub struct KeptRows {
    next: Location,
    shown: Tally,
}

impl KeptRows {
    /// Reads the next group of rows, and calls `each` for those rows that compaction keeps (possibly none). Returns false if no
    /// rows were left to read.
    pub fn visit(
        &mut self,
        view: &State,
        reader: &dyn RowReader,
        bytes_max: usize,
        each: &mut dyn FnMut(RowRef<'_>),
    ) -> Result<bool, ReadError> {
        let mut read = 0usize;
        reader.visit_rows(ScanFrom::Location(self.next), PIECE_ROWS_MAX.get(), bytes_max, &mut |row| {
            if row.version.location < view.next_location {
                (read, self.next) = (read + 1, row.version.location + 1);
                if view.keeps(row.key, &row.version) {
                    self.shown.add_row(&row);
                    each(row);
                }
            }
        })?;
        PIECE_ROWS_MAX.note(read);
        if read == 0 {
            self.shown.compare(view, view.revision)?;
        }
        Ok(read > 0)
    }

    /// Like `visit`, but returns copies of the rows, or `None` if no rows were left to read.
    pub fn next(
        &mut self,
        view: &State,
        reader: &dyn RowReader,
        bytes_max: usize,
    ) -> Result<Option<Vec<Row>>, ReadError> {
        let mut rows = Vec::new();
        let is_piece = self.visit(view, reader, bytes_max, &mut |row| rows.push(row.to_row()))?;
        Ok(is_piece.then_some(rows))
    }
}

/// The count and an order-independent hash of a set of rows. It detects faults, but is no defence against an attacker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    rows: u64,
    sum: u64,
}

impl Tally {
    pub fn rows(self) -> u64 {
        self.rows
    }

    /// Adds a row with these fields.
    pub fn add(&mut self, numbers: &[i64], bytes: &[&[u8]]) {
        let checksums =
            bytes.iter().map(|bytes| (bytes.len() as u64) << 32 | u64::from(crc32c::crc32c(bytes)));
        let fields = numbers.iter().map(|number| *number as u64).chain(checksums);
        let hash = fields
            .fold(1u64, |hash, field| (hash ^ field).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31));
        (self.rows, self.sum) = (self.rows + 1, self.sum.wrapping_add(hash));
    }

    /// Adds a row for `compare`, using only the fields that the index also has. Of the value, only the length is used.
    pub fn add_row(&mut self, row: &RowRef<'_>) {
        self.add_version(row.key, &Version { value_len: row.value.len() as u32, ..row.version });
    }

    /// Fails unless the added rows are exactly those that `view` keeps up to revision `upto`. Walks the whole index.
    pub fn compare(self, view: &State, upto: i64) -> Result<(), ReadError> {
        let mut listed = Tally::default();
        view.kept(|key, version| {
            if version.mod_revision <= upto {
                listed.add_version(key, version);
            }
        });
        if self == listed {
            Ok(())
        } else if self.rows == listed.rows {
            Err(ReadError::Damaged(
                "the keys, revisions or lengths of the stored rows differ from the index".to_owned(),
            ))
        } else {
            Err(ReadError::Damaged(format!("found {} rows where the index lists {}", self.rows, listed.rows)))
        }
    }

    fn add_version(&mut self, key: &[u8], version: &Version) {
        let Version { location, mod_revision, create_revision, version, lease, value_len } = *version;
        let numbers = [location as i64, mod_revision, create_revision, version, lease, value_len.into()];
        // For a tombstone, the index holds more fields than the row, so use only the location and revision.
        self.add(if version == 0 { &numbers[..2] } else { &numbers }, &[key]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::memory;
    use crate::batch::Batch;
    use std::sync::Arc;

    #[test]
    fn a_pass_fails_if_a_row_of_the_index_is_missing() {
        let mut opened = memory::open();
        let row = |location: u64| {
            let version =
                Version { mod_revision: location as i64 + 1, version: 1, location, ..Version::default() };
            Row { sub: 0, key: location.to_string().into(), version, value: "".into() }
        };
        let batch = Arc::new(Batch { rows: (1..=5000).map(row).collect(), ..Batch::default() });
        opened.state.absorb(&batch);
        opened.storage.append(&batch).unwrap();
        let copy = || {
            let (mut pass, mut copied) = (KeptRows::default(), 0);
            while let Some(rows) = pass.next(&opened.state, &*opened.reader, PIECE_BYTES_MAX)? {
                copied += rows.len();
            }
            Ok::<_, ReadError>(copied)
        };
        assert_eq!(copy().unwrap(), 5000);
        opened.storage.remove(&[3000]).unwrap();
        assert!(copy().unwrap_err().to_string().contains("found 4999 rows where the index lists 5000"));
    }
}
