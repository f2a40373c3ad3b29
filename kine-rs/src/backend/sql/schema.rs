//! The tables: created by the first process that starts, and refused when a newer release has changed them.

use super::address::{Address, Login};
use super::connection::{Columns, Connection, Value, quick};
use super::failure::{Failure, Kind};
use super::{Place, takeover};
use crate::apply::{Identity, Term};
use crate::backend::new_identity;
use crate::batch::{Record, StoredRecord};
use sqlx::{ConnectOptions, Error};

/// Format of the tables that this release reads and writes.
const FORMAT: i64 = 1;

/// The format while no process may use the tables.
const HALTED: i64 = -1;
/// The format until a Go kine's table is out of the way: MySQL stores everything before it renames a table, which can fail.
const UNFINISHED: i64 = 0;
/// Error after commits were lost. The text ends with the statement that lets processes use the database again.
pub const LOST: &str = "it has lost commits that were acknowledged: it was restored from a backup, or a replica took over that did not have everything. \
     No process uses it until you decide. To continue with the data that it has, run this in the database: UPDATE kine_head SET format = 1";

/// `kine_head` has one row, whose lock orders the processes. `{bytes}` and the others differ between the databases.
const TABLES: &str = "
CREATE TABLE IF NOT EXISTS kine_rows (
    location BIGINT PRIMARY KEY,
    revision BIGINT NOT NULL,
    sub BIGINT NOT NULL,
    create_revision BIGINT NOT NULL,
    version BIGINT NOT NULL,
    lease BIGINT NOT NULL,
    name {bytes} NOT NULL,
    value {bytes} NOT NULL
){engine};
CREATE TABLE IF NOT EXISTS kine_batches (
    seq BIGINT PRIMARY KEY,
    id BIGINT NOT NULL,
    next_location BIGINT NOT NULL,
    effects {bytes} NOT NULL
){engine};
CREATE TABLE IF NOT EXISTS kine_records (
    bucket BIGINT NOT NULL,
    name {name} NOT NULL,
    value {bytes} NOT NULL,
    PRIMARY KEY (bucket, name)
){engine};
CREATE TABLE IF NOT EXISTS kine_leases (
    id BIGINT PRIMARY KEY,
    deadline BIGINT NOT NULL,
    is_over BIGINT NOT NULL
){engine};
CREATE TABLE IF NOT EXISTS kine_peers (
    id BIGINT PRIMARY KEY,
    seen BIGINT NOT NULL
){engine};
CREATE TABLE IF NOT EXISTS kine_head (
    id BIGINT PRIMARY KEY,
    format BIGINT NOT NULL,
    cluster_id BIGINT NOT NULL,
    member_id BIGINT NOT NULL,
    term BIGINT NOT NULL
){engine};
";

const CLEAR: &str = "DELETE FROM kine_rows; DELETE FROM kine_batches; DELETE FROM kine_records;
DELETE FROM kine_leases; DELETE FROM kine_head;";

/// Connects, and creates the database itself if it does not exist.
pub async fn connect(address: &Address) -> Result<Connection, Failure> {
    match Connection::open(address).await {
        Err(failure) if failure.kind == Kind::NoDatabase => {
            let created = create_database(address).await;
            // Another process may have been faster.
            Connection::open(address).await.map_err(|missing| match created {
                Err(Failure { reason, .. }) if missing.kind == Kind::NoDatabase => Failure::refused(
                    address,
                    format!("the database does not exist and cannot be created: {reason}"),
                ),
                _ => missing,
            })
        }
        outcome => outcome,
    }
}

async fn create_database(address: &Address) -> Result<(), Failure> {
    let (name, login) = (address.database(), address.login()?);
    let create = async {
        match login {
            Login::Postgres(options) | Login::Pooled(options) => {
                let connection = options.database("postgres").connect().await?;
                let create = format!("CREATE DATABASE \"{}\"", name.replace('"', "\"\""));
                Connection::Postgres(Box::new(connection)).run(create).await
            }
            Login::Mysql(options) => {
                let connection = options.database("").connect().await?;
                let create = format!("CREATE DATABASE IF NOT EXISTS `{}`", name.replace('`', "``"));
                Connection::Mysql(Box::new(connection)).run(create).await
            }
        }
    };
    create.await.map_err(|error| address.failure(error))
}

/// Creates the tables if they are missing; returns the ids of the store.
pub async fn prepare(connection: &mut Connection, address: &Address) -> Result<Identity, Failure> {
    const HEAD: &str = "SELECT format, cluster_id, member_id, term FROM kine_head WHERE id = 1";
    let mut head = match quick(address, connection.numbers::<4>(HEAD, &[])).await {
        Ok(found) => found.filter(|[format, ..]| *format != UNFINISHED),
        Err(failure) if failure.kind == Kind::NoTable => None,
        Err(failure) => return Err(failure),
    };
    if head.is_none() {
        create(connection, address).await?;
        head = quick(address, connection.numbers(HEAD, &[])).await?;
    } else if matches!(head, Some([FORMAT, ..])) && !takeover::is_reserved(connection, address).await? {
        // A store of an earlier release, which works without the reservation.
        match create(connection, address).await {
            Err(failure) if !failure.is_outage() => {
                tracing::warn!(
                    "{failure}. Until then, a Go kine that is started here by mistake serves other data"
                );
                *connection = Connection::open(address).await?;
            }
            outcome => outcome?,
        }
    }
    match head {
        Some([FORMAT, cluster_id, member_id, term]) => Ok(Identity {
            cluster_id: cluster_id as u64,
            member_id: member_id as u64,
            term: Term::new(term as u64),
        }),
        Some([HALTED, ..]) => Err(Failure::refused(address, LOST.to_owned())),
        Some([format, ..]) => Err(Failure::refused(
            address,
            format!(
                "its tables have format {format}, this release knows format {FORMAT}; use a newer release"
            ),
        )),
        None => Err(Failure::refused(address, "the row of table kine_head is missing".to_owned())),
    }
}

/// Keeps all processes from using the tables, in which commits are missing. When they go on, the revision is at least this one, and
/// everything before it is compacted.
pub async fn halt(connection: &mut Connection, revision: i64) -> Result<(), Error> {
    connection.lock().await?;
    let stored = |record: Record| record.to_stored();
    let floor = stored(Record::RevisionFloor(revision));
    let mut highest = revision;
    let take = |row: &dyn Columns| {
        // Another process knew more.
        let known = row.bytes(0)?.as_ref().try_into().map_or(0, i64::from_be_bytes);
        highest = highest.max(known);
        Ok(())
    };
    let name = [Value::Bytes(&floor.key)];
    connection.query("SELECT value FROM kine_records WHERE bucket = 0 AND name = ?", &name, take).await?;
    for StoredRecord { bucket, key, value } in
        [stored(Record::RevisionFloor(highest)), stored(Record::CompactRevision(highest))]
    {
        let (bucket, key, value) = (Value::Number(bucket), Value::Bytes(&key), value.unwrap_or_default());
        connection.execute("DELETE FROM kine_records WHERE bucket = ? AND name = ?", &[bucket, key]).await?;
        let record = [bucket, key, Value::Bytes(&value)];
        connection
            .execute("INSERT INTO kine_records (bucket, name, value) VALUES (?, ?, ?)", &record)
            .await?;
    }
    connection.execute("UPDATE kine_head SET format = ?", &[Value::Number(HALTED)]).await?;
    connection.unlock("COMMIT").await
}

/// True if a process has found that commits are missing.
pub async fn is_halted(connection: &mut Connection) -> Result<bool, Error> {
    Ok(connection.count("SELECT format FROM kine_head WHERE id = 1").await? == HALTED)
}

/// Creates what is missing, under a lock that other processes wait for. The row of `kine_head` comes with the data of a Go kine, if
/// there is some, in one transaction: without that row the next start does it again. It also does so if kine's table is still there,
/// because a kine may have written to it since.
async fn create(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    let format = lock_tables(connection, address).await?;
    let is_outdated = format == Some(UNFINISHED) && takeover::is_due(connection, address).await?;
    if format.is_none() || is_outdated {
        let has_data = takeover::claim(connection, address).await?;
        begin(connection, address, if is_outdated { CLEAR } else { "" }).await?;
        if has_data {
            takeover::convert(connection, address).await?;
        }
    }
    finish(connection, address).await
}

/// Begins a store that the caller fills. Nothing of it stays without `finish`. Returns false if the database has a store already, ours or a
/// Go kine's.
pub async fn begin_new(connection: &mut Connection, address: &Address) -> Result<bool, Failure> {
    if takeover::is_due(connection, address).await? || lock_tables(connection, address).await?.is_some() {
        return Ok(false);
    }
    // The caller may need long to read the next rows.
    let patient = "SET LOCAL idle_in_transaction_session_timeout = '10min';";
    begin(connection, address, if connection.is_postgres() { patient } else { "" }).await?;
    Ok(true)
}

/// Takes the lock, and creates the tables that are missing. Returns the format of the store in them, if there is one.
async fn lock_tables(connection: &mut Connection, address: &Address) -> Result<Option<i64>, Failure> {
    let is_postgres = connection.is_postgres();
    let words = if is_postgres {
        [("{bytes}", "BYTEA"), ("{name}", "BYTEA"), ("{engine}", "")]
    } else {
        [
            ("{bytes}", "LONGBLOB"),
            ("{name}", "VARBINARY(1024)"),
            ("{engine}", " ENGINE=InnoDB ROW_FORMAT=DYNAMIC"),
        ]
    };
    let tables = words.iter().fold(TABLES.to_owned(), |text, (word, with)| text.replace(word, with));
    let lock = if is_postgres {
        "START TRANSACTION; SELECT pg_advisory_xact_lock(1802071653)"
    } else {
        "SELECT GET_LOCK('kine_tables', 3600)"
    };
    let run = connection.run(format!("{lock}; {tables}"));
    run.await.map_err(|error| address.failure(error))?;
    let format = quick(address, connection.numbers("SELECT format FROM kine_head WHERE id = 1", &[])).await?;
    Ok(format.map(|[format]| format))
}

/// Makes an empty store with new ids, in a transaction that runs the statements `first` before.
async fn begin(connection: &mut Connection, address: &Address, first: &str) -> Result<(), Failure> {
    // MySQL ends a transaction when it creates or renames a table. Serializable: no kine can add rows behind those that were read.
    let start = match connection.is_postgres() {
        true => "",
        false => "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; START TRANSACTION;",
    };
    let Identity { cluster_id, member_id, term } = new_identity();
    let (cluster_id, member_id, term) = (cluster_id as i64, member_id as i64, term.get());
    let Place { seq, id, next_location } = Place::FIRST;
    let rows = format!(
        "{start} {first} INSERT INTO kine_batches VALUES ({seq}, {id}, {next_location}, '');
         INSERT INTO kine_head VALUES (1, {UNFINISHED}, {cluster_id}, {member_id}, {term})"
    );
    // Without a time limit: there can be millions of rows to delete.
    connection.run(rows).await.map_err(|error| address.failure(error))
}

/// Commits the store, and releases the lock.
pub async fn finish(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    takeover::reserve(connection, address).await?;
    let end = if connection.is_postgres() { "COMMIT" } else { "COMMIT; SELECT RELEASE_LOCK('kine_tables')" };
    let finish = format!("UPDATE kine_head SET format = {FORMAT} WHERE format = {UNFINISHED}; {end}");
    quick(address, connection.run(finish)).await
}
