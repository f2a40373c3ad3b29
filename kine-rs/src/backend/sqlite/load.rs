//! Builds the state from a database's records and rows. If there is an image (a saved copy) of the index, only the rows that
//! are newer than the image are read.

use super::chunks;
use super::file::{OpenError, connect, from_sqlite};
use super::index::{self, Unusable};
use super::records;
use crate::backend::files::image_files::ImageFiles;
use crate::backend::files::replay::Replay;
use crate::backend::gaps::compact_past_gaps;
use crate::batch::{Location, Record, Version};
use crate::mvcc::{REVISION_MAX, Rebuild, State};
use rusqlite::{Connection, OpenFlags};
use std::ops::Range;
use std::path::Path;

pub(super) struct Loaded {
    pub state: State,
    /// The first row location that the saved index does not cover. `None` if the index was built from all rows instead.
    pub covered: Option<Location>,
}

pub(super) fn load(path: &Path, connection: &Connection, files: &ImageFiles) -> Result<Loaded, OpenError> {
    let records = records::read(path, connection)?;
    let loaded = match from_image(path, connection, files, &records) {
        Ok(Some(loaded)) => loaded,
        Ok(None) => from_rows(path, connection, &records)?,
        Err(why) => {
            let file = files.path().display();
            tracing::warn!(%file, %why, "the saved copy of the key index cannot be used; all rows are read instead");
            from_rows(path, connection, &records)?
        }
    };
    if loaded.state.revision > REVISION_MAX {
        let detail = format!("its revision {} is too high", loaded.state.revision);
        return Err(OpenError::Corrupt { path: path.into(), detail });
    }
    Ok(loaded)
}

fn from_image(
    path: &Path,
    connection: &Connection,
    files: &ImageFiles,
    records: &[Record],
) -> Result<Option<Loaded>, Unusable> {
    let Some(state) = index::load(files, connection)? else { return Ok(None) };
    let (covered, revision) = (state.next_location, state.revision + 1);
    let mut replay = Replay::new(state, records);
    let later = covered..i64::MAX as Location;
    read_rows(path, connection, later, revision, &mut |key, version| replay.row(key, version))?;
    let state = replay.finish()?;
    index::sample(connection, &state)?;
    let rows = state.next_location - covered;
    tracing::info!(
        keys = state.keys(),
        rows,
        "the datastore has read the saved copy of the key index, and the rows that were written later"
    );
    Ok(Some(Loaded { state, covered: Some(covered) }))
}

fn from_rows(path: &Path, connection: &Connection, records: &[Record]) -> Result<Loaded, OpenError> {
    let mut rebuild = Rebuild::new(records);
    for part in read_all(path, connection)? {
        rebuild.append(part);
    }
    Ok(Loaded { state: compact_past_gaps(rebuild.finish()), covered: None })
}

/// Reads all rows with one thread per core. Returns the part of the index that each thread has built, ordered by location.
fn read_all(path: &Path, connection: &Connection) -> Result<Vec<Rebuild>, OpenError> {
    let last = chunks::last_location(connection).map_err(|error| from_sqlite(path, error))?;
    let parts = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let bound = |part: u64| (last + 1) * part / parts;
    std::thread::scope(|scope| {
        let readers: Vec<_> = (0..parts)
            .map(|part| scope.spawn(move || read_part(path, bound(part)..bound(part + 1))))
            .collect();
        readers.into_iter().map(|reader| reader.join().expect("a reader of rows does not panic")).collect()
    })
}

fn read_part(path: &Path, locations: Range<Location>) -> Result<Rebuild, OpenError> {
    let connection =
        connect(path, OpenFlags::SQLITE_OPEN_READ_ONLY).map_err(|error| from_sqlite(path, error))?;
    let mut part = Rebuild::new(&[]);
    read_rows(path, &connection, locations, 1, &mut |key, version| part.row(key, version))?;
    Ok(part)
}

/// Reads rows in order, without their values. Every row must have the revision `revision` or a later one.
fn read_rows(
    path: &Path,
    connection: &Connection,
    locations: Range<Location>,
    revision: i64,
    take: &mut dyn FnMut(&[u8], Version),
) -> Result<(), OpenError> {
    let (mut revision_before, mut unsound) = (revision, None);
    chunks::walk(connection, locations.start, &mut |row| {
        let version = row.version;
        if version.location >= locations.end {
            return false;
        }
        if version.mod_revision < revision_before || version.create_revision > version.mod_revision {
            unsound = Some(format!("row {} has revision {}", version.location, version.mod_revision));
            return false;
        }
        revision_before = version.mod_revision;
        take(row.key, version);
        true
    })
    .map_err(|error| from_sqlite(path, error))?;
    unsound.map_or(Ok(()), |detail| Err(OpenError::Corrupt { path: path.into(), detail }))
}
