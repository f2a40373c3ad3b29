//! Reading rows beside the writer: a small pool of read-only connections, one statement per call.

use super::blocks::read_in_blocks;
use super::chunks;
use super::file::connect;
use crate::backend::interface::{ReadError, RowReader, ScanFrom};
use crate::batch::{RowRef, Version};
use rusqlite::{Connection, ErrorCode, OpenFlags};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};

/// Limit on the idle connections in the pool. When more threads read at once, extra connections are opened and closed after
/// use. The runtime bounds the number of those threads.
const IDLE_MAX: usize = 4;

pub struct SqliteReader {
    path: PathBuf,
    /// Idle connections. While no read is running, the pool has at least one connection. So if the process cannot open any more
    /// files, a read can wait until another read returns its connection.
    pool: Mutex<Vec<Connection>>,
    returned: Condvar,
    _file: Arc<File>,
}

impl SqliteReader {
    /// `file` is the open database file (see `file::open_file`).
    pub fn new(path: PathBuf, file: Arc<File>) -> rusqlite::Result<Self> {
        let first = open(&path)?;
        Ok(SqliteReader { path, pool: Mutex::new(vec![first]), returned: Condvar::new(), _file: file })
    }

    fn with<T>(&self, read: impl FnOnce(&Connection) -> Result<T, ReadError>) -> Result<T, ReadError> {
        let connection = self.take()?;
        let result = read(&connection);
        let mut pool = self.pool();
        if pool.len() < IDLE_MAX {
            pool.push(connection);
            self.returned.notify_one();
        }
        result
    }

    /// Takes an idle connection, or else opens a new one.
    fn take(&self) -> Result<Connection, ReadError> {
        let pooled = self.pool().pop();
        if let Some(connection) = pooled {
            return Ok(connection);
        }
        match open(&self.path) {
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::CannotOpen) => {
                tracing::debug!(%error, "cannot open another connection to the database, so a read waits for a free connection");
                let mut pool = self.returned.wait_while(self.pool(), |pool| pool.is_empty()).expect(POISONED);
                Ok(pool.pop().expect("the pool was found not to be empty"))
            }
            opened => opened.map_err(failed),
        }
    }

    fn pool(&self) -> std::sync::MutexGuard<'_, Vec<Connection>> {
        self.pool.lock().expect(POISONED)
    }
}

const POISONED: &str = "no holder of the connection pool panics";

fn open(path: &Path) -> rusqlite::Result<Connection> {
    let connection = connect(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    // This statement reads the schema, and so opens the WAL. No later read has to open a file.
    connection.pragma_update(None, "cache_size", -1024)?;
    read_in_blocks(&connection);
    Ok(connection)
}

fn failed(error: rusqlite::Error) -> ReadError {
    match error {
        rusqlite::Error::FromSqlConversionFailure(_, _, damage) => ReadError::Damaged(damage.to_string()),
        error => ReadError::Io(error.to_string()),
    }
}

/// Calls `each` with every non-empty value and its index in `versions`, in the order in which the values are stored.
pub(super) fn visit(
    connection: &Connection,
    versions: &[Version],
    each: &mut dyn FnMut(usize, &[u8]),
) -> Result<(), ReadError> {
    let mut order: Vec<usize> = (0..versions.len()).filter(|&at| versions[at].value_len > 0).collect();
    order.sort_unstable_by_key(|&at| versions[at].location);
    let locations: Vec<_> = order.iter().map(|&at| versions[at].location).collect();
    match chunks::visit(connection, &locations, &mut |at, value| each(order[at], value)).map_err(failed)? {
        None => Ok(()),
        Some(missing) => Err(ReadError::Gone(missing)),
    }
}

impl RowReader for SqliteReader {
    fn visit(&self, versions: &[Version], each: &mut dyn FnMut(usize, &[u8])) -> Result<(), ReadError> {
        self.with(|connection| visit(connection, versions, each))
    }

    fn visit_rows(
        &self,
        from: ScanFrom,
        rows_max: usize,
        bytes_max: usize,
        each: &mut dyn FnMut(RowRef<'_>),
    ) -> Result<(), ReadError> {
        if rows_max == 0 || bytes_max == 0 {
            return Ok(());
        }
        let (mut rows, mut bytes) = (0, 0);
        let mut show = |row: RowRef<'_>| {
            (rows, bytes) = (rows + 1, bytes + row.value.len());
            each(row);
            rows < rows_max && bytes < bytes_max
        };
        self.with(|connection| {
            let start = match from {
                ScanFrom::Location(location) => location,
                ScanFrom::Revision(revision) => {
                    chunks::first_location(connection, revision).map_err(failed)?
                }
            };
            chunks::walk(connection, start, &mut show).map_err(failed)
        })
    }
}
