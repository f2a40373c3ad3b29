//! Taking over the table of a Go kine: its rows become ours, in one transaction, once. `go_kine` knows what they mean.
//!
//! The table is renamed last, so that a takeover that fails leaves kine's database as it was. An empty table takes its place, which no
//! kine can use.

use super::RETRY_AFTER;
use super::address::Address;
use super::connection::{Columns, Connection, Value, quick};
use super::failure::Failure;
use super::fill::Filler;
use crate::backend::files::go_kine::{KEPT, KineRow, Lives, RESERVE, TABLE, Unsound};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Rows converted at a time: their values can have a megabyte each.
const ROWS_MAX: i64 = 200;
/// Time for a kine that was just stopped to count as gone.
const LEAVES_WITHIN: Duration = Duration::from_secs(10);

/// True if the database has a table with this name and this column.
async fn has(
    connection: &mut Connection,
    address: &Address,
    table: &str,
    column: &str,
) -> Result<bool, Failure> {
    let here = if connection.is_postgres() { "current_schema()" } else { "DATABASE()" };
    let count = format!(
        "SELECT COUNT(*) FROM information_schema.columns
         WHERE table_schema = {here} AND table_name = '{table}' AND column_name = '{column}'"
    );
    Ok(quick(address, connection.count(&count)).await? > 0)
}

/// True if there is a table of a Go kine.
pub async fn is_due(connection: &mut Connection, address: &Address) -> Result<bool, Failure> {
    has(connection, address, TABLE, "id").await
}

/// True if no Go kine can use the database.
pub async fn is_reserved(connection: &mut Connection, address: &Address) -> Result<bool, Failure> {
    has(connection, address, TABLE, "reserved").await
}

/// Keeps Go kines out of a database that is ours, and keeps the table that was converted.
pub async fn reserve(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    if is_due(connection, address).await? {
        refuse_second(connection, address).await?;
        quick(address, connection.run(format!("ALTER TABLE {TABLE} RENAME TO {KEPT}"))).await?;
    }
    quick(address, connection.run(RESERVE.to_owned())).await
}

async fn refuse_second(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    if has(connection, address, KEPT, "id").await? {
        let reason = format!(
            "it has a table {KEPT} from an earlier takeover; drop it, or rename it to {TABLE} if you need its data, and start again"
        );
        return Err(Failure::refused(address, reason));
    }
    Ok(())
}

/// Returns true if there is a table of a Go kine. No kine uses it then, and none can write to it until the transaction ends.
pub async fn claim(connection: &mut Connection, address: &Address) -> Result<bool, Failure> {
    refuse_second(connection, address).await?;
    if !is_due(connection, address).await? {
        return Ok(false);
    }
    // A kine looks for changes every second. Other sessions may be idle ones of a pooler, or of a person.
    let users = if connection.is_postgres() {
        "SELECT CONCAT(usename, ' at ', COALESCE(HOST(client_addr), 'a socket')) FROM pg_stat_activity
         WHERE datname = current_database() AND pid <> pg_backend_pid() AND application_name <> 'kine-rs'
           AND query LIKE '%kine%' AND (state <> 'idle' OR state_change > clock_timestamp() - INTERVAL '5 seconds')"
    } else {
        "SELECT CONCAT(user, ' at ', host) FROM information_schema.processlist
         WHERE db = DATABASE() AND id <> CONNECTION_ID() AND COALESCE(info, '') NOT LIKE 'SELECT GET_LOCK%'
           AND (command <> 'Sleep' OR time < 5)"
    };
    let started = Instant::now();
    loop {
        if connection.is_postgres() {
            // Otherwise a transaction always sees the sessions that it saw first.
            quick(address, connection.run("SELECT pg_stat_clear_snapshot()".to_owned())).await?;
        }
        let mut found = BTreeSet::new();
        let take = |row: &dyn Columns| {
            found.insert(String::from_utf8_lossy(&row.bytes(0)?).into_owned());
            Ok(())
        };
        quick(address, connection.query(users, &[], take)).await?;
        if found.is_empty() {
            break;
        }
        if started.elapsed() > LEAVES_WITHIN {
            let found = found.into_iter().collect::<Vec<_>>().join(", ");
            let reason = format!("a Go kine uses it ({found}); stop it everywhere and start again");
            return Err(Failure::refused(address, reason));
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
    if connection.is_postgres() {
        quick(address, connection.run(format!("LOCK TABLE {TABLE} IN EXCLUSIVE MODE"))).await?;
    }
    Ok(true)
}

/// Converts the table that was claimed, in the transaction of the caller. There is nothing yet but the first batch.
pub async fn convert(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    const COMPACTED: &str = "SELECT COALESCE(MAX(prev_revision), 0) FROM kine WHERE name = 'compact_rev_key'";
    let compacted = quick(address, connection.numbers(COMPACTED, &[])).await?;
    let unsound = |error: Unsound| Failure::refused(address, error.to_string());
    let mut lives = Lives::since(compacted.map_or(0, |[revision]| revision));
    let mut filler = Filler::new(connection, address);
    let (mut last, mut count) = (0, 0);
    loop {
        let changes = quick(address, changes(filler.connection, last)).await?;
        let Some(newest) = changes.last() else { break };
        last = newest.revision;
        for change in changes {
            if let Some(row) = lives.apply(change).map_err(unsound)? {
                filler.row(row).await?;
                count += 1;
            }
        }
    }
    let (records, revision) = lives.finish(last).map_err(unsound)?;
    for record in records {
        filler.record(record).await?;
    }
    filler.finish().await?;
    tracing::info!(
        rows = count,
        revision,
        "{address}: took over the data of a Go kine; its table is kept as {KEPT}"
    );
    Ok(())
}

async fn changes(connection: &mut Connection, after: i64) -> Result<Vec<KineRow>, sqlx::Error> {
    const CHANGES: &str =
        "SELECT id, name, COALESCE(created, 0), COALESCE(deleted, 0), COALESCE(create_revision, 0),
                COALESCE(prev_revision, 0), COALESCE(lease, 0), COALESCE(value, '')
         FROM kine WHERE id > ? ORDER BY id LIMIT ?";
    let mut changes = Vec::new();
    let take = |row: &dyn Columns| {
        changes.push(KineRow {
            revision: row.number(0)?,
            name: row.bytes(1)?.to_vec(),
            created: row.number(2)? != 0,
            deleted: row.number(3)? != 0,
            create_revision: row.number(4)?,
            prev_revision: row.number(5)?,
            lease: row.number(6)?,
            value: row.bytes(7)?.to_vec(),
        });
        Ok(())
    };
    connection.query(CHANGES, &[Value::Number(after), Value::Number(ROWS_MAX)], take).await?;
    Ok(changes)
}
