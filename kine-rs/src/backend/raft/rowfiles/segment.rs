//! One row file.
//!
//! Invariants: rows are in the order of their locations. Bytes of a file never change once they were written; only the last file
//! grows.

use super::disk::{File, disk};
use super::table::{ENTRY_BYTES, Entry, Table};
use crate::backend::files::row_format::{self, Commit, HEADER_BYTES, Header, Record, TRAILER_BYTES, Trailer};
use crate::backend::interface::ReadError;
use crate::batch::{Location, Record as StoreRecord, RowRef};
use crate::invariant::enforce_in_tests;
use crate::mvcc::image::ImageId;
use crate::threshold::Threshold;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, Ordering};

const POISONED: &str = "no thread panics while it holds the lock on a row file's table";

/// Rows that are at most this many bytes apart are fetched with one read, of up to `READ_BYTES_MAX`.
const GAP_MAX: Threshold = Threshold::new(16 << 10, 256);
const READ_BYTES_MAX: Threshold = Threshold::new(1 << 20, 2 << 10);

pub struct Segment {
    pub header: Header,
    pub path: PathBuf,
    pub file: File,
    pub seed: u32,
    /// The file is complete, and all of it is durable.
    pub is_sealed: AtomicBool,
    table: RwLock<Table>,
}

impl Segment {
    /// Creates a file. Its directory entry is not synced yet.
    pub fn create(path: PathBuf, header: Header) -> io::Result<Segment> {
        let file = disk().create(&path)?;
        Ok(Segment {
            header,
            path,
            file,
            seed: row_format::seed(header.id),
            is_sealed: AtomicBool::new(false),
            table: RwLock::default(),
        })
    }

    /// Opens a file whose header was read. Its table is empty unless the file is complete.
    pub fn open(path: &Path, file: File, header: Header) -> io::Result<(Segment, Option<Trailer>)> {
        let seed = row_format::seed(header.id);
        let sealed = read_table(&file, seed)?;
        let (table, trailer) = match sealed {
            Some((table, trailer)) => (table, Some(trailer)),
            None => (Table::default(), None),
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
        let mut table = self.table.write().expect(POISONED);
        let result = write(&mut table);
        enforce_in_tests(|| table.check());
        result
    }

    /// Completes the file by appending the table of its rows. Its records must already be durable. The file replaces other row
    /// files, up to the one with the sequence number `replaces`.
    pub fn seal(&self, commit: Commit, replaces: u64, fsync: bool) -> io::Result<()> {
        let (bytes, end) = self.read(|table| {
            let mut bytes = Vec::with_capacity(table.entries.len() * ENTRY_BYTES + TRAILER_BYTES);
            table.entries.iter().for_each(|entry| entry.encode(&mut bytes));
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
            self.file.sync().map_err(io::Error::other)?;
        }
        self.is_sealed.store(true, Ordering::Release);
        Ok(())
    }

    /// Byte ranges of the rows at `locations`, which must ascend. Stops at the first location at or above `end`.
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

    /// Returns the byte ranges of live rows, starting at location `from`. Stops after `rows_max` rows, or as soon as their total size
    /// reaches `bytes_max`.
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

    /// The byte range of the file that holds the rows at or above location `from`.
    pub fn rows_from(&self, from: Location) -> Option<Range<u64>> {
        let delta = from.saturating_sub(self.header.first);
        self.read(|table| {
            let first = table.entries.partition_point(|entry| u64::from(entry.delta) < delta);
            table.entries.get(first).map(|first| first.offset()..table.end)
        })
    }

    /// Reads the rows in `spans`, which must ascend, and calls `each` with every row and its index in `spans`.
    pub fn visit(
        &self,
        spans: &[Range<u64>],
        each: &mut dyn FnMut(usize, RowRef<'_>),
    ) -> Result<(), ReadError> {
        let (mut buffer, mut done) = (Vec::new(), 0);
        while done < spans.len() {
            let start = spans[done].start;
            let mut last = done;
            while let Some(next) = spans.get(last + 1)
                && !GAP_MAX.is_exceeded(next.start.saturating_sub(spans[last].end))
                && !READ_BYTES_MAX.is_exceeded(next.end - start)
            {
                last += 1;
            }
            buffer.resize((spans[last].end - start) as usize, 0);
            let failed = |error: io::Error| ReadError::Io(format!("{}: {error}", self.path.display()));
            self.file.read_exact_at(&mut buffer, start).map_err(failed)?;
            for (number, span) in spans.iter().enumerate().take(last + 1).skip(done) {
                match row_format::read(self.seed, &buffer[(span.start - start) as usize..]) {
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
            "{} is damaged: the row at offset {offset} fails its integrity check",
            self.path.display()
        ))
    }

    /// Location of the first row whose revision is at least `revision`, or `None` if all rows of the file are older.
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

/// Reads the table of a complete file. Returns `None` if the file has no table, or the table is damaged.
fn read_table(file: &File, seed: u32) -> io::Result<Option<(Table, Trailer)>> {
    let length = file.length()?;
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
    if !row_format::verifies(seed, &bytes) {
        return Ok(None);
    }
    let entries = bytes[..bytes.len() - TRAILER_BYTES].chunks_exact(ENTRY_BYTES).map(Entry::decode);
    let table = Table::sealed(entries.collect(), &trailer);
    Ok(Some((table, trailer)))
}

/// Creates a file that begins with all records of the store. Returns the file and the offset after those records.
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
    records.iter().for_each(|record| row_format::put_stored(&mut bytes, segment.seed, &record.to_stored()));
    if let Some(image) = image {
        row_format::put_image(&mut bytes, segment.seed, image);
    }
    row_format::put_commit(&mut bytes, segment.seed, commit);
    segment.file.write_all_at(&bytes, 0)?;
    let end = bytes.len() as u64;
    segment.write(|table| table.extend_to(end));
    Ok((segment, end))
}

/// Name of the file with a sequence number.
pub fn name(sequence: u64) -> String {
    format!("{sequence:016x}.rows")
}
