//! The files of the local history, and the limits on their size and age. Blocks.
//! `docs/internals/formats/local-history.md` has the format.
//!
//! Invariant: a process appends only to a file that it has created. So a partly written frame (block of changes) is always the
//! last one in its file. Nothing is synced: after a power cut, the recorder reads the lost changes from the datastore again.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use prost::Message;

/// The file extension. A later format will get another extension, and this release ignores such files.
const ENDING: &str = "v1";
const KEEP_FOR: Duration = Duration::from_hours(24);
const BYTES_MAX: u64 = 256 << 20;
/// The history expires one file at a time. A new file is started when the current one reaches this age or size.
const SEGMENT_FOR: Duration = Duration::from_mins(30);
const SEGMENT_BYTES: u64 = 4 << 20;
/// The history leaves a twentieth of the disk free for the datastore, within these bounds. The datastore needs 72 MiB to accept
/// writes. The lower bound exceeds that by more than one file of the raft log, so the history is always deleted before the
/// datastore runs out of space.
const RESERVE_BYTES_MIN: u64 = 128 << 20;
const RESERVE_BYTES_MAX: u64 = 2 << 30;
const LEVEL: i32 = 1;

/// All changes after the revision `after`, up to and including the revision `last`.
#[derive(Clone, Message)]
pub struct Frame {
    #[prost(int64, tag = "1")]
    pub after: i64,
    /// The time at which `after` was the newest revision, in milliseconds since 1970.
    #[prost(int64, tag = "2")]
    pub begun: i64,
    #[prost(int64, tag = "3")]
    pub last: i64,
    /// Digest of the revision `last`. After a restart, the recorder continues from `last` only if the datastore's revision `last` has
    /// the same digest.
    #[prost(string, tag = "4")]
    pub tail: String,
    /// True if the recorder could not continue from the previous frame.
    #[prost(bool, tag = "5")]
    pub follows_gap: bool,
    /// [`Entries`], compressed with zstd.
    #[prost(bytes = "bytes", tag = "6")]
    pub content: Bytes,
}

#[derive(Message)]
struct Entries {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
}

/// One change of one key.
#[derive(Clone, Message)]
pub struct Entry {
    /// The time at which this controller saw the change, in milliseconds since 1970.
    #[prost(int64, tag = "1")]
    pub milliseconds: i64,
    #[prost(int64, tag = "2")]
    pub revision: i64,
    #[prost(bytes = "bytes", tag = "3")]
    pub key: Bytes,
    /// The value before the change, as the datastore had it. `None` if the change created the key.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub previous: Option<Bytes>,
    #[prost(bool, tag = "5")]
    pub is_deletion: bool,
    #[prost(string, tag = "6")]
    pub manager: String,
}

impl Frame {
    pub fn with_entries(self, entries: Vec<Entry>) -> io::Result<Frame> {
        if entries.is_empty() {
            return Ok(self);
        }
        let mut compressor = zstd::bulk::Compressor::new(LEVEL)?;
        compressor.include_checksum(true)?;
        Ok(Frame { content: compressor.compress(&Entries { entries }.encode_to_vec())?.into(), ..self })
    }

    pub fn entries(&self) -> io::Result<Vec<Entry>> {
        if self.content.is_empty() {
            return Ok(Vec::new());
        }
        Ok(Entries::decode(Bytes::from(zstd::decode_all(&self.content[..])?))?.entries)
    }
}

/// The files with their numbers, the oldest first.
pub fn list(directory: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut segments = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        if let Some(number) = number.filter(|_| path.extension().is_some_and(|ending| ending == ENDING)) {
            segments.push((number, path));
        }
    }
    segments.sort();
    Ok(segments)
}

/// Returns the frames of a file, up to the first damaged frame. A file that has just been deleted has no frames.
pub fn frames(segment: &Path) -> io::Result<Vec<Frame>> {
    let mut bytes = match fs::read(segment) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Bytes::new(),
        read => read?.into(),
    };
    // After a power cut, a file may end in zeros, which decode as empty frames.
    let next = || Frame::decode_length_delimited(&mut bytes).ok().filter(|frame| frame.last > 0);
    Ok(std::iter::from_fn(next).collect())
}

pub fn last_frame(directory: &Path) -> io::Result<Option<Frame>> {
    for (_, segment) in list(directory)?.iter().rev() {
        if let Some(frame) = frames(segment)?.pop() {
            return Ok(Some(frame));
        }
    }
    Ok(None)
}

pub struct Writer {
    pub directory: PathBuf,
    open: Option<Open>,
}

struct Open {
    path: PathBuf,
    file: File,
    bytes: u64,
    since: Instant,
}

impl Writer {
    pub fn new(directory: PathBuf) -> io::Result<Writer> {
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        Ok(Writer { directory, open: None })
    }

    pub fn append(&mut self, frame: &Frame) -> io::Result<()> {
        let has_room = |open: &Open| open.bytes < SEGMENT_BYTES && open.since.elapsed() < SEGMENT_FOR;
        // Take the file out of `self`, so that it is closed and not used again if the write fails.
        let mut open = self.open.take().filter(has_room).map_or_else(|| self.create(), Ok)?;
        let bytes = frame.encode_length_delimited_to_vec();
        open.file.write_all(&bytes)?;
        open.bytes += bytes.len() as u64;
        self.open = Some(open);
        Ok(())
    }

    fn create(&mut self) -> io::Result<Open> {
        self.make_room()?;
        let number = list(&self.directory)?.last().map_or(1, |(last, _)| last + 1);
        let path = self.directory.join(format!("{number:010}.{ENDING}"));
        let file = File::options().append(true).create_new(true).mode(0o600).open(&path)?;
        Ok(Open { path, file, bytes: 0, since: Instant::now() })
    }

    /// Deletes the oldest files while they are too old, exceed the size limit, or take space that is reserved for the datastore.
    /// Fails if the disk has no room for any history.
    pub fn make_room(&mut self) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.directory)?;
        let reserve = (disk.f_blocks * disk.f_frsize / 20).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX);
        self.trim(reserve.saturating_sub(disk.f_bavail * disk.f_frsize), SystemTime::now())
    }

    pub(super) fn trim(&mut self, missing_bytes: u64, now: SystemTime) -> io::Result<()> {
        let mut files = Vec::new();
        for (_, path) in list(&self.directory)? {
            files.push((path.metadata()?, path));
        }
        let total: u64 = files.iter().map(|(found, _)| found.len()).sum();
        let wanted = missing_bytes.max((total + SEGMENT_BYTES).saturating_sub(BYTES_MAX));
        let mut freed = 0;
        for (found, path) in files {
            // A file dated in the future was written with a wrong clock, and must expire too.
            let age = now.duration_since(found.modified()?).unwrap_or_else(|ahead| ahead.duration());
            if freed >= wanted && age < KEEP_FOR {
                break;
            }
            self.open.take_if(|open| open.path == path);
            fs::remove_file(path)?;
            freed += found.len();
        }
        match freed < missing_bytes {
            true => Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the disk is nearly full, so the local history was deleted",
            )),
            false => Ok(()),
        }
    }
}
