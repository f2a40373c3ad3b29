//! Handles a database that has lost commits, after a restore or a failover to a replica that was behind.
//!
//! The store continues only at a revision that no client has seen, with everything before it compacted, so that all watches
//! start again. An operator must decide to continue. The store continues by itself only if `fenced_failover` promises that the
//! server that has the lost commits never comes back, and this process has no evidence to the contrary (see `floor`).

use super::address::Address;
use super::address::settings::Protocol;
use super::append::{Appending, Lock, append};
use super::connection::{Connection, Value, quick};
use super::failure::Failure;
use super::floor::{self, MARGIN};
use super::turn::Turn;
use super::{Place, load, schema};
use crate::about::LOST_COMMITS;
use crate::batch::{Batch, Record, StoredRecord};
use sqlx::Error;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Time for which this process waits for a database that lacks the last known batch. A replica that has become the primary can
/// still be applying changes that it has received.
const LACKS_MAX: Duration = Duration::from_secs(30);
/// Used instead of `LACKS_MAX` for PostgreSQL with `fenced_failover`. The wait can be short, because a PostgreSQL server that
/// accepts writes has already applied all changes that it received.
const FENCED_POSTGRES_LACKS_MAX: Duration = Duration::from_secs(5);
/// Name of the record that holds the revision at which the store continued after the last loss of commits.
const RESUMED: &[u8] = b"resumed";

/// The newest batch and revision of a store that a process has seen.
#[derive(Clone, Copy)]
pub struct Known {
    pub place: Place,
    pub revision: i64,
}

/// The condition of the database when this process starts.
#[derive(PartialEq, Eq)]
pub enum Found {
    Complete,
    /// The database has lost batches that this process had seen, and the store continues without them.
    Resumed,
}

pub fn lacks_max(address: &Address) -> Duration {
    match &address.settings().protocol {
        Protocol::Postgres(_) if address.settings().has_fenced_failover => FENCED_POSTGRES_LACKS_MAX,
        _ => LACKS_MAX,
    }
}

/// Checks at startup that the database has the last batch that this process knew before it stopped.
pub async fn check(
    connection: &mut Connection,
    address: &Address,
    known: Known,
    lacks_since: &mut Option<Instant>,
) -> Result<Found, Failure> {
    floor::check(connection, address).await?;
    if quick(address, floor::has(connection, known.place)).await? {
        return Ok(Found::Complete);
    }
    if quick(address, number(connection, RESUMED)).await? > known.revision {
        return Ok(Found::Resumed);
    }
    // The missing batch can still arrive if the database's newest batch is older. It cannot arrive if another batch already has
    // the same sequence number.
    let may_arrive = quick(address, load::newest(connection)).await?.seq < known.place.seq;
    if may_arrive && lacks_since.get_or_insert_with(Instant::now).elapsed() < lacks_max(address) {
        address.doubt_server();
        return Err(Failure::incomplete(address));
    }
    if address.settings().has_fenced_failover {
        return resume(connection, address, known).await.map(|()| Found::Resumed);
    }
    quick(address, halt(connection, known)).await?;
    Err(Failure::refused(address, schema::LOST.to_owned()))
}

/// Blocks all processes from using the tables. Also raises the revision, so that if the operator lets the processes continue,
/// they start at a revision that no process has seen.
pub async fn halt(connection: &mut Connection, known: Known) -> Result<(), Error> {
    connection.lock().await?;
    // Another process may have seen later revisions, and may already have raised the revision further.
    let revision = (known.revision + MARGIN).max(newest_revision(connection).await?);
    let records = raised(revision).map(|record| record.to_stored());
    for StoredRecord { bucket, key, value } in records.into_iter().chain([resumed(revision)]) {
        let (bucket, key, value) = (Value::Number(bucket), Value::Bytes(&key), value.unwrap_or_default());
        connection.execute("DELETE FROM kine_records WHERE bucket = ? AND name = ?", &[bucket, key]).await?;
        connection
            .execute("INSERT INTO kine_records VALUES (?, ?, ?)", &[bucket, key, Value::Bytes(&value)])
            .await?;
    }
    connection.execute("UPDATE kine_head SET format = ?", &[Value::Number(schema::HALTED)]).await?;
    connection.unlock("COMMIT").await
}

/// Raises the revision and sets the alarm `LOSTCOMMITS`, unless another process has already done so. The batch that does this
/// skips many row locations, which makes every process reload the store.
pub async fn resume(connection: &mut Connection, address: &Address, known: Known) -> Result<(), Failure> {
    let mut turn = Turn::default();
    turn.take(address).await?;
    let resume = async {
        let last = load::newest(connection).await?;
        if number(connection, RESUMED).await? > known.revision {
            return Ok(true);
        }
        let head = connection.numbers("SELECT member_id, term FROM kine_head WHERE id = 1", &[]).await?;
        let [member_id, term] = head.ok_or(Error::RowNotFound)?.map(|number| number as u64);
        let revision = known.revision.max(newest_revision(connection).await?) + MARGIN;
        let records = raised(revision)
            .into_iter()
            .chain([Record::AlarmRaised { member_id, alarm: LOST_COMMITS }])
            .collect();
        let appending = Appending {
            batch: &Batch { term, records, ..Batch::default() },
            rows: &[],
            ahead: &HashMap::new(),
            record: Some(resumed(revision)),
            place: last.followed_by(last.next_location.max(known.place.next_location) + MARGIN),
            after: last.id,
            lock: Lock::OfTurn,
            wakes_as: Some(-1),
        };
        append(connection, &appending).await
    };
    let is_resumed = quick(address, resume).await;
    turn.end().await;
    if !is_resumed? {
        return Err(Failure::incomplete(address));
    }
    tracing::error!(
        "{address}: the database has lost commits that were acknowledged, up to revision {}. Continuing with the remaining data, because \
         fenced_failover=true is set. Clients read everything again, and the alarm LOSTCOMMITS stays until you disarm it",
        known.revision
    );
    Ok(())
}

fn raised(revision: i64) -> [Record; 2] {
    [Record::RevisionFloor(revision), Record::CompactRevision(revision)]
}

fn resumed(revision: i64) -> StoredRecord {
    StoredRecord { key: RESUMED.to_vec(), ..Record::RevisionFloor(revision).to_stored() }
}

async fn newest_revision(connection: &mut Connection) -> Result<i64, Error> {
    let [of_rows] = connection
        .numbers("SELECT revision FROM kine_rows ORDER BY location DESC LIMIT 1", &[])
        .await?
        .unwrap_or([0]);
    Ok(of_rows.max(number(connection, &Record::RevisionFloor(0).to_stored().key).await?))
}

/// Reads a number from the record `name` in bucket 0. Returns 0 if there is no such record.
async fn number(connection: &mut Connection, name: &[u8]) -> Result<i64, Error> {
    Ok(connection
        .record(0, name)
        .await?
        .and_then(|value| value.try_into().ok())
        .map_or(0, i64::from_be_bytes))
}
