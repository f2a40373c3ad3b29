//! The image of the index beside the database: which file, and whether it goes with these rows.
//!
//! Invariant: an image is used only if the database names it by its random id. The name is committed after the image is
//! durable, so a database that has it has every row that the image knows, but for those that compaction dropped; and it
//! goes away with any row that another program changes (`GUARDS`) and with any start that does not use it. So no copy or
//! backup of either file, older or newer than the other, can be taken for the right one.
//!
//! An image that can't be used is no error: all rows are read then.
//!
//! # Why an image never makes an answer wrong
//!
//! - *It is of this database's past.* The id is random, in the header and in every block's checksum. The database got it in a commit after
//!   all rows that the image knows, so a database that has the id has had all of them. A copy of `state.db` without the file, with an older
//!   or a newer file, or a restored or taken over database, has another id or none.
//! - *No row was changed or added behind it.* Rows that another program inserts, updates or deletes (an older release of ours too) remove
//!   the record, by the triggers, in the same transaction. A start that did not use the image removes the record before it appends a row.
//!   `VACUUM` and `Defragment` leave locations as they are.
//! - *What compaction dropped since is not missed.* Let the image end before location L, and R be the compact revision in the records.
//!   1. Tombstones at or above L are not deleted before a later image is named. If none is named yet, the same holds for those after the
//!      image being written.
//!   2. Rows after the image are applied again in their order. The last row of a key is its live version or a tombstone, so it exists, and
//!      the key is live or deleted as it should be.
//!   3. A row that is missing between two rows of a key was a put whose successor is at or below R. The version before it gets the wrong
//!      end, but an end at or below R in both cases. No read at or above R can see it, and compaction takes it again.
//!   4. Deleting a row that is gone is no error.
//! - *Mistakes in all this would be found.* 32 live keys are compared with their rows before the first answer, and all rows with the index
//!   beside the first requests; a difference removes the image and stops the process, and the next start reads all rows.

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

/// A program that changes rows without knowing of the index (all but this release and later ones) voids it. Our own
/// connections run no triggers.
pub(super) const GUARDS: &str = "
CREATE TRIGGER IF NOT EXISTS index_void_by_insert AFTER INSERT ON rows
BEGIN DELETE FROM records WHERE bucket = 0 AND key = CAST('index' AS BLOB); END;
CREATE TRIGGER IF NOT EXISTS index_void_by_update AFTER UPDATE ON rows
BEGIN DELETE FROM records WHERE bucket = 0 AND key = CAST('index' AS BLOB); END;
CREATE TRIGGER IF NOT EXISTS index_void_by_delete AFTER DELETE ON rows
BEGIN DELETE FROM records WHERE bucket = 0 AND key = CAST('index' AS BLOB); END";

/// Name of the record that refers to the image which goes with the rows.
const IMAGE: &[u8] = b"index";

pub(super) fn image_record(image: Option<ImageId>) -> StoredRecord {
    StoredRecord { bucket: Bucket::Meta as i64, key: IMAGE.to_vec(), value: image.map(|id| id.0.to_vec()) }
}

/// Live keys compared with their rows before anything is served.
const SAMPLES: u64 = 32;
/// Rows compared at a time afterwards.
const COMPARED_ROWS_MAX: Threshold = Threshold::new(4096, 16);

#[derive(Debug, thiserror::Error)]
pub(super) enum Unusable {
    #[error("it is missing")]
    NoFile,
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error("it does not agree with row {0}")]
    Row(Location),
    #[error(transparent)]
    Gap(#[from] Gap),
    #[error("rows of {0} versions are missing")]
    Rows(u64),
    #[error("it is ahead of the database's compaction")]
    Compaction,
    #[error(transparent)]
    Tail(#[from] OpenError),
    #[error("reading the database: {0}")]
    Sqlite(#[from] rusqlite::Error),
}

pub(super) fn files(database: &Path, fsync: bool) -> ImageFiles {
    ImageFiles::new(beside(database, ".index"), beside(database, ".index.new"), fsync)
}

/// The index as the image has it, if the database names one that fits.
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

/// Compares every row with the index that was read with them, while the store goes on: rows that compaction drops
/// meanwhile are not missed.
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

/// The create revision of a tombstone's row means nothing.
fn is_same(known: &Version, row: &Version) -> bool {
    let create_revision = if known.is_tombstone() { row.create_revision } else { known.create_revision };
    Version { create_revision, ..*known } == *row
}
