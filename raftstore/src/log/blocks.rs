//! Writes zeros ahead of small batches in a new segment file.
//!
//! The first write to a reserved block changes the file's metadata, which the sync has to write too. With zeros written ahead,
//! one sync covers the metadata of many blocks. Large batches get no zeros, which would cost more than the metadata.

use crate::vfs::VfsFile;
use std::io;
use std::ops::Range;

const BLOCK_BYTES: usize = 4096;
/// Zeros written at a time.
const AHEAD_BYTES: usize = 32 * BLOCK_BYTES;
/// Zeros are written after this many consecutive batches of at most one block, because more small batches are then likely.
const SMALL_BATCHES_MIN: usize = 32;

pub struct Blocks {
    /// Part of the file to which no zeros have been written.
    reserved: Range<usize>,
    small_batches: usize,
}

impl Blocks {
    /// Creates the state for a file whose first `bytes` are reserved, but may never have been written.
    pub fn reserved(bytes: usize) -> Self {
        Blocks { reserved: 0..bytes, small_batches: 0 }
    }

    /// Writes zeros after `batch`, if recent batches were small and this batch reaches beyond the zeros written so far.
    pub fn zero_ahead(&mut self, file: &impl VfsFile, batch: Range<usize>) -> io::Result<()> {
        self.small_batches = if batch.len() <= BLOCK_BYTES { self.small_batches + 1 } else { 0 };
        if self.small_batches < SMALL_BATCHES_MIN || batch.end <= self.reserved.start {
            return Ok(());
        }
        let begin = batch.end.next_multiple_of(BLOCK_BYTES);
        self.reserved.start = self.reserved.end.min(begin + AHEAD_BYTES);
        // Write block by block. The kernel caches a large write as one unit, and would process the whole unit at each sync.
        let mut blocks = (begin..self.reserved.start).step_by(BLOCK_BYTES);
        blocks.try_for_each(|offset| file.write_at(offset as u64, &[0; BLOCK_BYTES]))
    }
}
