//! Writes a complete file, row after row: for rewritten files, and for stores that come from elsewhere.

use super::segment::Segment;
use crate::backend::files::row_format::{self, Commit, Header};
use crate::batch::RowRef;
use crate::os::background::{begin_write_out, uncache};
use crate::threshold::Threshold;
use std::io;
use std::path::PathBuf;

/// Bytes written at a time.
const WRITE_BYTES: Threshold = Threshold::new(1 << 20, 2 << 10);
/// The number of written bytes that stay in the page cache with `WriteSpeed::Full`. Reusing the same pages is much cheaper than
/// getting new pages, and evicts no other data.
const CACHED_BYTES_MAX: u64 = 4 << 20;

/// Speed at which a file is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteSpeed {
    /// Waits for each part to reach the disk, so that commits of the running store never queue behind much data.
    Gentle,
    /// For use when no store is running. The disk writes one part while the next part is prepared.
    Full,
}

pub struct Filler {
    speed: WriteSpeed,
    segment: Segment,
    buffer: Vec<u8>,
    /// Offset of the buffer in the file.
    offset: u64,
}

impl Filler {
    pub fn begin(path: PathBuf, header: Header, speed: WriteSpeed) -> io::Result<Filler> {
        let mut buffer = Vec::with_capacity(2 * WRITE_BYTES.get());
        header.encode(&mut buffer);
        Ok(Filler { speed, segment: Segment::create(path, header)?, buffer, offset: 0 })
    }

    /// Size of the file so far.
    pub fn bytes(&self) -> u64 {
        self.offset + self.buffer.len() as u64
    }

    /// Adds a row to the buffer, which `flush` writes. Rows come in the order of their locations.
    pub fn row(&mut self, row: &RowRef<'_>) {
        let begin = self.bytes();
        row_format::put_row(&mut self.buffer, self.segment.seed, row);
        self.segment.write(|table| table.push(self.segment.header.first, &row.version, begin));
    }

    /// Writes the buffer if it is large enough.
    pub fn flush(&mut self) -> io::Result<()> {
        if WRITE_BYTES.is_reached(self.buffer.len()) { self.write() } else { Ok(()) }
    }

    fn write(&mut self) -> io::Result<()> {
        self.segment.file.write_all_at(&self.buffer, self.offset)?;
        let (file, bytes) = (&self.segment.file, self.buffer.len() as u64);
        match (self.speed, file.of_system()) {
            (WriteSpeed::Gentle, _) | (_, None) => file.write_out(self.offset, bytes)?,
            (WriteSpeed::Full, Some(file)) => {
                begin_write_out(file, self.offset, bytes)?;
                uncache(file, self.offset.saturating_sub(CACHED_BYTES_MAX))?;
            }
        }
        self.offset = self.bytes();
        self.buffer.clear();
        Ok(())
    }

    /// Completes the file, which replaces the files up to sequence number `replaces`. Its directory entry is not synced yet.
    pub fn finish(mut self, commit: Commit, replaces: u64, fsync: bool) -> io::Result<Segment> {
        row_format::put_commit(&mut self.buffer, self.segment.seed, commit);
        self.write()?;
        let Filler { segment, offset, .. } = self;
        segment.write(|table| table.extend_to(offset));
        if fsync {
            segment.file.sync()?;
        }
        segment.seal(commit, replaces, fsync)?;
        Ok(segment)
    }
}
