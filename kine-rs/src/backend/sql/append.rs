//! Appending a batch: one round trip stores the whole batch, or stores nothing if another process has appended first.
//!
//! The new row of `kine_batches` is derived from the table's newest row, and only if that row is the last batch that the writer
//! knows. A batch is evaluated on the state that the previous batch left. So a batch is always stored directly after that previous
//! batch, even if an old connection delivers it late. A batch whose outcome is unknown can be sent again, and is stored only once.

use super::Place;
use super::connection::{Connection, LOCK, is_read_only, now, push_bytes};
use crate::batch::{Batch, Record, Row, StoredRecord};
use crate::threshold::Threshold;
use bytes::Bytes;
use sqlx::Error;
use sqlx::error::DatabaseError;
use sqlx::mysql::MySqlDatabaseError;
use sqlx::postgres::PgDatabaseError;
use std::collections::HashMap;

/// Size of the pieces in which SQL text is sent. MySQL limits the length of a statement (`max_allowed_packet`, at least 16 MiB
/// by default in the releases we support). A piece ends after the first row that makes the piece larger than this size.
const TEXT_BYTES_MAX: Threshold = Threshold::new(4 << 20, 8 << 10);
/// Error codes for NULL in a NOT NULL column and for a duplicate key. Both mean that another process has appended first.
const OUTRUN_IN_MYSQL: [u16; 2] = [1048, 1062];
const OUTRUN_IN_POSTGRES: [&str; 2] = ["23502", "23505"];

/// A batch, and the position in `kine_batches` at which it is appended.
pub struct Appending<'a> {
    pub batch: &'a Batch,
    /// The rows that are stored together with the batch. Tombstones that are stored later (see `tombstones`) are left out.
    pub rows: &'a [&'a Row],
    /// For each large value that was sent to the database ahead of the batch (see `link`), the SQL expression that reads the value.
    pub ahead: &'a HashMap<Bytes, String>,
    /// An internal record of this backend to store with the batch.
    pub record: Option<StoredRecord>,
    pub place: Place,
    /// Id of the previous batch.
    pub after: i64,
    pub lock: Lock,
    /// If set, the append notifies the other processes, with this number as the sender's id.
    pub wakes_as: Option<i64>,
}

/// The way in which an append holds the lock on `kine_head`, which serializes appends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Lock {
    /// The append's own statement waits for the lock.
    Awaited,
    /// This process holds the lock on another connection, while the other processes wait for it (see `turn`).
    OfTurn,
    /// The connection is in a transaction that the caller ends.
    OfCaller,
}

/// Encodes everything of a batch except its rows. The result is empty if the batch has only rows.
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
    /// Granted leases with their time to live in milliseconds. They get a deadline at once, because another process may be
    /// about to expire an earlier lease with the same id.
    granted: Vec<(i64, i64)>,
    revoked: Vec<i64>,
}

impl Changes {
    /// Collects a batch's changes. If the batch sets a record several times, the last value wins.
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

/// Appends a batch. Returns false, and stores nothing, if another process has appended since the batch `after`. It also does
/// so if a MySQL server is read-only, even if this database user is privileged to write on a read-only server.
pub async fn append(connection: &mut Connection, appending: &Appending<'_>) -> Result<bool, Error> {
    match connection {
        Connection::Postgres(connection) if appending.ahead.is_empty() && appending.record.is_none() => {
            to_postgres(connection, appending).await
        }
        _ => {
            let texts = texts(connection, appending);
            as_text(connection, texts).await
        }
    }
}

/// Inserts those `rows` that are not in the table yet. `source` is a `FROM … WHERE …` clause that acts as a condition: if it
/// selects no row, this function stops inserting and returns false.
pub async fn insert_while(connection: &mut Connection, rows: &[Row], source: &str) -> Result<bool, Error> {
    let is_postgres = connection.is_postgres();
    let mut text = Text { pieces: vec![String::new()], is_postgres };
    let end = if is_postgres { " ON CONFLICT DO NOTHING;" } else { " ON DUPLICATE KEY UPDATE sub=sub;" };
    text.rows(rows.iter(), &HashMap::new(), [&format!("(SELECT 0 {source})+"), end]);
    as_text(connection, text.pieces).await
}

macro_rules! with_rows {
    () => {
        "WITH turn AS MATERIALIZED (SELECT count(*) FROM (SELECT 1 FROM kine_head WHERE id = 1 AND NOT $14 FOR UPDATE) AS locked),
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
         SELECT r.bucket, r.name, r.value FROM won, unnest($15, $16, $17) AS r (bucket, name, value)
         ON CONFLICT (bucket, name) DO UPDATE SET value = EXCLUDED.value
     ),
     dropped AS (
         DELETE FROM kine_records AS old USING won, unnest($18, $19) AS r (bucket, name)
         WHERE old.bucket = r.bucket AND old.name = r.name
     ),
     ended AS (DELETE FROM kine_leases AS lease USING won WHERE lease.id = ANY($20)),
     begun AS (
         INSERT INTO kine_leases (id, deadline, is_over)
         SELECT r.id, (",
    now!(postgres),
    " + r.ttl) | 1, 0 FROM won, unnest($21, $22) AS r (id, ttl)
         ON CONFLICT (id) DO UPDATE SET deadline = EXCLUDED.deadline, is_over = 0
     )",
    finish!()
);

async fn to_postgres(connection: &mut sqlx::PgConnection, appending: &Appending<'_>) -> Result<bool, Error> {
    let Appending { batch, place, after, wakes_as, .. } = appending;
    let (effects, changes) = (effects(batch), Changes::of(batch));
    let numbers = |of: fn(&Row) -> i64| batch.rows.iter().map(of).collect::<Vec<i64>>();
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
        .bind(wakes_as.unwrap_or(0))
        .bind(appending.lock != Lock::Awaited);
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

/// Sends the statements as text, because MySQL can prepare only single statements, and no statement can be prepared through a
/// pooler. Values from clients are written in hexadecimal.
async fn as_text(connection: &mut Connection, texts: Vec<String>) -> Result<bool, Error> {
    for text in texts.into_iter().filter(|text| !text.is_empty()) {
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
        Some(error) => OUTRUN_IN_MYSQL.contains(&error.number()),
        None => error
            .try_downcast_ref::<PgDatabaseError>()
            .is_some_and(|error| OUTRUN_IN_POSTGRES.contains(&error.code())),
    }
}

fn texts(connection: &Connection, appending: &Appending<'_>) -> Vec<String> {
    let Appending { batch, rows, ahead, record, place, after, lock, wakes_as } = appending;
    let is_postgres = connection.is_postgres();
    let mut text = Text { pieces: vec![String::new()], is_postgres };
    if *lock != Lock::OfCaller {
        text.push(connection.begin());
    }
    if *lock == Lock::Awaited {
        text.push(LOCK);
    }
    // If the newest batch is not `after`, `seq` is NULL. This statement then fails, and so do all statements after it.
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
    text.rows(rows.iter().copied(), ahead, ["", ";"]);
    let Changes { stored, removed, granted, revoked } = Changes::of(batch);
    for StoredRecord { bucket, key, value } in stored.into_iter().chain(record.clone()) {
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
    if *lock != Lock::OfCaller {
        text.push(&connection.end("COMMIT"));
    }
    text.pieces
}

/// SQL text, divided into pieces that are sent one after the other.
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

    /// Inserts rows. In each statement, `start` precedes the first location, and `end` follows the last row.
    fn rows<'a>(
        &mut self,
        rows: impl Iterator<Item = &'a Row>,
        ahead: &HashMap<Bytes, String>,
        [start, end]: [&str; 2],
    ) {
        let (mut rows, mut is_first) = (rows.peekable(), true);
        while let Some(Row { sub, key, version, value }) = rows.next() {
            if is_first {
                self.push("INSERT INTO kine_rows (location,revision,sub,create_revision,version,lease,name,value) VALUES (");
                self.push(start);
            }
            for number in [
                version.location as i64,
                version.mod_revision,
                *sub,
                version.create_revision,
                version.version,
                version.lease,
            ] {
                self.number(number);
                self.push(",");
            }
            self.bytes(key);
            self.push(",");
            match ahead.get(value) {
                Some(expression) => self.push(expression),
                None => self.bytes(value),
            }
            self.push(")");
            is_first = TEXT_BYTES_MAX.is_exceeded(self.last().len());
            self.push(if is_first || rows.peek().is_none() { end } else { ",(" });
            if is_first {
                self.pieces.push(String::new());
            }
        }
    }
}
