//! Creates the tables at the first start, and refuses tables that a newer release has changed.

use super::address::Address;
use super::connection::{Connection, quick};
use super::failure::{Failure, Kind};
use super::takeover::{self, Converted};
use super::{Place, load};
use crate::apply::{Identity, Term};
use crate::backend::files::go_kine::KEPT;
use crate::backend::new_identity;

/// Format of the tables that this release reads and writes.
const FORMAT: i64 = 1;

/// Value of `kine_head.format` after a loss of commits. No process may use the tables.
pub const HALTED: i64 = -1;
/// Value of `kine_head.format` when the store is complete, but the placeholder table that stops a Go kine from using the
/// database may not exist yet.
const UNFINISHED: i64 = 0;
/// Values of `kine_head.format` while the tables are being filled. Only MySQL commits these values, so only in MySQL can they
/// remain after a failure.
const TAKING_OVER: i64 = -2;
const RESTORING: i64 = -3;
/// Error after commits were lost. The text ends with the statement that lets processes use the database again.
pub const LOST: &str = "the database has lost commits that were acknowledged: it was restored from a backup, or a replica that was \
    behind became the primary. No process uses the database until you decide. To continue with the data that it has, run this in \
    the database: UPDATE kine_head SET format = 1";

/// The schema. `kine_head` has one row, whose lock serializes appends. Placeholders such as `{bytes}` are filled in for
/// each database.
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

/// Connects, and creates the database itself if it does not exist.
pub async fn connect(address: &Address) -> Result<Connection, Failure> {
    match Connection::open(address).await {
        Err(failure) if failure.kind == Kind::NoDatabase => {
            let created = Connection::create_database(address).await;
            // Connect even if the creation failed, because another process may have created the database first.
            Connection::open(address).await.map_err(|missing| match created {
                Err(failure) if failure.is_outage() && missing.kind == Kind::NoDatabase => failure,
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

/// Creates the tables if they are missing; returns the ids of the store.
pub async fn prepare(connection: &mut Connection, address: &Address) -> Result<Identity, Failure> {
    const HEAD: &str = "SELECT format, cluster_id, member_id, term FROM kine_head WHERE id = 1";
    let mut head = None;
    // Check the current schema first, because the query alone could find another store's table later in PostgreSQL's
    // search path.
    if takeover::has(connection, address, "kine_head", "format").await? {
        head = quick(address, connection.numbers::<4>(HEAD, &[])).await?;
    }
    match head {
        None | Some([UNFINISHED | TAKING_OVER | RESTORING, ..]) => {
            create(connection, address).await?;
            head = quick(address, connection.numbers(HEAD, &[])).await?;
        }
        Some([FORMAT, ..]) if !takeover::is_reserved(connection, address).await? => {
            reserve_late(connection, address).await?;
        }
        Some(_) => {}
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
                "the database's tables have format {format}, but this release supports only format {FORMAT}; use a newer release"
            ),
        )),
        None => Err(Failure::refused(address, "the row of table kine_head is missing".to_owned())),
    }
}

/// Creates the missing tables, and takes over the data of a Go kine if there is any. Other processes wait meanwhile, because
/// this function holds a lock. An unfinished takeover starts again from the beginning, because a Go kine may have written since.
async fn create(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    let format = lock_tables(connection, address).await?;
    if !matches!(format, None | Some(UNFINISHED | TAKING_OVER | RESTORING)) {
        // Another process has created the tables first.
        return unlock_tables(connection, address, "").await;
    }
    if format == Some(TAKING_OVER) {
        takeover::undo(connection, address).await?;
    }
    if takeover::is_due(connection, address).await? {
        takeover::claim(connection, address).await?;
        begin(connection, address, format, TAKING_OVER).await?;
        let Converted { rows, revision } = takeover::take_over(connection, address).await?;
        finish(connection, address).await?;
        tracing::info!(
            rows,
            revision,
            "{address}: took over the data of a Go kine; the table of the Go kine is kept as {KEPT}"
        );
        return Ok(());
    }
    match format {
        Some(UNFINISHED) => {}
        Some(RESTORING) => {
            let reason = "a restore into this database did not finish; repeat the restore, or drop the database to start without data";
            return Err(Failure::refused(address, reason.to_owned()));
        }
        _ => {
            takeover::refuse_second(connection, address).await?;
            takeover::refuse_other_schema(connection, address).await?;
            begin(connection, address, format, UNFINISHED).await?;
        }
    }
    finish(connection, address).await
}

/// Creates the placeholder table that stops a Go kine from using the database, if an earlier release created the store without
/// that table. If a real table of a Go kine exists beside the store, that table was never converted, so it is left alone.
async fn reserve_late(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    if takeover::is_due(connection, address).await? {
        if quick(address, load::newest(connection)).await? == Place::FIRST {
            let reason = "the database has an empty store and also the table of a Go kine. To take over the data in that table, stop \
             all processes and drop the tables whose names begin with kine_. Then start the processes again";
            return Err(Failure::refused(address, reason.to_owned()));
        }
        tracing::warn!(
            "{address}: the data in table kine was never taken over. If a Go kine is started on this database, it will serve that data. \
             Drop or rename that table"
        );
        return Ok(());
    }
    match takeover::reserve(connection, address).await {
        Err(failure) if !failure.is_outage() => {
            tracing::warn!(
                "{failure}. Until this is fixed, a Go kine that is started on this database by mistake would serve different data"
            );
            *connection = Connection::open(address).await?;
            Ok(())
        }
        outcome => outcome,
    }
}

/// Creates a new store, which the caller then fills. No process uses the store until `finish` is called. Returns false if the
/// database already has a store, whether ours or a Go kine's.
pub async fn begin_new(connection: &mut Connection, address: &Address) -> Result<bool, Failure> {
    if takeover::is_due(connection, address).await? {
        return Ok(false);
    }
    let format = lock_tables(connection, address).await?;
    if !matches!(format, None | Some(RESTORING)) {
        return Ok(false);
    }
    if connection.is_postgres() {
        // Allow a long idle time, because the caller may need a long time to read the next rows from its source.
        let patient = "SET LOCAL idle_in_transaction_session_timeout = '10min'";
        quick(address, connection.run(patient.to_owned())).await?;
    }
    begin(connection, address, format, RESTORING).await?;
    Ok(true)
}

/// Takes the lock, and creates the tables that are missing. If the tables already contain a store, returns its format.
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
    let failed = |error| address.failure(error);
    if is_postgres {
        let lock =
            "START TRANSACTION ISOLATION LEVEL READ COMMITTED; SELECT pg_advisory_xact_lock(1802071653)";
        connection.run(lock.to_owned()).await.map_err(failed)?;
    } else if connection.count("SELECT GET_LOCK('kine_tables', 3600) <=> 1").await.map_err(failed)? == 0 {
        return Err(Failure::timed_out(address));
    }
    connection.run(tables).await.map_err(failed)?;
    let format = quick(address, connection.numbers("SELECT format FROM kine_head WHERE id = 1", &[])).await?;
    Ok(format.map(|[format]| format))
}

/// Begins a transaction, and creates in it an empty store with new ids and the given `format`. If `found` is set, first removes
/// the data of an earlier attempt.
async fn begin(
    connection: &mut Connection,
    address: &Address,
    found: Option<i64>,
    format: i64,
) -> Result<(), Failure> {
    let mut statements = String::new();
    if found.is_some() {
        // Use TRUNCATE, because Group Replication would refuse a DELETE of so many rows.
        statements +=
            &format!("UPDATE kine_head SET format = {format} WHERE id = 1; TRUNCATE TABLE kine_rows;");
    }
    // MySQL ends a transaction when it creates, empties or renames a table.
    if !connection.is_postgres() {
        statements += "START TRANSACTION;";
    }
    if found.is_some() {
        statements += "DELETE FROM kine_batches; DELETE FROM kine_records; DELETE FROM kine_leases; DELETE FROM kine_head;";
    }
    let Identity { cluster_id, member_id, term } = new_identity();
    let (cluster_id, member_id, term) = (cluster_id as i64, member_id as i64, term.get());
    let Place { seq, id, next_location } = Place::FIRST;
    statements += &format!(
        "INSERT INTO kine_batches VALUES ({seq}, {id}, {next_location}, '');
         INSERT INTO kine_head VALUES (1, {format}, {cluster_id}, {member_id}, {term})"
    );
    // This statement has no time limit, because there can be millions of rows to remove.
    connection.run(statements).await.map_err(|error| address.failure(error))
}

/// Commits the store, and releases the lock.
pub async fn finish(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    takeover::reserve(connection, address).await?;
    unlock_tables(connection, address, &format!("UPDATE kine_head SET format = {FORMAT} WHERE id = 1;")).await
}

/// Runs the statements `last`, commits, and releases the lock.
async fn unlock_tables(connection: &mut Connection, address: &Address, last: &str) -> Result<(), Failure> {
    let end = if connection.is_postgres() { "COMMIT" } else { "COMMIT; SELECT RELEASE_LOCK('kine_tables')" };
    quick(address, connection.run(format!("{last} {end}"))).await
}
