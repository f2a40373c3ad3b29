//! SQLite's write lock, which other programs can hold.

use rusqlite::{Connection, ErrorCode};
use std::path::Path;

/// Begins a write transaction. If another program holds the write lock, this function keeps waiting, because no data is lost by
/// waiting. Once `gives_up` returns true, the function stops waiting and returns SQLite's error.
pub(super) fn begin_write(
    connection: &Connection,
    database: &Path,
    gives_up: impl Fn() -> bool,
) -> rusqlite::Result<()> {
    loop {
        match connection.prepare_cached("BEGIN IMMEDIATE")?.execute([]) {
            Err(error) if is_busy(&error) && !gives_up() => {
                let holder = lock_holder(database).unwrap_or_else(|| "another program".to_owned());
                tracing::warn!(
                    database = %database.display(),
                    "{holder} holds the write lock of the database; all writes wait until it ends its transaction"
                );
            }
            other => return other.map(drop),
        }
    }
}

/// True if another program holds a lock that was needed.
pub(super) fn is_busy(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy)
}

/// The program that holds the write lock of a database in WAL mode, according to the kernel's list of locks. The lock is a byte
/// range of the `-shm` file. This function must not open that file, because closing it would release this process's locks.
fn lock_holder(database: &Path) -> Option<String> {
    use std::os::unix::fs::MetadataExt;
    /// Offset of SQLite's write lock in the `-shm` file.
    const WAL_WRITE_LOCK: u64 = 120;
    let inode = std::fs::metadata(super::beside(database, "-shm")).ok()?.ino();
    let locks = std::fs::read_to_string("/proc/locks").ok()?;
    // The fields of a line are: number, kind, strictness, access, process, `major:minor:inode`, first byte, last
    // byte.
    let holder = locks.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, _, _, "WRITE", process, file, first, last] = fields[..] else { return None };
        let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().unwrap_or(u64::MAX));
        let is_it = file.rsplit(':').next()?.parse() == Ok(inode) && (first..=last).contains(&WAL_WRITE_LOCK);
        is_it.then(|| process.to_owned())
    })?;
    let name = std::fs::read_to_string(format!("/proc/{holder}/comm")).unwrap_or_default();
    Some(format!("process {holder} ({})", name.trim()))
}
