//! Takes over the table of a Go kine, by converting its rows to ours once. `go_kine` interprets the rows. `schema` calls this
//! module while `schema` holds its lock.
//!
//! The order is: convert, rename, compare. No kine can write to the renamed table, so if that table still has exactly the rows
//! that were converted, no write is lost. Otherwise the rename is undone. After a successful takeover, the name of kine's table is
//! taken by an empty placeholder table that no kine can use.
//!
//! PostgreSQL does all of this in one transaction. MySQL cannot, because it commits when it renames a table, and Group
//! Replication refuses large transactions. So on MySQL the format in `kine_head` marks the tables as unfinished.

mod users;

use super::address::Address;
use super::connection::{Columns, Connection, Value, quick, steadily};
use super::failure::Failure;
use super::fill::Filler;
use crate::backend::files::go_kine::{KEPT, KineRow, Lives, RESERVE, TABLE, Unsound};
use crate::backend::kept::Tally;
use std::cell::Cell;

/// Number of rows that are converted at a time. It is small because each value can have a megabyte.
const ROWS_MAX: i64 = 200;

/// The start of a query for rows of kine's table. The function `change` decodes the result.
macro_rules! columns {
    () => {
        "SELECT id, name, COALESCE(created, 0), COALESCE(deleted, 0), COALESCE(create_revision, 0),
                COALESCE(prev_revision, 0), COALESCE(lease, 0), COALESCE(value, '') "
    };
}

/// Summary of a takeover, for the log.
pub struct Converted {
    pub rows: u64,
    pub revision: i64,
}

/// True if the current schema has this table with this column, even if the database user has no right to read the table.
pub async fn has(
    connection: &mut Connection,
    address: &Address,
    table: &str,
    column: &str,
) -> Result<bool, Failure> {
    let count = if connection.is_postgres() {
        format!(
            "SELECT COUNT(*) FROM pg_class t JOIN pg_namespace s ON s.oid = relnamespace JOIN pg_attribute ON attrelid = t.oid
             WHERE nspname = current_schema() AND relname = '{table}' AND attname = '{column}'"
        )
    } else {
        // MySQL hides the columns from a user without rights, but shows whether the table has an auto-increment column,
        // such as kine's `id`.
        let this = format!("table_schema = DATABASE() AND table_name = '{table}'");
        format!(
            "SELECT (SELECT COUNT(*) FROM information_schema.columns WHERE {this} AND column_name = '{column}')
                  + (SELECT COUNT(auto_increment) FROM information_schema.tables WHERE {this} AND '{column}' = 'id')"
        )
    };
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

/// Creates the placeholder table that stops a Go kine from using our database.
pub async fn reserve(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    quick(address, connection.run(RESERVE.to_owned())).await?;
    if is_due(connection, address).await? {
        return Err(users::in_use(address, "the Go kine has just created its table"));
    }
    Ok(())
}

/// Refuses a database that still has the table of an earlier takeover, because that table may hold the only copy of the data.
pub async fn refuse_second(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    if has(connection, address, KEPT, "id").await? {
        let reason = format!(
            "the database has a table {KEPT} from an earlier takeover of a Go kine's data. If you need that data, rename the table to \
             {TABLE}. Otherwise drop the table. Then start again"
        );
        return Err(Failure::refused(address, reason));
    }
    Ok(())
}

/// Refuses to create an empty store in PostgreSQL if the operator may have meant the data in another schema. That is the case
/// if the endpoint names no schema, and another schema has a Go kine's table or a store of this database user. The default schema
/// depends on the database user and its rights, so it is easy to get the wrong one.
pub async fn refuse_other_schema(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    const OTHER: &str = "SELECT nspname::text, relname::text, current_schema()::text
         FROM pg_class t JOIN pg_namespace s ON s.oid = relnamespace JOIN pg_attribute ON attrelid = t.oid
         WHERE nspname <> current_schema()
           AND lower(btrim(split_part(current_setting('search_path'), ',', 1), ' \"')) <> lower(current_schema())
           AND (relname = 'kine' AND attname = 'prev_revision'
             OR relname = 'kine_head' AND attname = 'format' AND nspname = ANY(current_schemas(false))
                AND pg_get_userbyid(relowner) = current_user)";
    if !connection.is_postgres() {
        return Ok(());
    }
    let mut reason = None;
    let take = |row: &dyn Columns| {
        let text = |at| row.bytes(at).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let (other, table, here) = (text(0)?, text(1)?, text(2)?);
        reason = Some(format!(
            "schema {here} has no datastore tables, but schema {other} has a table {table}. To use that data, add search_path={other} \
             to the endpoint's parameters, with a login that owns the table. To start without data, add search_path={here}"
        ));
        Ok(())
    };
    quick(address, connection.query(OTHER, &[], take)).await?;
    reason.map_or(Ok(()), |reason| Err(Failure::refused(address, reason)))
}

/// Waits until no Go kine uses its table, so that the table can be converted.
pub async fn claim(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    refuse_second(connection, address).await?;
    if connection.is_postgres() {
        // With this setting, a row security policy causes an error instead of hiding rows.
        quick(address, connection.run("SET LOCAL row_security = off".to_owned())).await?;
    }
    users::wait_until_gone(connection, address).await
}

/// Converts and renames the table after `claim` has succeeded. Our tables must contain only the empty first batch.
pub async fn take_over(connection: &mut Connection, address: &Address) -> Result<Converted, Failure> {
    let (converted, read) = convert(connection, address).await?;
    quick(address, connection.run(format!("ALTER TABLE {TABLE} RENAME TO {KEPT}; {RESERVE}"))).await?;
    if tally_kept(connection, address).await? != read {
        undo(connection, address).await?;
        return Err(users::in_use(address, "its table has changed during the takeover"));
    }
    Ok(converted)
}

/// Renames kine's table back to its original name, if an unfinished takeover has renamed it.
pub async fn undo(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    if has(connection, address, KEPT, "id").await? && !is_due(connection, address).await? {
        let back = format!("DROP TABLE IF EXISTS {TABLE}; ALTER TABLE {KEPT} RENAME TO {TABLE}");
        quick(address, connection.run(back)).await?;
    }
    Ok(())
}

/// Converts all rows of kine's table. Also returns the tally (count and checksum) of the rows that were read.
async fn convert(connection: &mut Connection, address: &Address) -> Result<(Converted, Tally), Failure> {
    const COMPACTED: &str = "SELECT COALESCE(MAX(prev_revision), 0) FROM kine WHERE name = 'compact_rev_key'";
    let [compacted] = quick(address, connection.numbers(COMPACTED, &[])).await?.unwrap_or([0]);
    let unsound = |error: Unsound| Failure::refused(address, error.to_string());
    let (mut lives, mut read) = (Lives::since(compacted), Tally::default());
    read.add(&[compacted], &[]);
    let mut filler = Filler::new(connection, address);
    let (mut last, mut rows) = (0, 0);
    loop {
        let changes = changes(filler.connection, address, last).await?;
        let Some(newest) = changes.last() else { break };
        last = newest.revision;
        for change in changes {
            add(&mut read, &change);
            if let Some(row) = lives.apply(change).map_err(unsound)? {
                filler.row(row).await?;
                rows += 1;
            }
        }
    }
    let (records, revision) = lives.finish(last).map_err(unsound)?;
    for record in records {
        filler.record(record).await?;
    }
    filler.finish().await?;
    Ok((Converted { rows, revision }, read))
}

async fn changes(
    connection: &mut Connection,
    address: &Address,
    after: i64,
) -> Result<Vec<KineRow>, Failure> {
    const CHANGES: &str = concat!(columns!(), "FROM kine WHERE id > ? ORDER BY id LIMIT ?");
    let (mut changes, count) = (Vec::new(), Cell::new(0));
    let take = |row: &dyn Columns| {
        changes.push(change(row)?);
        count.set(changes.len());
        Ok(())
    };
    let page = [Value::Number(after), Value::Number(ROWS_MAX)];
    steadily(&count, address, connection.query(CHANGES, &page, take)).await?;
    Ok(changes)
}

/// Reads the renamed table, and computes its tally (count and checksum) in the same way as `convert`.
async fn tally_kept(connection: &mut Connection, address: &Address) -> Result<Tally, Failure> {
    const ALL: &str = concat!(columns!(), "FROM kine_before_takeover WHERE id > 0");
    let (mut tally, mut compacted, count) = (Tally::default(), 0, Cell::new(0));
    let take = |row: &dyn Columns| {
        let change = change(row)?;
        if change.name == b"compact_rev_key" {
            compacted = change.prev_revision.max(compacted);
        }
        add(&mut tally, &change);
        count.update(|count| count + 1);
        Ok(())
    };
    steadily(&count, address, connection.query(ALL, &[], take)).await?;
    tally.add(&[compacted], &[]);
    Ok(tally)
}

fn change(row: &dyn Columns) -> Result<KineRow, sqlx::Error> {
    Ok(KineRow {
        revision: row.number(0)?,
        name: row.bytes(1)?.to_vec(),
        created: row.number(2)? != 0,
        deleted: row.number(3)? != 0,
        create_revision: row.number(4)?,
        prev_revision: row.number(5)?,
        lease: row.number(6)?,
        value: row.bytes(7)?.to_vec(),
    })
}

fn add(tally: &mut Tally, change: &KineRow) {
    let KineRow { revision, name, created, deleted, create_revision, prev_revision, lease, value } = change;
    let numbers = [*revision, (*created).into(), (*deleted).into(), *create_revision, *prev_revision, *lease];
    tally.add(&numbers, &[name, value]);
}
