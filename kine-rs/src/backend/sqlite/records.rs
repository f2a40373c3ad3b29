//! The table `records`. It holds the store's state other than rows, and the backend's own records, such as its ids.

use super::file::{OpenError, from_sqlite};
use crate::batch::{Bucket, Record, StoredRecord};
use rusqlite::{Connection, OptionalExtension};
use std::path::Path;

/// Writes or removes a record, in the caller's transaction.
pub(super) fn store(connection: &Connection, record: &StoredRecord) -> rusqlite::Result<()> {
    let StoredRecord { bucket, key, value } = record;
    match value {
        Some(value) => connection
            .prepare_cached("INSERT OR REPLACE INTO records (bucket, key, value) VALUES (?1, ?2, ?3)")?
            .execute((bucket, key, value)),
        None => connection
            .prepare_cached("DELETE FROM records WHERE bucket = ?1 AND key = ?2")?
            .execute((bucket, key)),
    }
    .map(drop)
}

/// Reads all records of the state, and skips the backend's own records.
pub(super) fn read(path: &Path, connection: &Connection) -> Result<Vec<Record>, OpenError> {
    let failed = |error| from_sqlite(path, error);
    let mut statement = connection.prepare("SELECT bucket, key, value FROM records").map_err(failed)?;
    let stored = statement
        .query_map([], |row| {
            Ok(StoredRecord { bucket: row.get(0)?, key: row.get(1)?, value: Some(row.get(2)?) })
        })
        .map_err(failed)?;
    let mut records = Vec::new();
    for stored in stored {
        let record = Record::from_stored(&stored.map_err(failed)?);
        let corrupt = |error: &dyn std::fmt::Display| OpenError::Corrupt {
            path: path.into(),
            detail: error.to_string(),
        };
        records.extend(record.map_err(|error| corrupt(&error))?);
    }
    Ok(records)
}

/// The content of a record in `Bucket::Meta`. A record whose length is not `N` bytes counts as absent.
pub(super) fn meta<const N: usize>(connection: &Connection, key: &[u8]) -> rusqlite::Result<Option<[u8; N]>> {
    let select = "SELECT value FROM records WHERE bucket = ?1 AND key = ?2";
    let value: Option<Vec<u8>> =
        connection.query_row(select, (Bucket::Meta as i64, key), |row| row.get(0)).optional()?;
    Ok(value.and_then(|value| value.try_into().ok()))
}

/// The compact revision that is stored now; -1 before the first compaction.
pub(super) fn compact_revision(connection: &Connection) -> rusqlite::Result<i64> {
    let key = Record::CompactRevision(0).to_stored().key;
    Ok(meta(connection, &key)?.map_or(-1, i64::from_be_bytes))
}
