//! Takes over a database that the Go kine wrote: converts its table to our rows, once and in one transaction.
//!
//! Invariant: a file is wholly kine's or wholly ours, whenever the process or the machine stops. Revisions, keys, values,
//! create revisions and the history since the last compaction stay as they are, so clients resume their watches. `open` calls
//! this module when it finds kine's table in a file without an `application_id`. `go_kine` interprets kine's rows, and
//! `docs/internals/formats/sqlite.md` describes the rules.

use super::chunks;
use super::file::{OpenError, check_integrity, connect, from_sqlite};
use super::fill::Filler;
use super::tables::{PAGE_SIZE, create_tables};
use crate::backend::files::go_kine::{KEPT, KineRow, Lives, RESERVE, TABLE, Unsound};
use crate::backend::kept::Tally;
use crate::batch::RowRef;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

/// The columns we read, the same in kine 0.9 to 0.16.
const COLUMNS: [&str; 8] =
    ["id", "name", "created", "deleted", "create_revision", "prev_revision", "lease", "value"];
/// How long to wait for another process to close the file. A child of this process has the file open until it calls `exec`.
const CLOSES_WITHIN: Duration = Duration::from_secs(1);

/// Converts kine's file to our format. No other process may have it open.
pub(super) fn take_over(path: &Path) -> Result<(), OpenError> {
    let failed = |error| from_sqlite(path, error);
    refuse_if_open(path)?;
    let connection = connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(failed)?;
    connection.pragma_update_and_check(None, "locking_mode", "EXCLUSIVE", |_| Ok(())).map_err(failed)?;
    connection.execute_batch("PRAGMA synchronous = FULL; BEGIN EXCLUSIVE").map_err(|error| {
        match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => {
                OpenError::InUse { path: path.into() }
            }
            _ => failed(error),
        }
    })?;
    check_columns(path, &connection)?;
    check_integrity(path, &connection)?;
    create_tables(&connection).map_err(failed)?;
    let (rows, revision) = convert(path, &connection)?;
    drop_indexes(&connection).map_err(failed)?;
    let end = format!("ALTER TABLE {TABLE} RENAME TO {KEPT}; {RESERVE}; COMMIT");
    connection.execute_batch(&end).map_err(failed)?;
    make_private(path);
    tracing::info!(path = %path.display(), rows, revision, "took over a database of kine; the table of the Go kine is kept as {KEPT}");
    // SQLite can't change the page size of a file that has a WAL. The writer turns the WAL on again.
    let vacuum = format!("PRAGMA journal_mode = DELETE; PRAGMA page_size = {PAGE_SIZE}; VACUUM");
    if let Err(error) = connection.execute_batch(&vacuum) {
        tracing::warn!(%error, "cannot reduce the page size of the database, so small writes cost more than in a new database");
    }
    connection.close().map_err(|(_, error)| failed(error))
}

/// Refuses a file that another process keeps open. This check is needed because an idle Go kine without a WAL holds no lock, so
/// SQLite would not notice it. Even if this check misses a Go kine, no write is lost: each of its writes either comes before the
/// takeover's transaction, or fails.
fn refuse_if_open(path: &Path) -> Result<(), OpenError> {
    let before = other_holders(path);
    if !before.is_empty() {
        std::thread::sleep(CLOSES_WITHIN);
        if !before.is_disjoint(&other_holders(path)) {
            return Err(OpenError::InUse { path: path.into() });
        }
    }
    Ok(())
}

/// Ids of the other processes that have the file open, as far as this process is allowed to see them.
fn other_holders(path: &Path) -> BTreeSet<OsString> {
    let identity = |path: &Path| std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let (Ok(path), Ok(own)) = (path.canonicalize(), std::fs::read_link("/proc/self")) else {
        return BTreeSet::new();
    };
    let file = identity(&path);
    // Compare file names before calling stat, because another open file may be on a network file system that hangs.
    let is_file = |link: &Path| {
        std::fs::read_link(link).is_ok_and(|target| target.file_name() == path.file_name())
            && identity(link) == file
    };
    let is_other = |id: &OsString| *id != own && id.as_encoded_bytes().iter().all(u8::is_ascii_digit);
    let holds =
        |id: &OsString| entries(&Path::new("/proc").join(id).join("fd")).any(|link| is_file(&link.path()));
    entries(Path::new("/proc")).map(|process| process.file_name()).filter(is_other).filter(holds).collect()
}

/// Makes the file readable by its owner only, which kine doesn't do. SQLite gives the WAL the same mode.
fn make_private(path: &Path) {
    if let Err(error) = std::fs::set_permissions(path, Permissions::from_mode(0o600)) {
        tracing::warn!(%error, path = %path.display(), "other users may be able to read the database");
    }
}

fn check_columns(path: &Path, connection: &Connection) -> Result<(), OpenError> {
    let failed = |error| from_sqlite(path, error);
    let mut statement = connection.prepare("SELECT name FROM pragma_table_info(?1)").map_err(failed)?;
    let found: BTreeSet<String> =
        statement.query_map([TABLE], |row| row.get(0)).and_then(Iterator::collect).map_err(failed)?;
    let missing: Vec<&str> = COLUMNS.into_iter().filter(|column| !found.contains(*column)).collect();
    if missing.is_empty() {
        Ok(())
    } else {
        Err(OpenError::UnknownKine { path: path.into(), missing: missing.join(", ") })
    }
}

/// Copies all rows and reads them back. Returns the number of rows and the resulting revision.
fn convert(path: &Path, connection: &Connection) -> Result<(u64, i64), OpenError> {
    let failed = |error| from_sqlite(path, error);
    let compacted: i64 = connection
        .query_row(
            "SELECT coalesce(max(prev_revision), 0) FROM kine WHERE name = 'compact_rev_key'",
            [],
            |row| row.get(0),
        )
        .map_err(failed)?;
    let mut filler = Filler::new(path, connection);
    let corrupt = |error: Unsound| OpenError::Corrupt { path: path.into(), detail: error.to_string() };
    let mut lives = Lives::since(compacted);
    let mut written = Tally::default();
    let mut statement = connection
        .prepare(
            "SELECT id, name, created, deleted, create_revision, prev_revision, lease, value
             FROM kine ORDER BY id",
        )
        .map_err(failed)?;
    let mut rows = statement.query([]).map_err(failed)?;
    while let Some(row) = rows.next().map_err(failed)? {
        if let Some(row) = lives.apply(read(row).map_err(failed)?).map_err(corrupt)? {
            filler.row((&row).into())?;
            add(&mut written, &(&row).into());
        }
    }
    let (records, revision) = lives.finish(highest_id(connection).map_err(failed)?).map_err(corrupt)?;
    records.iter().try_for_each(|record| filler.record(record))?;
    filler.finish()?;
    let mut stored = Tally::default();
    let mut take = |row: RowRef<'_>| {
        add(&mut stored, &row);
        true
    };
    chunks::walk(connection, 0, &mut take).map_err(failed)?;
    if stored != written {
        let detail =
            "after the conversion, the rows that were read back differ from the rows that were written"
                .to_owned();
        return Err(OpenError::Corrupt { path: path.into(), detail });
    }
    Ok((written.rows(), revision))
}

fn add(tally: &mut Tally, RowRef { version, key, value, .. }: &RowRef<'_>) {
    tally
        .add(&[version.mod_revision, version.create_revision, version.version, version.lease], &[key, value]);
}

/// The highest id that kine's table ever assigned. The row with that id may be gone, but the id must not be used again as a
/// revision.
fn highest_id(connection: &Connection) -> rusqlite::Result<i64> {
    let counted: bool = connection.query_row(
        "SELECT count(*) > 0 FROM sqlite_schema WHERE name = 'sqlite_sequence'",
        [],
        |row| row.get(0),
    )?;
    if !counted {
        return Ok(0);
    }
    let seq: Option<i64> = connection
        .query_row("SELECT seq FROM sqlite_sequence WHERE name = ?1", [TABLE], |row| row.get(0))
        .optional()?;
    Ok(seq.unwrap_or(0))
}

/// Drops the indexes of kine's table. They are of no use here, and kine makes them again if the table is renamed back.
fn drop_indexes(connection: &Connection) -> rusqlite::Result<()> {
    let mut statement = connection.prepare(
        "SELECT name FROM sqlite_schema WHERE type = 'index' AND tbl_name = ?1 AND sql IS NOT NULL",
    )?;
    let names: Vec<String> = statement.query_map([TABLE], |row| row.get(0))?.collect::<Result<_, _>>()?;
    drop(statement);
    for name in names {
        connection.execute_batch(&format!("DROP INDEX \"{}\"", name.replace('"', "\"\"")))?;
    }
    Ok(())
}

fn read(row: &rusqlite::Row) -> rusqlite::Result<KineRow> {
    let number = |column| row.get::<_, Option<i64>>(column).map(Option::unwrap_or_default);
    Ok(KineRow {
        revision: row.get(0)?,
        name: bytes(row, 1)?,
        created: number(2)? != 0,
        deleted: number(3)? != 0,
        create_revision: number(4)?,
        prev_revision: number(5)?,
        lease: number(6)?,
        value: bytes(row, 7)?,
    })
}

/// Reads a column as bytes. In kine's file, the column may hold a value of any type.
fn bytes(row: &rusqlite::Row, column: usize) -> rusqlite::Result<Vec<u8>> {
    Ok(match row.get_ref(column)? {
        ValueRef::Null => Vec::new(),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes.to_vec(),
        ValueRef::Integer(number) => number.to_string().into_bytes(),
        ValueRef::Real(number) => number.to_string().into_bytes(),
    })
}
