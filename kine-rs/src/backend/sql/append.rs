//! Appending a batch: one round trip that stores all of it, or nothing when another process has appended since.
//!
//! The new row of `kine_batches` is made from the newest one, and only if that is the batch which the writer knows. So an appended
//! batch always follows the one on whose state it was evaluated, also when an old connection delivers it late, and the same batch
//! can be sent again when its outcome is unknown: it is stored once.

use super::Place;
use super::connection::{Connection, is_read_only, now, push_bytes};
use crate::batch::{Batch, Record, StoredRecord};
use crate::threshold::Threshold;
use bytes::Bytes;
use sqlx::Error;
use sqlx::error::DatabaseError;
use sqlx::mysql::MySqlDatabaseError;
use sqlx::postgres::PgDatabaseError;
use std::collections::HashMap;

/// MySQL takes statements of a bounded length (`max_allowed_packet`, at least 16 MiB by default in the releases we support). Text is
/// sent in pieces, each of which ends with the row that takes it above this size.
const TEXT_BYTES_MAX: Threshold = Threshold::new(4 << 20, 8 << 10);
/// Codes for NULL in a column that can't have it.
const NULL_REFUSED_BY_MYSQL: u16 = 1048;
const NULL_REFUSED_BY_POSTGRES: &str = "23502";

/// A batch, and where it goes.
pub struct Appending<'a> {
    pub batch: &'a Batch,
    pub place: Place,
    /// Id of the batch before it.
    pub after: i64,
    /// The connection is in a transaction that holds the lock.
    pub is_locked: bool,
    /// Wakes the other processes, if there are any. They know this one by the number.
    pub wakes_as: Option<i64>,
}

/// Everything of a batch but its rows, encoded; empty when there is nothing.
fn effects(batch: &Batch) -> Bytes {
    let Batch { term, records, sessions, answered, .. } = batch;
    if records.is_empty() && sessions.is_empty() && answered.is_empty() {
        return Bytes::new();
    }
    let (records, sessions, answered) = (records.clone(), sessions.clone(), answered.clone());
    Batch { term: *term, rows: Vec::new(), records, sessions, answered }.encode()
}

/// Records to store, records to remove, and leases that begin or end.
#[derive(Default)]
struct Changes {
    stored: Vec<StoredRecord>,
    removed: Vec<StoredRecord>,
    /// Leases with their time to live in milliseconds. They get a deadline at once: another process may still be about to end an earlier
    /// lease with the same id.
    granted: Vec<(i64, i64)>,
    revoked: Vec<i64>,
}

impl Changes {
    /// The last assignment of each record counts.
    fn of(batch: &Batch) -> Self {
        let (mut last, mut leases) = (HashMap::new(), HashMap::new());
        for record in &batch.records {
            match record {
                Record::LeaseGranted { id, ttl_seconds } => drop(leases.insert(*id, ttl_seconds * 1000)),
                Record::LeaseRevoked { id } => drop(leases.insert(*id, 0)),
                _ => {}
            }
            let record = record.to_stored();
            last.insert((record.bucket, record.key.clone()), record);
        }
        let (stored, removed) = last.into_values().partition(|record| record.value.is_some());
        let (granted, revoked): (Vec<_>, Vec<_>) = leases.into_iter().partition(|(_, ttl)| *ttl > 0);
        Changes { stored, removed, granted, revoked: revoked.into_iter().map(|(id, _)| id).collect() }
    }

    fn is_empty(&self) -> bool {
        self.stored.is_empty() && self.removed.is_empty()
    }
}

/// Returns false if another process has appended since the batch `after`, or a MySQL server is read-only but lets this login write:
/// nothing was stored then.
pub async fn append(connection: &mut Connection, appending: &Appending<'_>) -> Result<bool, Error> {
    match connection {
        Connection::Postgres(connection) => to_postgres(connection, appending).await,
        Connection::Pooled(_) | Connection::Mysql(_) => as_text(connection, appending).await,
    }
}

macro_rules! with_rows {
    () => {
        "WITH turn AS MATERIALIZED (SELECT 1 FROM kine_head WHERE id = 1 FOR UPDATE),
         newest AS MATERIALIZED (SELECT seq, id FROM kine_batches ORDER BY seq DESC LIMIT 1),
         won AS (
             INSERT INTO kine_batches (seq, id, next_location, effects)
             SELECT newest.seq + 1, $1, $2, $3 FROM turn, newest WHERE newest.id = $4
             ON CONFLICT DO NOTHING RETURNING 1
         ),
         stored AS (
             INSERT INTO kine_rows (location, revision, sub, create_revision, version, lease, name, value)
             SELECT $5 + r.place - 1, r.revision, r.sub, r.create_revision, r.version, r.lease, r.name, r.value
             FROM won, unnest($6, $7, $8, $9, $10, $11, $12) WITH ORDINALITY
                 AS r (revision, sub, create_revision, version, lease, name, value, place)
         )"
    };
}

macro_rules! finish {
    () => {
        "SELECT count(*), CASE WHEN $13 <> 0 THEN pg_notify('kine_batches', $13::text) END FROM won"
    };
}

const ROWS: &str = concat!(with_rows!(), finish!());
const ROWS_AND_RECORDS: &str = concat!(
    with_rows!(),
    ", kept AS (
         INSERT INTO kine_records (bucket, name, value)
         SELECT r.bucket, r.name, r.value FROM won, unnest($14, $15, $16) AS r (bucket, name, value)
         ON CONFLICT (bucket, name) DO UPDATE SET value = EXCLUDED.value
     ),
     dropped AS (
         DELETE FROM kine_records AS old USING won, unnest($17, $18) AS r (bucket, name)
         WHERE old.bucket = r.bucket AND old.name = r.name
     ),
     ended AS (DELETE FROM kine_leases AS lease USING won WHERE lease.id = ANY($19)),
     begun AS (
         INSERT INTO kine_leases (id, deadline, is_over)
         SELECT r.id, (",
    now!(postgres),
    " + r.ttl) | 1, 0 FROM won, unnest($20, $21) AS r (id, ttl)
         ON CONFLICT (id) DO UPDATE SET deadline = EXCLUDED.deadline, is_over = 0
     )",
    finish!()
);

async fn to_postgres(connection: &mut sqlx::PgConnection, appending: &Appending<'_>) -> Result<bool, Error> {
    let Appending { batch, place, after, wakes_as, .. } = appending;
    let (effects, changes) = (effects(batch), Changes::of(batch));
    let numbers = |of: fn(&crate::batch::Row) -> i64| batch.rows.iter().map(of).collect::<Vec<i64>>();
    let keys: Vec<&[u8]> = batch.rows.iter().map(|row| row.key.as_ref()).collect();
    let values: Vec<&[u8]> = batch.rows.iter().map(|row| row.value.as_ref()).collect();
    let query = sqlx::query(if changes.is_empty() { ROWS } else { ROWS_AND_RECORDS })
        .bind(place.id)
        .bind(place.next_location)
        .bind(effects.as_ref())
        .bind(*after)
        .bind(batch.rows.first().map_or(0, |row| row.version.location as i64))
        .bind(numbers(|row| row.version.mod_revision))
        .bind(numbers(|row| row.sub))
        .bind(numbers(|row| row.version.create_revision))
        .bind(numbers(|row| row.version.version))
        .bind(numbers(|row| row.version.lease))
        .bind(keys)
        .bind(values)
        .bind(wakes_as.unwrap_or(0));
    let query = if changes.is_empty() {
        query
    } else {
        let buckets =
            |records: &[StoredRecord]| records.iter().map(|record| record.bucket).collect::<Vec<_>>();
        let names = |records: &[StoredRecord]| {
            records.iter().map(|record| record.key.clone()).collect::<Vec<Vec<u8>>>()
        };
        let contents: Vec<Vec<u8>> =
            changes.stored.iter().map(|record| record.value.clone().unwrap_or_default()).collect();
        let (granted, times): (Vec<i64>, Vec<i64>) = changes.granted.into_iter().unzip();
        query
            .bind(buckets(&changes.stored))
            .bind(names(&changes.stored))
            .bind(contents)
            .bind(buckets(&changes.removed))
            .bind(names(&changes.removed))
            .bind(changes.revoked)
            .bind(granted)
            .bind(times)
    };
    let row = query.fetch_one(connection).await?;
    Ok(sqlx::Row::try_get_unchecked::<i64, _>(&row, 0)? == 1)
}

/// Sends the statements as text, because MySQL prepares only one at a time, and a pooler none. Values of clients are in hexadecimal.
async fn as_text(connection: &mut Connection, appending: &Appending<'_>) -> Result<bool, Error> {
    for text in texts(connection, appending) {
        match connection.run(text).await {
            Err(Error::Database(error)) if is_outrun(error.as_ref()) => {
                connection.unlock("ROLLBACK").await?;
                return Ok(false);
            }
            result => result?,
        }
    }
    Ok(true)
}

fn is_outrun(error: &dyn DatabaseError) -> bool {
    match error.try_downcast_ref::<MySqlDatabaseError>() {
        Some(error) => error.number() == NULL_REFUSED_BY_MYSQL,
        None => error
            .try_downcast_ref::<PgDatabaseError>()
            .is_some_and(|error| error.code() == NULL_REFUSED_BY_POSTGRES),
    }
}

fn texts(connection: &Connection, appending: &Appending<'_>) -> Vec<String> {
    let Appending { batch, place, after, is_locked, wakes_as } = appending;
    let is_postgres = connection.is_postgres();
    let mut text = Text { pieces: vec![String::new()], is_postgres };
    if !is_locked {
        text.push(&connection.begin());
    }
    // Without a value for `seq` the statement fails, and with it all that follow.
    text.push("INSERT INTO kine_batches (seq,id,next_location,effects) SELECT CASE WHEN id=");
    text.number(*after);
    if !is_postgres {
        text.push(concat!(" AND NOT ", is_read_only!(mysql)));
    }
    text.push(" THEN seq+1 END,");
    text.number(place.id);
    text.push(",");
    text.number(place.next_location);
    text.push(",");
    text.bytes(&effects(batch));
    text.push(" FROM kine_batches ORDER BY seq DESC LIMIT 1;");
    let mut rows = batch.rows.iter().peekable();
    while rows.peek().is_some() {
        text.push(
            "INSERT INTO kine_rows (location,revision,sub,create_revision,version,lease,name,value) VALUES ",
        );
        let begun = text.last().len();
        while let Some(row) = rows.next() {
            let version = &row.version;
            text.push("(");
            for number in [
                version.location as i64,
                version.mod_revision,
                row.sub,
                version.create_revision,
                version.version,
                version.lease,
            ] {
                text.number(number);
                text.push(",");
            }
            text.bytes(&row.key);
            text.push(",");
            text.bytes(&row.value);
            let is_full = TEXT_BYTES_MAX.is_exceeded(text.last().len());
            text.push(if is_full || rows.peek().is_none() { ");" } else { ")," });
            if is_full {
                text.split();
                break;
            }
        }
        debug_assert!(text.last().is_empty() || text.last().len() > begun);
    }
    let Changes { stored, removed, granted, revoked } = Changes::of(batch);
    for StoredRecord { bucket, key, value } in stored {
        text.push(if is_postgres { "INSERT" } else { "REPLACE" });
        text.push(" INTO kine_records (bucket,name,value) VALUES (");
        text.number(bucket);
        text.push(",");
        text.bytes(&key);
        text.push(",");
        text.bytes(&value.unwrap_or_default());
        text.push(if is_postgres {
            ") ON CONFLICT (bucket,name) DO UPDATE SET value=EXCLUDED.value;"
        } else {
            ");"
        });
    }
    for StoredRecord { bucket, key, .. } in removed {
        text.push("DELETE FROM kine_records WHERE bucket=");
        text.number(bucket);
        text.push(" AND name=");
        text.bytes(&key);
        text.push(";");
    }
    for id in revoked {
        text.push("DELETE FROM kine_leases WHERE id=");
        text.number(id);
        text.push(";");
    }
    for (id, ttl) in granted {
        text.push(if is_postgres { "INSERT" } else { "REPLACE" });
        text.push(" INTO kine_leases (id,deadline,is_over) VALUES (");
        text.number(id);
        text.push(",(");
        text.push(if is_postgres { now!(postgres) } else { now!(mysql) });
        text.push("+");
        text.number(ttl);
        text.push(if is_postgres {
            ")|1,0) ON CONFLICT (id) DO UPDATE SET deadline=EXCLUDED.deadline,is_over=0;"
        } else {
            ")|1,0);"
        });
    }
    if let Some(process) = wakes_as.filter(|_| is_postgres) {
        text.push("SELECT pg_notify('kine_batches','");
        text.number(process);
        text.push("');");
    }
    if !is_locked {
        text.push(&connection.end("COMMIT"));
    }
    text.pieces.retain(|text| !text.is_empty());
    text.pieces
}

/// Statements in pieces that are sent one after the other.
struct Text {
    pieces: Vec<String>,
    is_postgres: bool,
}

impl Text {
    fn last(&mut self) -> &mut String {
        self.pieces.last_mut().expect("there is always one")
    }

    fn push(&mut self, text: &str) {
        self.last().push_str(text);
    }

    fn number(&mut self, number: i64) {
        use std::fmt::Write;
        write!(self.last(), "{number}").expect("text grows");
    }

    fn bytes(&mut self, bytes: &[u8]) {
        let is_postgres = self.is_postgres;
        push_bytes(self.last(), bytes, is_postgres);
    }

    fn split(&mut self) {
        self.pieces.push(String::new());
    }
}
