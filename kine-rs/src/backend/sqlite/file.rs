//! The database file: which program it belongs to, the settings of every connection, and the errors of opening it.
//!
//! Nothing is changed until we know that the file is ours, and that it has a format which this release writes.

use super::{APPLICATION_ID, FORMAT, VALUE_BYTES_MAX, stub};
use crate::backend::files::go_kine;
use crate::backend::files::lock::LockError;
use crate::backend::files::paths::{beside, directory_of, rows_directory, sync_directory};
use rusqlite::{Connection, ErrorCode, OpenFlags, config::DbConfig, ffi, limits::Limit};
use std::fs::File;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("database {path}: {error}")]
    File { path: PathBuf, error: std::io::Error },
    #[error("directory {path}: {error}")]
    Directory { path: PathBuf, error: std::io::Error },
    #[error(
        "database {path} has format {found}, but this release supports formats up to {FORMAT}. The database was left untouched: use a \
         newer release"
    )]
    NewerFormat { path: PathBuf, found: i64 },
    #[error(
        "{path} is a database of another program (application id {application_id:#x}); it was left untouched"
    )]
    Foreign { path: PathBuf, application_id: i64 },
    #[error(
        "database {path} is not empty; it was left untouched. Use another path, or move the database away"
    )]
    NotEmpty { path: PathBuf },
    #[error(
        "database {path} is open in another process; stop that process (perhaps a Go kine) and start again"
    )]
    InUse { path: PathBuf },
    #[error(
        "database {path} has a table \"kine\" without column {missing}, so kine 0.9 to 0.16 did not create it. The database was left \
         untouched"
    )]
    UnknownKine { path: PathBuf, missing: String },
    #[error("database {path} is corrupt: {detail}; restore a backup or move the file away")]
    Corrupt { path: PathBuf, detail: String },
    #[error(
        "the data of {path} is in {dir} now, because the datastore became a member of a raft group. Start the datastore as a raft \
         member. To return to SQLite, save a snapshot and restore it under another file name"
    )]
    Moved { path: PathBuf, dir: PathBuf },
    #[error(
        "{path} is only a placeholder. The data was moved to {dir}, which is missing. Put that directory back, or remove {path} to \
         start without data"
    )]
    OnlyStub { path: PathBuf, dir: PathBuf },
    #[error(
        "database {path} is missing or empty, but its write-ahead log {path}-wal has data. Put the database file back, or move the log \
         away to start without data"
    )]
    OnlyLog { path: PathBuf },
    #[error("SQLite {0} is too old: versions before 3.51.3 can corrupt a database")]
    Library(&'static str),
    #[error("database {path}: {error}")]
    Sqlite { path: PathBuf, error: rusqlite::Error },
}

/// Opens a connection with limits on sizes, and with settings that stop a hostile file from running code through its schema.
pub(super) fn connect(path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    let connection = Connection::open_with_flags(path, flags | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
    connection.busy_timeout(std::time::Duration::from_secs(5))?;
    Ok(connection)
}

/// Opens a file that may belong to another program: closing the connection leaves everything as it was.
pub(super) fn connect_to_unknown(path: &Path) -> rusqlite::Result<Connection> {
    let has_wal = beside(path, "-wal").exists();
    let connection = connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, has_wal)?;
    Ok(connection)
}

/// Creates the database's directory if it is missing. The parent of each new directory is synced, so that the new directory is
/// durable. SQLite syncs the database's own directory with its first commit.
pub(in crate::backend) fn create_directory(path: &Path) -> Result<(), OpenError> {
    use std::os::unix::fs::DirBuilderExt;
    let absent = |ancestor: &&Path| !ancestor.as_os_str().is_empty() && !ancestor.exists();
    let missing: Vec<&Path> = directory_of(path).ancestors().take_while(absent).collect();
    for directory in missing.into_iter().rev() {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)
            .and_then(|()| sync_directory(directory_of(directory)))
            .map_err(|error| OpenError::Directory { path: directory.into(), error })?;
    }
    Ok(())
}

/// Creates the file if it is missing. It holds secrets, so only its owner may read it; SQLite gives the WAL the same mode.
pub(super) fn create_file(path: &Path) -> Result<(), OpenError> {
    use std::os::unix::fs::OpenOptionsExt;
    let created = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path);
    match created {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
            Err(OpenError::File { path: path.into(), error })
        }
        _ => Ok(()),
    }
}

/// Opens the database file directly, in addition to SQLite's connections. Closing the returned file releases all locks that this
/// process has on the database, including SQLite's locks. So the returned file must outlive the connections.
pub(super) fn open_file(path: &Path) -> Result<File, OpenError> {
    File::open(path).map_err(|error| OpenError::File { path: path.into(), error })
}

/// Refuses the path of a store that was migrated to row files. Otherwise an empty database would be created beside those files.
pub(super) fn check_not_moved(path: &Path) -> Result<(), OpenError> {
    let dir = rows_directory(path);
    if dir.exists() {
        return Err(OpenError::Moved { path: path.into(), dir });
    }
    if stub::is_at(path) { Err(OpenError::OnlyStub { path: path.into(), dir }) } else { Ok(()) }
}

/// Refuses a write-ahead log whose database file is missing. SQLite would delete that log, and the newest writes with it.
pub(super) fn check_whole(path: &Path) -> Result<(), OpenError> {
    let bytes = |file: &Path| file.metadata().map_or(0, |found| found.len());
    let is_only_log = bytes(path) == 0 && bytes(&beside(path, "-wal")) > 0;
    if is_only_log { Err(OpenError::OnlyLog { path: path.into() }) } else { Ok(()) }
}

/// The program that owns a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// The file is new.
    Nobody,
    Us,
    /// The file is ours but has format 1, so it will be upgraded.
    Earlier,
    /// The Go kine wrote the file, so it will be taken over.
    GoKine,
}

/// Finds out which program owns the file, without writing to it. Refuses the file of an unknown program.
pub(super) fn check_owner(path: &Path, connection: &Connection) -> Result<Owner, OpenError> {
    let failed = |error| from_sqlite(path, error);
    let number = |pragma: &str| {
        connection.pragma_query_value(None, pragma, |row| row.get::<_, i64>(0)).map_err(failed)
    };
    let application_id = number("application_id")?;
    let format = number("user_version")?;
    let objects: i64 =
        connection.query_row("SELECT count(*) FROM sqlite_schema", [], |row| row.get(0)).map_err(failed)?;
    match (application_id, format) {
        (0, 0) if objects == 0 => Ok(Owner::Nobody),
        (APPLICATION_ID, found) if found > FORMAT => Err(OpenError::NewerFormat { path: path.into(), found }),
        (APPLICATION_ID, FORMAT) => Ok(Owner::Us),
        (APPLICATION_ID, 1) => Ok(Owner::Earlier),
        (0, 0) if has_table(connection, go_kine::TABLE).map_err(failed)? => Ok(Owner::GoKine),
        _ => Err(OpenError::Foreign { path: path.into(), application_id }),
    }
}

pub(super) fn has_table(connection: &Connection, name: &str) -> rusqlite::Result<bool> {
    connection.query_row(
        "SELECT count(*) > 0 FROM sqlite_schema WHERE type = 'table' AND name = ?1",
        [name],
        |row| row.get(0),
    )
}

pub(super) fn check_integrity(path: &Path, connection: &Connection) -> Result<(), OpenError> {
    let verdict: String = connection
        .query_row("PRAGMA quick_check(1)", [], |row| row.get(0))
        .map_err(|error| from_sqlite(path, error))?;
    if verdict == "ok" { Ok(()) } else { Err(OpenError::Corrupt { path: path.into(), detail: verdict }) }
}

/// True if a write failed only because there was no space for it, on the disk or in the quota of this user.
pub(super) fn is_full(connection: &Connection, error: &rusqlite::Error) -> bool {
    let Some(error) = error.sqlite_error() else { return false };
    match error.extended_code {
        ffi::SQLITE_IOERR_WRITE | ffi::SQLITE_IOERR_SHMSIZE => {
            // SAFETY: the connection is open.
            let reason = unsafe { ffi::sqlite3_system_errno(connection.handle()) };
            [libc::ENOSPC, libc::EDQUOT].contains(&reason)
        }
        _ => error.code == ErrorCode::DiskFull,
    }
}

pub(super) fn from_sqlite(path: &Path, error: rusqlite::Error) -> OpenError {
    use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase};
    if let rusqlite::Error::FromSqlConversionFailure(_, _, damage) = error {
        return OpenError::Corrupt { path: path.into(), detail: damage.to_string() };
    }
    match error.sqlite_error_code() {
        Some(DatabaseCorrupt | NotADatabase) => {
            OpenError::Corrupt { path: path.into(), detail: error.to_string() }
        }
        _ => OpenError::Sqlite { path: path.into(), error },
    }
}
