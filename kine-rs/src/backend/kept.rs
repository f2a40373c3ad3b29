//! A pass over all rows that compaction keeps, in the order of their locations: for snapshots, transfers to members, and conversions.
//!
//! Compacted rows are left out, because they disappear during the pass: a value could be copied, and the deletion after it could not. At
//! its end the pass compares the number of its rows with the index, so a copy is either complete or fails.

use super::interface::{ReadError, RowReader, ScanFrom};
use crate::batch::{Location, Row, RowRef};
use crate::mvcc::State;
use crate::threshold::Threshold;

/// Rows that are read at a time.
pub const PIECE_ROWS_MAX: Threshold = Threshold::new(2000, 16);
/// Bytes of values that are read at a time, where the caller has no bound of its own.
pub const PIECE_BYTES_MAX: usize = 4 << 20;

/// Position of a pass. Each call gets the same view, whose rows the caller keeps from being removed.
#[derive(Clone, Copy, Default)]
pub struct KeptRows {
    next: Location,
    shown: u64,
}

impl KeptRows {
    /// Shows the kept rows of the next piece, which may have none. Returns false after the last piece.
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
                    self.shown += 1;
                    each(row);
                }
            }
        })?;
        PIECE_ROWS_MAX.note(read);
        if read == 0 && self.shown != view.kept_rows() {
            let (shown, kept) = (self.shown, view.kept_rows());
            return Err(ReadError::Damaged(format!("found {shown} rows where the index lists {kept}")));
        }
        Ok(read > 0)
    }

    /// Copies of the rows that `visit` shows; `None` after the last piece.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::memory;
    use crate::batch::{Batch, Version};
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
