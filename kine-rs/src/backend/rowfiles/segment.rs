//! One row file, and the table of its rows in memory.
//!
//! Invariants: rows are in the order of their locations. Bytes of a file never change once they were written; only the last file
//! grows. The table keeps dead rows until the file is rewritten, because it says what the disk has.

use crate::backend::format::{self, ALIGNMENT, Commit, HEADER_BYTES, Header, Record, TRAILER_BYTES, Trailer};
use crate::batch::{Location, Record as StoreRecord, RowRef};
use crate::mvcc::image::ImageId;
use crate::rows::ReadError;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, Ordering};

const POISONED: &str = "no holder of a table panics";

/// Bytes of the table per row, on disk.
const ENTRY_BYTES: usize = 8;

pub struct Segment {
    pub header: Header,
    pub path: PathBuf,
    pub file: File,
    pub seed: u32,
    /// The file is complete, and all of it is durable.
    pub is_sealed: AtomicBool,
    table: RwLock<Table>,
}

/// Place of a row: its location, less the first of the file; and its offset in units of `ALIGNMENT`, with two flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub delta: u32,
    place: u32,
}

const DEAD: u32 = 1 << 31;
const TOMBSTONE: u32 = 1 << 30;

impl Entry {
    pub fn new(delta: u32, offset: u64, is_tombstone: bool) -> Entry {
        let place = (offset / ALIGNMENT) as u32;
        assert!(place < TOMBSTONE, "a file is shorter than 8 GiB");
        Entry { delta, place: place | if is_tombstone { TOMBSTONE } else { 0 } }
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

#[derive(Default)]
pub struct Table {
    pub entries: Vec<Entry>,
    /// End of the records.
    pub end: u64,
    pub first_revision: i64,
    pub usage: Usage,
}

/// Bytes of rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub live: u64,
    pub dead_values: u64,
    pub dead_tombstones: u64,
}

impl Table {
    pub fn push(&mut self, entry: Entry, bytes: u64) {
        self.entries.push(entry);
        self.usage.live += bytes;
        self.end = entry.offset() + bytes;
    }

    /// Locations are nearly dense, so the place of a row is guessed first.
    fn find(&self, delta: u32) -> Option<usize> {
        let guess = (delta as usize).min(self.entries.len().checked_sub(1)?);
        if self.entries[guess].delta == delta {
            return Some(guess);
        }
        self.entries[..=guess].binary_search_by_key(&delta, |entry| entry.delta).ok()
    }

    /// Bytes of the file in which the row is; other records can follow it there.
    pub fn span(&self, at: usize) -> Range<u64> {
        let end = self.entries.get(at + 1).map_or(self.end, |next| next.offset());
        self.entries[at].offset()..end
    }

    /// Marks a row as dead. Returns its size; 0 if it was dead or is not here.
    pub fn remove(&mut self, delta: u32) -> u64 {
        let Some(at) = self.find(delta).filter(|at| !self.entries[*at].is_dead()) else { return 0 };
        let span = self.span(at);
        let bytes = (span.end - span.start).min(self.usage.live);
        self.entries[at].place |= DEAD;
        self.usage.live -= bytes;
        if self.entries[at].is_tombstone() {
            self.usage.dead_tombstones += bytes;
        } else {
            self.usage.dead_values += bytes;
        }
        bytes
    }
}

impl Segment {
    /// Makes a new file; its name is not durable yet.
    pub fn create(path: PathBuf, header: Header) -> io::Result<Segment> {
        let file =
            File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(&path)?;
        Ok(Segment {
            header,
            path,
            file,
            seed: format::seed(header.id),
            is_sealed: AtomicBool::new(false),
            table: RwLock::new(Table { end: HEADER_BYTES as u64, ..Table::default() }),
        })
    }

    /// Opens a file whose header was read. Its table is empty unless the file is complete.
    pub fn open(path: &Path, file: File, header: Header) -> io::Result<(Segment, Option<Trailer>)> {
        let seed = format::seed(header.id);
        let sealed = read_table(&file, seed)?;
        let (table, trailer) = match sealed {
            Some((table, trailer)) => (table, Some(trailer)),
            None => (Table { end: HEADER_BYTES as u64, ..Table::default() }, None),
        };
        let segment = Segment {
            header,
            path: path.to_owned(),
            file,
            seed,
            is_sealed: AtomicBool::new(trailer.is_some()),
            table: RwLock::new(table),
        };
        Ok((segment, trailer))
    }

    pub fn read<T>(&self, read: impl FnOnce(&Table) -> T) -> T {
        read(&self.table.read().expect(POISONED))
    }

    pub fn write<T>(&self, write: impl FnOnce(&mut Table) -> T) -> T {
        write(&mut self.table.write().expect(POISONED))
    }

    /// Completes the file, whose records are durable, with the table of its rows. It takes the place of all files up to `replaces`.
    pub fn seal(&self, commit: Commit, replaces: u64, fsync: bool) -> io::Result<()> {
        let (bytes, end) = self.read(|table| {
            let mut bytes = Vec::with_capacity(table.entries.len() * ENTRY_BYTES + TRAILER_BYTES);
            for entry in &table.entries {
                bytes.extend_from_slice(&entry.delta.to_le_bytes());
                bytes.extend_from_slice(&(entry.place & !DEAD).to_le_bytes());
            }
            let trailer = Trailer {
                rows: table.entries.len() as u64,
                records_end: table.end,
                commit,
                replaces,
                first_revision: table.first_revision,
            };
            trailer.encode(self.seed, &mut bytes);
            (bytes, table.end)
        });
        self.file.write_all_at(&bytes, end)?;
        if fsync {
            self.file.sync_data().map_err(io::Error::other)?;
        }
        self.is_sealed.store(true, Ordering::Release);
        Ok(())
    }

    /// Places of the rows at `locations`, which ascend, up to the first that is not below `end`.
    pub fn spans(
        &self,
        locations: impl Iterator<Item = Location>,
        end: Location,
    ) -> Result<Vec<Range<u64>>, ReadError> {
        self.read(|table| {
            let here = locations.take_while(|location| *location < end);
            here.map(|location| {
                let delta =
                    location.checked_sub(self.header.first).and_then(|delta| u32::try_from(delta).ok());
                let at = delta.and_then(|delta| table.find(delta)).ok_or(ReadError::Gone(location))?;
                Ok(table.span(at))
            })
            .collect()
        })
    }

    /// Places of up to `rows_max` live rows from a location on; the last of them takes their size above `bytes_max`, if any does.
    pub fn live_from(&self, from: Location, rows_max: usize, bytes_max: u64) -> Vec<Range<u64>> {
        let delta = from.saturating_sub(self.header.first);
        self.read(|table| {
            let first = table.entries.partition_point(|entry| u64::from(entry.delta) < delta);
            let mut bytes = 0;
            let live = (first..table.entries.len()).filter(|at| !table.entries[*at].is_dead());
            live.map(|at| table.span(at))
                .take_while(|span| {
                    let wanted = bytes < bytes_max;
                    bytes += span.end - span.start;
                    wanted
                })
                .take(rows_max)
                .collect()
        })
    }

    /// The part of the file that has the rows from a location on.
    pub fn rows_from(&self, from: Location) -> Option<Range<u64>> {
        let delta = from.saturating_sub(self.header.first);
        self.read(|table| {
            let first = table.entries.partition_point(|entry| u64::from(entry.delta) < delta);
            table.entries.get(first).map(|first| first.offset()..table.end)
        })
    }

    /// Shows the rows at some places, which ascend, each with its number.
    pub fn visit(
        &self,
        spans: &[Range<u64>],
        each: &mut dyn FnMut(usize, RowRef<'_>),
    ) -> Result<(), ReadError> {
        /// Rows with a smaller distance are read together, up to a size.
        const GAP_MAX: u64 = 16 << 10;
        const READ_BYTES_MAX: u64 = 1 << 20;
        let (mut buffer, mut done) = (Vec::new(), 0);
        while done < spans.len() {
            let start = spans[done].start;
            let mut last = done;
            while let Some(next) = spans.get(last + 1)
                && next.start <= spans[last].end + GAP_MAX
                && next.end - start <= READ_BYTES_MAX
            {
                last += 1;
            }
            buffer.resize((spans[last].end - start) as usize, 0);
            let failed = |error: io::Error| ReadError::Io(format!("{}: {error}", self.path.display()));
            self.file.read_exact_at(&mut buffer, start).map_err(failed)?;
            for (number, span) in spans.iter().enumerate().take(last + 1).skip(done) {
                match format::read(self.seed, &buffer[(span.start - start) as usize..]) {
                    Some((Record::Row(row), _)) => each(number, row),
                    _ => return Err(self.damaged(span.start)),
                }
            }
            done = last + 1;
        }
        Ok(())
    }

    fn damaged(&self, offset: u64) -> ReadError {
        ReadError::Damaged(format!(
            "{} is damaged: the row at offset {offset} does not verify",
            self.path.display()
        ))
    }

    /// The first location at or above a revision; `None`: all rows of the file are below it.
    pub fn first_location(&self, revision: i64) -> Result<Option<Location>, ReadError> {
        let (mut low, mut high) = (0, self.read(|table| table.entries.len()));
        let end = high;
        while low < high {
            let middle = low + (high - low) / 2;
            let mut found = 0;
            let span = self.read(|table| table.span(middle));
            self.visit(&[span], &mut |_, row| found = row.version.mod_revision)?;
            if found < revision { low = middle + 1 } else { high = middle }
        }
        let location = |table: &Table| self.header.first + u64::from(table.entries[low].delta);
        Ok((low < end).then(|| self.read(location)))
    }
}

/// The table of a complete file; `None`: the file has none, or it does not verify.
fn read_table(file: &File, seed: u32) -> io::Result<Option<(Table, Trailer)>> {
    let length = file.metadata()?.len();
    let Some(trailer_at) = length.checked_sub(TRAILER_BYTES as u64) else { return Ok(None) };
    let mut bytes = vec![0; TRAILER_BYTES];
    file.read_exact_at(&mut bytes, trailer_at)?;
    let Some(trailer) = Trailer::decode(&bytes) else { return Ok(None) };
    let table_bytes = trailer.rows.checked_mul(ENTRY_BYTES as u64);
    if table_bytes.and_then(|bytes| trailer.records_end.checked_add(bytes)) != Some(trailer_at) {
        return Ok(None);
    }
    let mut bytes = vec![0; (length - trailer.records_end) as usize];
    file.read_exact_at(&mut bytes, trailer.records_end)?;
    if !format::verifies(seed, &bytes) {
        return Ok(None);
    }
    let number = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().expect("four bytes"));
    let entries = bytes[..bytes.len() - TRAILER_BYTES].chunks_exact(ENTRY_BYTES);
    let entries =
        entries.map(|entry| Entry { delta: number(&entry[..4]), place: number(&entry[4..]) }).collect();
    let mut table = Table {
        entries,
        end: trailer.records_end,
        first_revision: trailer.first_revision,
        usage: Usage::default(),
    };
    table.usage.live = table.entries.first().map_or(0, |first| table.end - first.offset());
    Ok(Some((table, trailer)))
}

/// Makes a file that begins with all records of a store. Returns it with the end of these.
pub fn begin(
    dir: &Path,
    header: Header,
    records: &[StoreRecord],
    image: Option<ImageId>,
    commit: Commit,
) -> io::Result<(Segment, u64)> {
    let segment = Segment::create(dir.join(name(header.sequence)), header)?;
    let mut bytes = Vec::with_capacity(HEADER_BYTES);
    header.encode(&mut bytes);
    records.iter().for_each(|record| format::put_stored(&mut bytes, segment.seed, &record.to_stored()));
    if let Some(image) = image {
        format::put_image(&mut bytes, segment.seed, image);
    }
    format::put_commit(&mut bytes, segment.seed, commit);
    segment.file.write_all_at(&bytes, 0)?;
    let end = bytes.len() as u64;
    segment.write(|table| table.end = end);
    Ok((segment, end))
}

/// Name of the file with a sequence number.
pub fn name(sequence: u64) -> String {
    format!("{sequence:016x}.rows")
}
