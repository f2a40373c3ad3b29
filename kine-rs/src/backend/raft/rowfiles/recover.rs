//! Reads a directory of row files at start: which files belong to the store, where its end is, and which records it has.
//!
//! Files with a table are complete and durable. Later files may be partly lost after a power cut. They are truncated at the
//! first record with a wrong checksum, and the log delivers the lost batches again. Damage before a complete file, or in rows
//! whose entries the log has purged, is never truncated: the start is refused, and the files stay as they are.

use super::disk::disk;
use super::error::OpenError;
use super::segment::{self, Segment};
use super::writer::{CHECKSUM, Tail};
use crate::backend::files::row_format::{self, Commit, HEADER_BYTES, Header, Record as Stored, Trailer};
use crate::batch::{Bucket, Record, StoredRecord};
use crate::mvcc::image::ImageId;
use crate::threshold::Threshold;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Bytes read at a time.
const READ_BYTES: Threshold = Threshold::new(4 << 20, 1 << 10);

pub struct Recovered {
    pub segments: Vec<Arc<Segment>>,
    pub tail: Tail,
    pub records: Vec<Record>,
    /// Files that have all their rows, but still lack the table of rows at their end.
    pub unsealed: Vec<(Arc<Segment>, Commit)>,
    /// The checksum of the history up to the last batch, if the checksum was stored.
    pub checksum: Option<u32>,
}

/// Reads the records of a file one after the other.
pub struct Scanner<'s> {
    segment: &'s Segment,
    buffer: Vec<u8>,
    /// Offset of the next record in the buffer. `offset` is its offset in the file.
    at: usize,
    pub offset: u64,
    end: u64,
}

impl<'s> Scanner<'s> {
    pub fn new(segment: &'s Segment, from: u64, end: u64) -> Scanner<'s> {
        Scanner { segment, buffer: Vec::new(), at: 0, offset: from, end }
    }

    /// Returns the next record and its size. Returns `None` at the end of the file or at a damaged record.
    pub fn next(&mut self) -> io::Result<Option<(Stored<'_>, usize)>> {
        loop {
            // The padding after the last record may be missing.
            self.at = self.at.min(self.buffer.len());
            if self.buffer.len() - self.at >= row_format::record_bytes(&self.buffer[self.at..]) {
                break;
            }
            if !self.fill()? {
                return Ok(None);
            }
        }
        let Some((record, size)) = row_format::read(self.segment.seed, &self.buffer[self.at..]) else {
            return Ok(None);
        };
        self.at += size;
        self.offset += size as u64;
        Ok(Some((record, size)))
    }

    /// Reads more of the file into the buffer. Returns false at the end of the file.
    fn fill(&mut self) -> io::Result<bool> {
        let left = self.buffer.len() - self.at;
        let wanted = row_format::record_bytes(&self.buffer[self.at..]).max(READ_BYTES.get()) as u64;
        let size = wanted.min(self.end.saturating_sub(self.offset)) as usize;
        if size <= left {
            return Ok(false);
        }
        READ_BYTES.note(size);
        self.buffer.drain(..self.at);
        self.at = 0;
        self.buffer.resize(size, 0);
        self.segment.file.read_exact_at(&mut self.buffer[left..], self.offset + left as u64)?;
        Ok(true)
    }
}

/// Contents of a file from its first record to its last commit.
struct Scan {
    records: BTreeMap<(i64, Vec<u8>), Vec<u8>>,
    image: Option<ImageId>,
    /// The file's first commit, which follows the copy of the store's records at the start of the file.
    first: Commit,
    last: Commit,
    end: u64,
}

/// Reads a file, and builds its table in memory if none is stored. Returns `None` if the file has no intact commit.
fn scan(segment: &Segment) -> io::Result<Option<Scan>> {
    let length = segment.file.length()?;
    let has_table = segment.is_sealed.load(Ordering::Acquire);
    let end = if has_table { segment.read(|table| table.end) } else { length };
    let mut scanner = Scanner::new(segment, HEADER_BYTES as u64, end);
    let (mut records, mut image, mut first) = (BTreeMap::new(), None, None);
    let (mut last, mut committed) = (Commit::default(), 0);
    let (mut rows, mut stored) = (Vec::new(), Vec::new());
    let spans = |location: u64| {
        location.checked_sub(segment.header.first).is_some_and(|delta| delta <= u32::MAX.into())
    };
    loop {
        let offset = scanner.offset;
        match scanner.next()? {
            // A row whose location is outside this file's range counts as damage, too.
            Some((Stored::Row(row), _)) if !spans(row.version.location) => break,
            Some((Stored::Row(row), _)) => rows.push((row.version, offset)),
            Some((Stored::Stored(record), _)) => stored.push(Ok(record)),
            Some((Stored::Image(id), _)) => stored.push(Err(id)),
            Some((Stored::Commit(commit), _)) => {
                for record in stored.drain(..) {
                    match record {
                        Ok(StoredRecord { bucket, key, value: Some(value) }) => {
                            drop(records.insert((bucket, key), value))
                        }
                        Ok(StoredRecord { bucket, key, value: None }) => drop(records.remove(&(bucket, key))),
                        Err(id) => image = Some(id),
                    }
                }
                if !has_table {
                    segment.write(|table| {
                        rows.iter().for_each(|(version, at)| table.push(segment.header.first, version, *at));
                    });
                }
                rows.clear();
                (last, committed) = (commit, scanner.offset);
                first.get_or_insert(commit);
            }
            None => break,
        }
    }
    let Some(first) = first else { return Ok(None) };
    if !has_table {
        segment.write(|table| table.extend_to(committed));
    }
    Ok(Some(Scan { records, image, first, last, end: committed }))
}

/// A row file in the directory. `file` is `None` if it has no header, as when it was only just created.
struct Listed {
    path: PathBuf,
    file: Option<(Segment, Option<Trailer>)>,
}

/// Recovers the directory, which must contain everything up to log index `needed`. Returns `None` if it has no usable row
/// file.
pub fn recover(dir: &Path, needed: u64) -> Result<Option<Recovered>, OpenError> {
    let mut files = list(dir)?;
    let is_complete = |listed: &Listed| matches!(&listed.file, Some((_, Some(_))));
    let rest = files.split_off(files.iter().rposition(is_complete).map_or(0, |last| last + 1));
    let mut segments = Vec::new();
    for Listed { path, file } in files {
        match file {
            Some((segment, Some(_))) => segments.push(Arc::new(segment)),
            _ => return Err(OpenError::Damaged { path }),
        }
    }
    let Followed { mut unsealed, last: tail, torn, superfluous } = follow(rest)?;
    segments.extend(unsealed.iter().map(|(segment, _)| segment.clone()));
    let (last, scan) = match tail {
        Some((last, scan)) => {
            segments.push(last.clone());
            (last, scan)
        }
        None => {
            let Some(last) = segments.last().cloned() else {
                return match torn {
                    Some(path) if needed > 0 => Err(OpenError::Damaged { path }),
                    _ => remove(&superfluous).map(|()| None),
                };
            };
            let scan = scan(&last).map_err(|error| OpenError::io(&last.path, error))?;
            let scan = scan.ok_or_else(|| OpenError::Damaged { path: last.path.clone() })?;
            (last, scan)
        }
    };
    if let Some(path) = torn {
        if scan.last.applied.index < needed {
            return Err(OpenError::Damaged { path });
        }
        tracing::warn!(file = %path.display(), "the last rows are incomplete; they are restored from the raft log");
    }
    remove(&superfluous)?;
    for (segment, _) in &unsealed {
        cut(segment)?;
    }
    if !last.is_sealed.load(Ordering::Acquire) {
        cut(&last)?;
    }
    // An older release may have stored more batches since this checksum was written, without updating the checksum.
    let checksum = scan.records.get(&(Bucket::Meta as i64, CHECKSUM.to_vec()));
    let checksum = checksum
        .and_then(|value| value.strip_prefix(&scan.last.applied.index.to_be_bytes())?.try_into().ok());
    let checksum = checksum.map(u32::from_be_bytes);
    let records = scan.records.into_iter().map(|((bucket, key), value)| {
        Record::from_stored(&StoredRecord { bucket, key, value: Some(value) })
            .map_err(|_| OpenError::Damaged { path: last.path.clone() })
    });
    let records: Vec<Record> = records.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect();
    let mut tail = Tail { current: last.clone(), offset: scan.end, commit: scan.last, image: scan.image };
    if last.is_sealed.load(Ordering::Acquire) {
        let header =
            Header { sequence: last.header.sequence + 1, first: scan.last.next_location, ..last.header };
        let begun = segment::begin(dir, header, &records, scan.image, scan.last);
        let (segment, offset) = begun.map_err(|error| OpenError::io(dir, error))?;
        (tail.current, tail.offset) = (Arc::new(segment), offset);
        segments.push(tail.current.clone());
    }
    unsealed.retain(|(segment, _)| segment.header.sequence < tail.current.header.sequence);
    Ok(Some(Recovered { segments, tail, records, unsealed, checksum }))
}

/// Returns the last commit and the records of the last file, if that file can be read. Changes nothing on disk.
pub fn end(dir: &Path) -> Option<(Commit, Vec<Record>)> {
    let paths = std::fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
    let (segment, _) = open(&paths.filter(|path| sequence(path).is_some()).max()?).ok()??;
    let scan = scan(&segment).ok()??;
    let record =
        |((bucket, key), value)| Record::from_stored(&StoredRecord { bucket, key, value: Some(value) });
    let records: Result<Vec<_>, _> = scan.records.into_iter().map(record).collect();
    Some((scan.last, records.ok()?.into_iter().flatten().collect()))
}

/// True if the directory contains only its first file, and that file is empty. That means that a first start was interrupted.
pub fn is_only_begun(dir: &Path) -> bool {
    let is_first = |entry: io::Result<std::fs::DirEntry>| {
        entry.is_ok_and(|entry| {
            sequence(&entry.path()) == Some(1) && entry.metadata().is_ok_and(|file| file.len() == 0)
        })
    };
    std::fs::read_dir(dir).is_ok_and(|mut entries| entries.all(is_first))
}

/// The result of reading the files after the last complete file.
struct Followed {
    /// All usable files except the last one, each with its last commit.
    unsealed: Vec<(Arc<Segment>, Commit)>,
    last: Option<(Arc<Segment>, Scan)>,
    /// The file that contains the first missing or damaged record.
    torn: Option<PathBuf>,
    /// The files that follow `torn`.
    superfluous: Vec<PathBuf>,
}

/// Reads the files after the last complete one, up to the first record that is missing.
fn follow(files: Vec<Listed>) -> Result<Followed, OpenError> {
    let mut followed = Followed { unsealed: Vec::new(), last: None, torn: None, superfluous: Vec::new() };
    for Listed { path, file } in files {
        let failed = |error| OpenError::io(&path, error);
        let found = match file.filter(|_| followed.torn.is_none()) {
            Some((segment, _)) => scan(&segment).map_err(failed)?.map(|scan| (segment, scan)),
            None => None,
        };
        let goes_on =
            |scan: &Scan| followed.last.as_ref().is_none_or(|(_, before)| before.last == scan.first);
        let Some((segment, scan)) = found.filter(|(_, scan)| goes_on(scan)) else {
            followed.torn.get_or_insert(path.clone());
            followed.superfluous.push(path);
            continue;
        };
        if scan.end < segment.file.length().map_err(failed)? {
            followed.torn = Some(path);
        }
        if let Some((segment, scan)) = followed.last.replace((Arc::new(segment), scan)) {
            followed.unsealed.push((segment, scan.last));
        }
    }
    Ok(followed)
}

fn remove(files: &[PathBuf]) -> Result<(), OpenError> {
    files.iter().try_for_each(|path| disk().remove_file(path).map_err(|error| OpenError::io(path, error)))
}

/// Truncates a file after its last commit. If only the padding after the last record is missing, the file grows instead.
fn cut(segment: &Segment) -> Result<(), OpenError> {
    let end = segment.read(|table| table.end);
    segment.file.set_len(end).map_err(|error| OpenError::io(&segment.path, error))
}

/// Opens the row files in their order, and removes those that an interrupted rewrite has replaced.
fn list(dir: &Path) -> Result<Vec<Listed>, OpenError> {
    let (mut files, mut replaced) = (Vec::new(), 0);
    for path in paths(dir).map_err(|error| OpenError::io(dir, error))? {
        if sequence(&path).is_some_and(|sequence| sequence <= replaced) {
            disk().remove_file(&path).map_err(|error| OpenError::io(&path, error))?;
            continue;
        }
        let file = open(&path)?;
        if let Some((_, Some(trailer))) = &file {
            replaced = trailer.replaces;
        }
        files.push(Listed { path, file });
    }
    Ok(files)
}

fn paths(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for path in disk().list(dir)? {
        if sequence(&path).is_some() {
            paths.push(path);
        } else if path.extension().is_some_and(|extension| extension == "new") {
            disk().remove_file(&path)?;
        }
    }
    paths.sort_unstable();
    Ok(paths)
}

/// Number of the row file with this path.
fn sequence(path: &Path) -> Option<u64> {
    let digits = path.file_name()?.to_str()?.strip_suffix(".rows").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

/// Opens a row file. Returns `None` if it has no valid header.
fn open(path: &Path) -> Result<Option<(Segment, Option<Trailer>)>, OpenError> {
    let failed = |error| OpenError::io(path, error);
    let file = disk().open(path).map_err(failed)?;
    let mut bytes = [0; HEADER_BYTES];
    match file.read_exact_at(&mut bytes, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        result => result.map_err(failed)?,
    }
    match Header::decode(&bytes) {
        Err(found) => Err(OpenError::Format { path: path.to_owned(), found }),
        Ok(None) => Ok(None),
        Ok(Some(header)) => Segment::open(path, file, header).map(Some).map_err(failed),
    }
}
