//! The history for watchers that are behind. Streams that catch up at about the same time share the blocks of rows that are read.

use super::by_key::ByKey;
use super::index::Watched;
use crate::backend::interface::{ReadError, Row, RowReader, ScanFrom};
use crate::mvcc::Location;
use crate::threshold::Threshold;
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// Rows read at once.
pub(super) const BLOCK_ROWS: Threshold = Threshold::new(1000, 8);
/// Limits of the cache for other streams: the number of blocks, and the bytes of keys in one block.
const BLOCKS_MAX: Threshold = Threshold::new(32, 4);
const BLOCK_KEY_BYTES_MAX: Threshold = Threshold::new(256 << 10, 1 << 10);

pub(super) struct History {
    pub reader: Arc<dyn RowReader>,
    blocks: Mutex<VecDeque<Arc<Block>>>,
}

/// All rows of some successive revisions, without their values.
pub(super) struct Block {
    first: i64,
    /// The revision after the block's last revision.
    pub next: i64,
    pub rows: Vec<Row>,
    by_key: ByKey<usize>,
    /// Set instead of `rows` if a single revision has too many rows for a block.
    pub large: Option<Extent>,
}

/// The location and number of the rows of one revision.
#[derive(Clone)]
pub(super) struct Extent {
    pub revision: i64,
    pub location: Location,
    pub rows: usize,
    /// The lowest and the highest key of the revision.
    keys: [Bytes; 2],
}

impl Extent {
    /// The extent of the revision that the first row belongs to.
    pub fn of(rows: &[Row]) -> Extent {
        let Row { key, version, .. } = &rows[0];
        let mut extent = Extent {
            revision: version.mod_revision,
            location: version.location,
            rows: 0,
            keys: [key.clone(), key.clone()],
        };
        extent.add(rows);
        extent
    }

    fn add(&mut self, rows: &[Row]) {
        for row in rows.iter().take_while(|row| row.version.mod_revision == self.revision) {
            self.rows += 1;
            self.keys = [(&self.keys[0]).min(&row.key).clone(), (&self.keys[1]).max(&row.key).clone()];
        }
    }

    pub fn may_concern(&self, watched: &Watched) -> bool {
        watched.contains(watched.start().clamp(&self.keys[0], &self.keys[1]))
    }
}

impl History {
    pub fn new(reader: Arc<dyn RowReader>) -> Self {
        History { reader, blocks: Mutex::default() }
    }

    /// Returns the block that contains the revision `from`. The block is read from the database, up to the revision `upto`,
    /// unless another stream has read it already.
    pub fn block(&self, from: i64, upto: i64) -> Result<Arc<Block>, ReadError> {
        // Locked while a block is read: other streams that wait for the lock nearly always want the same block.
        let mut blocks = self.blocks.lock().expect("no reader of the history panics");
        if let Some(block) = blocks.iter().find(|block| (block.first..block.next).contains(&from)) {
            return Ok(block.clone());
        }
        let block = Arc::new(Block::read(self.reader.as_ref(), from, upto)?);
        if !BLOCK_KEY_BYTES_MAX.is_exceeded(block.rows.iter().map(|row| row.key.len()).sum::<usize>()) {
            BLOCKS_MAX.note(blocks.len());
            blocks.truncate(BLOCKS_MAX.get() - 1);
            blocks.push_front(block.clone());
        }
        Ok(block)
    }
}

impl Block {
    fn read(reader: &dyn RowReader, from: i64, upto: i64) -> Result<Block, ReadError> {
        let mut rows = reader.scan_heads(ScanFrom::Revision(from), BLOCK_ROWS.get())?;
        BLOCK_ROWS.note(rows.len());
        let (mut next, mut large) =
            (rows.last().map_or(upto, |last| last.version.mod_revision.min(upto)) + 1, None);
        let is_open = |row: &&Row| row.version.mod_revision + 1 == next;
        let after =
            |row: &Row, rows_max| reader.scan_heads(ScanFrom::Location(row.version.location + 1), rows_max);
        // A block has only whole revisions, so check whether the last revision has more rows than were read.
        if let Some(last) = rows.last().filter(is_open)
            && after(last, 1)?.first().filter(is_open).is_some()
        {
            if is_open(&&rows[0]) {
                let extent = large.insert(Extent::of(&rows));
                while let Some(last) = rows.last().filter(is_open) {
                    rows = after(last, BLOCK_ROWS.get())?;
                    extent.add(&rows);
                }
                rows.clear();
            } else {
                next -= 1;
            }
        }
        rows.retain(|row| row.version.mod_revision < next);
        let by_key = ByKey::new(rows.iter().enumerate().map(|(place, row)| (row.key.clone(), place)));
        Ok(Block { first: from, next, rows, by_key, large })
    }

    /// The positions of the watched rows within `revisions`, in ascending order.
    pub fn places(&self, watched: &Watched, revisions: Range<i64>) -> impl Iterator<Item = usize> {
        let is_wanted = move |place: &usize| revisions.contains(&self.rows[*place].version.mod_revision);
        self.by_key.places(watched).into_iter().filter(is_wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Endpoint;
    use crate::batch::{Batch, Version};

    #[test]
    fn a_block_has_whole_revisions_or_the_extent_of_a_large_one() {
        // The sizes are chosen so that no multiple of the block size falls on the end of a revision.
        let revisions =
            [(2, 1), (3, BLOCK_ROWS.get()), (4, BLOCK_ROWS.get()), (5, 3 * BLOCK_ROWS.get()), (6, 1)];
        let rows = revisions.iter().flat_map(|&(revision, rows)| std::iter::repeat_n(revision, rows));
        let row = |(location, mod_revision)| Row {
            sub: 0,
            key: "key".into(),
            version: Version { mod_revision, location, ..Version::default() },
            value: "".into(),
        };
        let batch = Batch { rows: (1..).zip(rows).map(row).collect(), ..Batch::default() };
        let mut opened = Endpoint::Memory.open().unwrap();
        opened.storage.append(&Arc::new(batch)).unwrap();
        let read = |from, upto| {
            let block = Block::read(opened.reader.as_ref(), from, upto).unwrap();
            (block.next, block.rows.len(), block.large.map(|extent| extent.rows))
        };
        assert_eq!(read(2, 6), (3, 1, None));
        assert_eq!(read(4, 6), (5, BLOCK_ROWS.get(), None));
        assert_eq!(read(5, 6), (6, 0, Some(3 * BLOCK_ROWS.get())));
        assert_eq!(read(2, 2), (3, 1, None));
        assert_eq!(read(6, 8), (7, 1, None));
        assert_eq!(read(7, 8), (9, 0, None));
    }
}
