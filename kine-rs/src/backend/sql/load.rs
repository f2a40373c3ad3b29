//! Builds the state from a consistent read of a database's records and rows.

use super::Place;
use super::connection::{Columns, Connection, Value};
use super::tombstones::{self, Deferred};
use crate::backend::gaps::compact_past_gaps;
use crate::batch::{Record, Row, StoredRecord, Version};
use crate::mvcc::{Rebuild, State};
use bytes::Bytes;
use sqlx::Error;

pub struct Loaded {
    pub state: State,
    pub place: Place,
}

/// Reads the whole store. Before that, stores any deferred tombstones (see `tombstones`) that are missing. The connection must
/// not be in a transaction.
pub async fn load(connection: &mut Connection, term: u64) -> Result<Loaded, Error> {
    let mut completed = None;
    loop {
        let (state, place, deferred) = read(connection).await?;
        let Some(deferred) = deferred else {
            let mut state = compact_past_gaps(state);
            // Take the next location from the last batch. Compaction may have removed the newest rows, but their locations must not be
            // used again.
            state.next_location = place.next_location as u64;
            (state.index, state.term) = (place.seq as u64, term);
            return Ok(Loaded { state, place });
        };
        if completed.replace(deferred.location) == Some(deferred.location) {
            return Err(Error::Protocol("rows of a large deletion are missing from kine_rows".to_owned()));
        }
        deferred.store(connection, &deferred.rows(&state)?).await?;
    }
}

/// Reads the state as of the last batch. If the tombstones of some large deletions are not stored yet (see `tombstones`), reads
/// the state from before the first such deletion instead.
async fn read(connection: &mut Connection) -> Result<(State, Place, Option<Deferred>), Error> {
    let begin = if connection.is_postgres() {
        "START TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY"
    } else {
        "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; START TRANSACTION WITH CONSISTENT SNAPSHOT"
    };
    connection.run(begin.to_owned()).await?;
    let place = newest(connection).await?;
    let (mut records, mut deferred) = (Vec::new(), Vec::new());
    let record = |row: &dyn Columns| {
        if row.number(0)? == tombstones::BUCKET {
            deferred.push(Deferred::from_record(&row.bytes(2)?)?);
            return Ok(());
        }
        let (bucket, key, value) = (row.number(0)?, row.bytes(1)?.to_vec(), Some(row.bytes(2)?.to_vec()));
        let record = Record::from_stored(&StoredRecord { bucket, key, value });
        records.extend(record.map_err(|error| Error::Decode(error.into()))?);
        Ok(())
    };
    // Skip bucket -1: a process that died while probing for free space may have left a record there.
    connection.query("SELECT bucket, name, value FROM kine_records WHERE bucket <> -1", &[], record).await?;
    let deferred = deferred.into_iter().min_by_key(|deferred| deferred.location);
    let mut rebuild = Rebuild::new(&records);
    let row = |row: &dyn Columns| {
        rebuild.row(&row.bytes(6)?, version(row, row.number(5)?)?);
        Ok(())
    };
    let rows = "SELECT location, revision, create_revision, version, lease, OCTET_LENGTH(value), name
                FROM kine_rows WHERE location < ? ORDER BY location";
    let end = deferred.as_ref().map_or(i64::MAX, |deferred| deferred.location);
    connection.query(rows, &[Value::Number(end)], row).await?;
    connection.run("COMMIT".to_owned()).await?;
    let state = tokio::task::spawn_blocking(|| rebuild.finish()).await.map_err(|_| Error::WorkerCrashed)?;
    Ok((state, place, deferred))
}

/// The last batch.
pub async fn newest(connection: &mut Connection) -> Result<Place, Error> {
    const NEWEST: &str = "SELECT seq, id, next_location FROM kine_batches ORDER BY seq DESC LIMIT 1";
    let found = connection.numbers(NEWEST, &[]).await?;
    let [seq, id, next_location] = found.ok_or(Error::RowNotFound)?;
    Ok(Place { seq, id, next_location })
}

/// Decodes a version from the first five columns, which are the same in all queries for rows.
pub fn version(row: &dyn Columns, value_len: i64) -> Result<Version, Error> {
    Ok(Version {
        location: row.number(0)? as u64,
        mod_revision: row.number(1)?,
        create_revision: row.number(2)?,
        version: row.number(3)?,
        lease: row.number(4)?,
        value_len: value_len as u32,
    })
}

/// The start of a query for rows with their values. The function `row` decodes the result.
macro_rules! columns {
    () => {
        "SELECT location, revision, create_revision, version, lease, sub, name, value FROM kine_rows "
    };
}
pub(super) use columns;

/// Decodes a row that was selected with `columns!`.
pub fn row(row: &dyn Columns) -> Result<Row, Error> {
    let value = Bytes::copy_from_slice(&row.bytes(7)?);
    let version = version(row, value.len() as i64)?;
    Ok(Row { sub: row.number(5)?, key: Bytes::copy_from_slice(&row.bytes(6)?), version, value })
}
