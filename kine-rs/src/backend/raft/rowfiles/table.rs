//! The table of a row file, in memory: where each row is, and which rows are dead.
//!
//! Invariants: entries ascend by location and by offset. A row's size includes the bytes between that row and the next one. So
//! `usage` adds up to all bytes from the first row to the end of the records. The table describes what is on disk, so it keeps dead
//! rows until the file is rewritten.

use crate::backend::files::row_format::{ALIGNMENT, HEADER_BYTES, Trailer};
use crate::batch::{Location, Version};
use crate::invariant::{Broken, ensure};
use std::ops::Range;

/// Bytes of the table per row, on disk.
pub const ENTRY_BYTES: usize = 8;

/// The position of a row. `delta` is its location relative to the file's first location. `place` holds its offset in units
/// of `ALIGNMENT`, and two flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub delta: u32,
    place: u32,
}

const DEAD: u32 = 1 << 31;
const TOMBSTONE: u32 = 1 << 30;

impl Entry {
    pub fn encode(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.delta.to_le_bytes());
        out.extend_from_slice(&(self.place & !DEAD).to_le_bytes());
    }

    /// Decodes an entry from exactly `ENTRY_BYTES` bytes.
    pub fn decode(bytes: &[u8]) -> Entry {
        let number = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().expect("four bytes"));
        Entry { delta: number(&bytes[..4]), place: number(&bytes[4..]) }
    }

    pub fn offset(self) -> u64 {
        u64::from(self.place & (TOMBSTONE - 1)) * ALIGNMENT
    }

    pub fn is_dead(self) -> bool {
        self.place & DEAD != 0
    }

    pub fn is_tombstone(self) -> bool {
        self.place & TOMBSTONE != 0
    }
}

pub struct Table {
    pub entries: Vec<Entry>,
    /// End of the records.
    pub end: u64,
    pub first_revision: i64,
    pub usage: Usage,
}

/// Total sizes of a file's live and dead rows, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub live: u64,
    pub dead_values: u64,
    pub dead_tombstones: u64,
}

impl Usage {
    /// The counter to which this entry's bytes belong.
    fn of(&mut self, entry: Entry) -> &mut u64 {
        match (entry.is_dead(), entry.is_tombstone()) {
            (false, _) => &mut self.live,
            (true, false) => &mut self.dead_values,
            (true, true) => &mut self.dead_tombstones,
        }
    }
}

impl Default for Table {
    /// The table of a file that has only its header.
    fn default() -> Self {
        Table { entries: Vec::new(), end: HEADER_BYTES as u64, first_revision: 0, usage: Usage::default() }
    }
}

impl Table {
    /// The table of a complete file, with all rows live.
    pub fn sealed(entries: Vec<Entry>, trailer: &Trailer) -> Table {
        let end = trailer.records_end;
        let live = entries.first().map_or(0, |first| end - first.offset());
        Table {
            entries,
            end,
            first_revision: trailer.first_revision,
            usage: Usage { live, ..Usage::default() },
        }
    }

    /// Adds the row that begins at `offset`, in a file whose first location is `first`. The next `push` or `extend_to` sets the
    /// row's end.
    pub fn push(&mut self, first: Location, version: &Version, offset: u64) {
        self.extend_to(offset);
        if self.entries.is_empty() {
            self.first_revision = version.mod_revision;
        }
        let delta = u32::try_from(version.location - first).expect("a file spans fewer than 2^32 locations");
        let place = offset / ALIGNMENT;
        assert!(place < u64::from(TOMBSTONE), "a file is shorter than 8 GiB");
        self.entries
            .push(Entry { delta, place: place as u32 | if version.is_tombstone() { TOMBSTONE } else { 0 } });
    }

    /// Moves the end of the records.
    pub fn extend_to(&mut self, end: u64) {
        if let Some(last) = self.entries.last() {
            *self.usage.of(*last) += end - self.end;
        }
        self.end = end;
    }

    /// Returns the index of the entry with this `delta` (relative location). A file's locations have few gaps, so the entry at
    /// position `delta` is tried first.
    pub fn find(&self, delta: u32) -> Option<usize> {
        let guess = (delta as usize).min(self.entries.len().checked_sub(1)?);
        if self.entries[guess].delta == delta {
            return Some(guess);
        }
        self.entries[..=guess].binary_search_by_key(&delta, |entry| entry.delta).ok()
    }

    /// The byte range of entry `at`. It begins with the row, and may include other records that follow the row.
    pub fn span(&self, at: usize) -> Range<u64> {
        let end = self.entries.get(at + 1).map_or(self.end, |next| next.offset());
        self.entries[at].offset()..end
    }

    /// Marks a row as dead and returns its size. Returns 0 if the row was already dead or is not in this file.
    pub fn remove(&mut self, delta: u32) -> u64 {
        let Some(at) = self.find(delta).filter(|at| !self.entries[*at].is_dead()) else { return 0 };
        let span = self.span(at);
        let bytes = span.end - span.start;
        self.entries[at].place |= DEAD;
        self.usage.live -= bytes;
        *self.usage.of(self.entries[at]) += bytes;
        bytes
    }

    pub fn check(&self) -> Result<(), Broken> {
        let ascend =
            self.entries.is_sorted_by(|one, next| one.delta < next.delta && one.offset() < next.offset());
        ensure(ascend, "the rows of a file are in ascending order")?;
        let mut usage = Usage::default();
        for (at, entry) in self.entries.iter().enumerate() {
            let span = self.span(at);
            *usage.of(*entry) += span.end - span.start;
        }
        ensure(usage == self.usage, "the recorded sizes of a file's live and dead rows match its rows")
    }
}
