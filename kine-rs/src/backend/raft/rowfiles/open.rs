//! Opening a directory of row files: lock, recovery, and building the state from rows and records.

use super::Options;
use super::disk::disk;
use super::error::OpenError;
use super::files::RowFiles;
use super::receive;
use super::recover::{Recovered, Scanner, recover};
use super::segment::{self, Segment};
use super::writer::{RowWriter, Tail};
use crate::backend::Images;
use crate::backend::files::image_files::ImageFiles;
use crate::backend::files::lock::LockFile;
use crate::backend::files::replay::{Gap, Replay};
use crate::backend::files::row_format::{Header, Record as Stored};
use crate::backend::gaps::compact_past_gaps;
use crate::backend::interface::{ReadError, RowReader, ScanFrom};
use crate::backend::sqlite::{self, stub};
use crate::batch::{Link, Location, Record, RowRef};
use crate::mvcc::image::{ImageError, ImageId};
use crate::mvcc::{Rebuild, State};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// Before a saved copy of the key index is used, this many of its live keys are compared with their rows.
const SAMPLES: u64 = 32;

pub struct Opened {
    pub writer: RowWriter,
    pub state: State,
    /// The revision, next location and checksum at the end of the history so far. The next batch must continue from here.
    pub link: Link,
    pub images: Images,
}

/// Takes the lock that keeps other processes from using the rows.
pub fn lock(dir: &Path) -> Result<LockFile, OpenError> {
    sqlite::create_directory(dir)?;
    Ok(LockFile::acquire(dir)?)
}

/// Opens the rows and makes them readable through `files`. The raft log has purged its entries up to index `needed`, so it is an
/// error if the rows of those entries are damaged. Writes the placeholder [`stub`] at the path `database`, unless a database is there.
pub fn open(
    options: &Options,
    database: &Path,
    files: Arc<RowFiles>,
    lock: LockFile,
    needed: u64,
) -> Result<Opened, OpenError> {
    let Options { dir, fsync, .. } = options;
    receive::complete(dir).map_err(|error| OpenError::io(dir, error))?;
    let failed = |error| OpenError::io(dir, error);
    if !disk().exists(dir) {
        disk().create_directory(dir).map_err(failed)?;
    }
    let recovered = match recover(dir, needed)? {
        Some(recovered) => recovered,
        None => begin(dir).map_err(failed)?,
    };
    // A failure is only logged, because a member must be able to start on a full disk. The next start tries again.
    if !sqlite::has_data(database)
        && !stub::is_at(database)
        && let Err(error) = stub::write(database)
    {
        tracing::warn!(file = %database.display(), %error, "cannot write the file that keeps older releases from starting on this data directory");
    }
    let Recovered { segments, tail, records, unsealed, checksum } = recovered;
    files.replace(segments);
    let images = ImageFiles::new(dir.join("index"), dir.join("index.next"), *fsync);
    let (mut state, covered) = load(&files, &images, tail.image, &records, tail.commit.next_location)?;
    images.tidy(covered.is_some());
    (state.index, state.term) = (tail.commit.applied.index, tail.commit.applied.term);
    state.next_location = state.next_location.max(tail.commit.next_location);
    if state.index > 0 {
        receive::forget_damaged(dir).map_err(failed)?;
    }
    let link = Link { checksum, ..state.link() };
    let writer = RowWriter::new(options, files, tail, unsealed, state.clone(), lock);
    Ok(Opened { writer, state, link, images: Images { store: Box::new(images), covered } })
}

/// Creates the first file of a new store.
fn begin(dir: &Path) -> io::Result<Recovered> {
    let state = State::default();
    let commit = crate::backend::files::row_format::Commit {
        next_location: state.next_location,
        ..Default::default()
    };
    let header = Header { id: rand::random(), sequence: 1, first: state.next_location };
    let records = state.records();
    let (segment, offset) = segment::begin(dir, header, &records, None, commit)?;
    let current = Arc::new(segment);
    let tail = Tail { current: current.clone(), offset, commit, image: None };
    Ok(Recovered { segments: vec![current], tail, records, unsealed: Vec::new(), checksum: None })
}

/// Builds the state. If a saved copy of the key index was used, also returns the location of the first row that it does not cover.
fn load(
    files: &RowFiles,
    images: &ImageFiles,
    image: Option<ImageId>,
    records: &[Record],
    end: Location,
) -> Result<(State, Option<Location>), OpenError> {
    let loaded = match image {
        Some(image) => from_image(files, images, image, records, end),
        None => Ok(None),
    };
    match loaded {
        Ok(Some((state, covered))) => return Ok((state, Some(covered))),
        Ok(None) => {}
        Err(Unusable::Rows(error)) => return Err(error),
        Err(why) => {
            let file = images.path().display();
            tracing::warn!(%file, %why, "the saved copy of the key index cannot be used; all rows are read instead");
        }
    }
    Ok((from_rows(files, records)?, None))
}

#[derive(Debug, thiserror::Error)]
enum Unusable {
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error("the saved key index does not agree with row {0}")]
    Row(Location),
    #[error(transparent)]
    Gap(#[from] Gap),
    #[error("the saved key index refers to rows that are not stored")]
    Ahead,
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Rows(#[from] OpenError),
}

fn from_image(
    files: &RowFiles,
    images: &ImageFiles,
    image: ImageId,
    records: &[Record],
    end: Location,
) -> Result<Option<(State, Location)>, Unusable> {
    let Some(state) = images.read(image)? else { return Ok(None) };
    let covered = state.next_location;
    if covered > end {
        return Err(Unusable::Ahead);
    }
    let mut replay = Replay::new(state, records);
    for segment in files.read().clone() {
        read_rows(&segment, covered, &mut |row| replay.row(row.key, row.version))?;
    }
    let state = replay.finish()?;
    for sample in 0..state.keys().min(SAMPLES) {
        let (key, version) =
            state.nth(sample * state.keys() / SAMPLES.min(state.keys())).expect("there are so many keys");
        let row = files.scan_heads(ScanFrom::Location(version.location), 1)?.pop();
        if !row.is_some_and(|row| row.key == key && row.version == version) {
            return Err(Unusable::Row(version.location));
        }
    }
    tracing::info!(
        keys = state.keys(),
        rows = state.next_location - covered,
        "the datastore has read the saved copy of the key index, and the rows that were written later"
    );
    Ok(Some((state, covered)))
}

/// Builds the state from all rows. The files are divided among one thread per core.
fn from_rows(files: &RowFiles, records: &[Record]) -> Result<State, OpenError> {
    let segments = files.read().clone();
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    let parts = segments.chunks(segments.len().div_ceil(cores).max(1));
    let parts: Vec<_> = std::thread::scope(|scope| {
        let readers: Vec<_> = parts.map(|part| scope.spawn(move || read_part(part))).collect();
        readers.into_iter().map(|reader| reader.join().expect("a reader of rows does not panic")).collect()
    });
    let mut rebuild = Rebuild::new(records);
    for part in parts {
        rebuild.append(part?);
    }
    Ok(compact_past_gaps(rebuild.finish()))
}

fn read_part(segments: &[Arc<Segment>]) -> Result<Rebuild, OpenError> {
    let mut part = Rebuild::new(&[]);
    for segment in segments {
        read_rows(segment, 0, &mut |row| part.row(row.key, row.version))?;
    }
    Ok(part)
}

/// Calls `each` for the rows of a file, starting at location `from`.
fn read_rows(segment: &Segment, from: Location, each: &mut dyn FnMut(RowRef<'_>)) -> Result<(), OpenError> {
    let Some(Range { start, end }) = segment.rows_from(from) else { return Ok(()) };
    let mut scanner = Scanner::new(segment, start, end);
    while let Some((record, _)) = scanner.next().map_err(|error| OpenError::io(&segment.path, error))? {
        if let Stored::Row(row) = record {
            each(row);
        }
    }
    if scanner.offset < end { Err(OpenError::Damaged { path: segment.path.clone() }) } else { Ok(()) }
}
