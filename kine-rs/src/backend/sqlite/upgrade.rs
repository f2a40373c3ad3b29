//! Upgrades a database from format 1, which has one table entry per row, to the current format. It runs once, in one
//! transaction.
//!
//! Locations stay as they are. The saved copy of the index is discarded, because the triggers that invalidate that copy belong to
//! the old table.

use super::chunks::Packer;
use super::file::{OpenError, from_sqlite};
use super::index::image_record;
use super::lock::begin_write;
use super::tables::ROWS;
use super::{FORMAT, records};
use crate::batch::{RowRef, Version};
use rusqlite::Connection;
use std::path::Path;

pub(super) fn upgrade(path: &Path, connection: &Connection) -> Result<(), OpenError> {
    let rows = convert(path, connection).map_err(|error| from_sqlite(path, error))?;
    tracing::info!(path = %path.display(), rows, "upgraded a database of format 1 to format {FORMAT}");
    Ok(())
}

fn convert(path: &Path, connection: &Connection) -> rusqlite::Result<u64> {
    begin_write(connection, path, || false)?;
    connection.execute_batch(&format!("ALTER TABLE rows RENAME TO earlier; {ROWS}"))?;
    let (mut packer, mut count) = (Packer::default(), 0);
    {
        let mut statement = connection.prepare(
            "SELECT location, revision, create_revision, version, lease, sub, key, value FROM earlier ORDER BY location",
        )?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let (key, value) = (row.get_ref(6)?.as_blob()?, row.get_ref(7)?.as_blob()?);
            let version = Version {
                location: row.get(0)?,
                mod_revision: row.get(1)?,
                create_revision: row.get(2)?,
                version: row.get(3)?,
                lease: row.get(4)?,
                value_len: value.len() as u32,
            };
            packer.add(connection, &RowRef { sub: row.get(5)?, version, key, value })?;
            count += 1;
        }
    }
    packer.finish(connection)?;
    records::store(connection, &image_record(None))?;
    connection.execute_batch(&format!("DROP TABLE earlier; PRAGMA user_version = {FORMAT}; COMMIT"))?;
    Ok(count)
}
