//! The *image* is a copy of the index in a file beside the database. This module has that file, and the checks that it matches
//! the database's rows.
//!
//! Invariant: an image is used only if a record in the database names it by its random id. That record is committed after the
//! image is durable, so a database with the record has every row that the image knows, except the rows that compaction has
//! dropped. The record is removed when another program changes any row (`GUARDS`), and by any start that does not use the
//! image. So no older or newer copy of the image or of the database can be mistaken for the right one.
//!
//! An unusable image is not an error: all rows are read instead.
//!
//! # Why an image never makes an answer wrong
//!
//! - *The image comes from this database's past.* The id is random, and is part of the header and of every block's checksum.
//!   The id was committed after all rows that the image knows, so a database with the id has had all of those rows.
//!   If a copy of `state.db` lacks the image file, or has an older or newer image file, then it has another id or no id. The
//!   same holds for a restored or taken-over database.
//! - *No row was changed or added without the image's knowledge.* When another program (including an older release of ours)
//!   inserts, updates or deletes rows, the triggers remove the record in the same transaction. A start that did not use the
//!   image removes the record before it appends a row. `VACUUM` and `Defragment` leave locations as they are.
//! - *Rows that compaction has dropped since then are not needed.* Let the image end before location L, and let R be the
//!   compact revision in the records.
//!   1. Tombstones at or above L are not deleted before the record names a later image. If the record names no image yet, the
//!      same holds for the tombstones after the image that is being written.
//!   2. Rows after the image are applied again in their order. The last row of a key is its live version or a tombstone, so
//!      that row still exists, and the key is live or deleted as it should be.
//!   3. A row that is missing between two rows of a key was a put whose successor is at or below R. The version before the
//!      missing row gets the wrong end revision, but both the wrong and the right end are at or below R. No read at or above R
//!      can see that version, and compaction removes it again.
//!   4. Deleting a row that is gone is no error.
//! - *A mistake in this reasoning would be detected.* 32 live keys are compared with their rows before the first answer, and
//!   all rows are compared with the index in the background. A difference removes the image and stops the process, and the
//!   next start reads all rows.

use super::chunks;
use super::file::OpenError;
use super::records::{compact_revision, meta};
use crate::backend::files::image_files::ImageFiles;
use crate::backend::files::paths::beside;
use crate::backend::files::replay::Gap;
use crate::batch::{Bucket, StoredRecord};
use crate::mvcc::image::{ImageError, ImageId};
use crate::mvcc::{Known, Location, State, Version};
use crate::threshold::Threshold;
use rusqlite::Connection;
use std::path::Path;

/// Triggers that invalidate the saved index (the image) when rows are changed by a program that does not know about it, such as
/// an older release. Our own connections run no triggers.
pub(super) const GUARDS: &str = "
CREATE TRIGGER IF NOT EXISTS index_void_by_insert AFTER INSERT ON rows
BEGIN DELETE FROM records WHERE bucket = 0 AND key = CAST('index' AS BLOB); END;
CREATE TRIGGER IF NOT EXISTS index_void_by_update AFTER UPDATE ON rows
BEGIN DELETE FROM records WHERE bucket = 0 AND key = CAST('index' AS BLOB); END;
CREATE TRIGGER IF NOT EXISTS index_void_by_delete AFTER DELETE ON rows
BEGIN DELETE FROM records WHERE bucket = 0 AND key = CAST('index' AS BLOB); END";

/// Name of the record that holds the id of the current index image (the saved copy of the key index).
const IMAGE: &[u8] = b"index";

pub(super) fn image_record(image: Option<ImageId>) -> StoredRecord {
    StoredRecord { bucket: Bucket::Meta as i64, key: IMAGE.to_vec(), value: image.map(|id| id.0.to_vec()) }
}

/// Number of live keys that are compared with their rows before anything is served.
const SAMPLES: u64 = 32;
/// Rows that `compare` reads at a time.
const COMPARED_ROWS_MAX: Threshold = Threshold::new(4096, 16);

#[derive(Debug, thiserror::Error)]
pub(super) enum Unusable {
    #[error("it is missing")]
    NoFile,
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error("the saved key index does not agree with row {0}")]
    Row(Location),
    #[error(transparent)]
    Gap(#[from] Gap),
    #[error("the rows of {0} key versions are missing from the database")]
    Rows(u64),
    #[error("the saved key index is compacted to a later revision than the database")]
    Compaction,
    #[error(transparent)]
    Tail(#[from] OpenError),
    #[error("reading the database: {0}")]
    Sqlite(#[from] rusqlite::Error),
}

pub(super) fn files(database: &Path, fsync: bool) -> ImageFiles {
    ImageFiles::new(beside(database, ".index"), beside(database, ".index.new"), fsync)
}

/// Reads the state from the saved index (the image) whose id is recorded in the database. Returns `None` if no id is recorded.
pub(super) fn load(files: &ImageFiles, connection: &Connection) -> Result<Option<State>, Unusable> {
    let Some(id) = meta(connection, IMAGE)? else { return Ok(None) };
    let state = files.read(ImageId(id))?.ok_or(Unusable::NoFile)?;
    if state.compact_revision > compact_revision(connection)? {
        return Err(Unusable::Compaction);
    }
    Ok(Some(state))
}

/// Compares some live keys with their rows.
pub(super) fn sample(connection: &Connection, state: &State) -> Result<(), Unusable> {
    let samples = state.keys().min(SAMPLES);
    for sample in 0..samples {
        let (key, version) = state.nth(sample * state.keys() / samples).expect("there are so many keys");
        let row = chunks::heads(connection, version.location, 1)?.pop();
        if !row.is_some_and(|row| row.key == key && row.version == version) {
            return Err(Unusable::Row(version.location));
        }
    }
    Ok(())
}

/// Compares every row with the index as it was at the start. The store keeps running, so rows that compaction drops during the
/// comparison do not count as missing.
pub(super) fn compare(connection: &Connection, state: &State) -> Result<(), Unusable> {
    let (mut live, mut past, mut from) = (0, 0, 0);
    loop {
        let mut rows = chunks::heads(connection, from, COMPARED_ROWS_MAX.get())?;
        COMPARED_ROWS_MAX.note(rows.len());
        rows.retain(|row| row.version.location < state.next_location);
        let Some(last) = rows.last() else { break };
        from = last.version.location + 1;
        for row in rows {
            match state.known(&row.key, row.version.location) {
                Some(Known::Live(version)) if version == row.version => live += 1,
                Some(Known::Past(known)) if is_same(&known.version, &row.version) => {
                    past += u64::from(known.end > state.compact_revision);
                }
                _ => return Err(Unusable::Row(row.version.location)),
            }
        }
    }
    let missing = state.kept_rows() - live - past;
    let compacted = compact_revision(connection)? > state.compact_revision;
    if missing == 0 || compacted { Ok(()) } else { Err(Unusable::Rows(missing)) }
}

/// Compares two versions. The create revision of a tombstone is ignored, because it has no meaning in the row.
fn is_same(known: &Version, row: &Version) -> bool {
    let create_revision = if known.is_tombstone() { row.create_revision } else { known.create_revision };
    Version { create_revision, ..*known } == *row
}
