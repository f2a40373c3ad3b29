//! Makes SQLite read and write the database in blocks of several pages. SQLite itself does I/O page by page, but a chunk of
//! rows spans several consecutive pages.
//!
//! A cached block stays valid for one read transaction, because the pages that such a transaction reads from the file do not
//! change meanwhile. Each transaction begins by taking a lock, which clears the cached block. Writes are buffered only while a
//! new database is filled, and the buffer is flushed before any other operation on the file.

use rusqlite::{Connection, ffi};
use std::cell::RefCell;
use std::ffi::{c_int, c_void};
use std::ptr::null_mut;
use std::sync::OnceLock;

/// Bytes read at a time, and the alignment of a block.
const BLOCK_BYTES: usize = 16 << 10;
/// Bytes that are buffered before they are written. SQLite's `xWrite` accepts less than 128 KiB at a time.
const GATHERED_BYTES: usize = 64 << 10;

/// SQLite's own table of file methods, and two copies in which some methods are replaced by ours.
struct Methods {
    sqlite: ffi::sqlite3_io_methods,
    reading: ffi::sqlite3_io_methods,
    filling: ffi::sqlite3_io_methods,
}

static METHODS: OnceLock<Methods> = OnceLock::new();

/// The block that a thread has read last.
struct Block {
    /// Null if no block is cached.
    file: *mut ffi::sqlite3_file,
    begin: i64,
    bytes: [u8; BLOCK_BYTES],
}

/// Consecutive pages that a thread has buffered for writing.
#[derive(Default)]
struct Gathered {
    begin: i64,
    bytes: Vec<u8>,
}

thread_local! {
    static BLOCK: RefCell<Box<Block>> =
        RefCell::new(Box::new(Block { file: null_mut(), begin: 0, bytes: [0; BLOCK_BYTES] }));
    static GATHERED: RefCell<Gathered> = RefCell::default();
}

/// Makes a read-only connection read in blocks. The database must be in WAL mode.
pub(super) fn read_in_blocks(connection: &Connection) {
    replace_methods(connection, |methods| &methods.reading);
}

/// Makes a connection to a new database write in blocks. The thread must have no other connection that writes in blocks, and
/// the database must not be in WAL mode.
pub(super) fn write_in_blocks(connection: &Connection) {
    replace_methods(connection, |methods| &methods.filling);
}

fn replace_methods(
    connection: &Connection,
    ours: impl Fn(&'static Methods) -> &'static ffi::sqlite3_io_methods,
) {
    let mut file: *mut ffi::sqlite3_file = null_mut();
    let pointer = ffi::SQLITE_FCNTL_FILE_POINTER;
    // SAFETY: the connection is open and used by this thread alone. SQLite returns a file that stays open as long as
    // the connection does, and calls the methods that `pMethods` points to.
    unsafe {
        ffi::sqlite3_file_control(connection.handle(), c"main".as_ptr(), pointer, (&raw mut file).cast());
        if let Some(file) = file.as_mut()
            && let Some(&sqlite) = file.pMethods.as_ref()
        {
            file.pMethods = ours(METHODS.get_or_init(|| Methods {
                sqlite,
                reading: ffi::sqlite3_io_methods { xRead: Some(read), xShmLock: Some(lock), ..sqlite },
                filling: ffi::sqlite3_io_methods {
                    xClose: Some(filling::close),
                    xRead: Some(filling::read),
                    xWrite: Some(filling::write),
                    xTruncate: Some(filling::truncate),
                    xSync: Some(filling::sync),
                    xFileSize: Some(filling::file_size),
                    xUnlock: Some(filling::unlock),
                    xFileControl: Some(filling::file_control),
                    ..sqlite
                },
            }));
        }
    }
}

fn sqlite() -> &'static ffi::sqlite3_io_methods {
    &METHODS.get().expect("files have our methods only once these are known").sqlite
}

/// Reads from the cached block, and loads the block first if needed. Reads across blocks, or in the file's last block,
/// bypass the cache.
///
/// # Safety
/// The same as for SQLite's `xRead`: `into` must have room for `amount` bytes.
unsafe extern "C" fn read(
    file: *mut ffi::sqlite3_file,
    into: *mut c_void,
    amount: c_int,
    offset: i64,
) -> c_int {
    let sqlite = sqlite().xRead.expect("SQLite's files can be read");
    let within = offset as usize % BLOCK_BYTES;
    let amount_bytes = amount as usize;
    if within + amount_bytes <= BLOCK_BYTES {
        let found = BLOCK.with_borrow_mut(|block| {
            let begin = offset - within as i64;
            if (block.file, block.begin) != (file, begin) {
                block.file = null_mut();
                // SAFETY: the block has room for `BLOCK_BYTES` bytes.
                let code =
                    unsafe { sqlite(file, block.bytes.as_mut_ptr().cast(), BLOCK_BYTES as c_int, begin) };
                if code != ffi::SQLITE_OK {
                    return false;
                }
                (block.file, block.begin) = (file, begin);
            }
            let found = &block.bytes[within..within + amount_bytes];
            // SAFETY: the caller guarantees that `into` has room for `amount` bytes.
            unsafe { into.cast::<u8>().copy_from_nonoverlapping(found.as_ptr(), amount_bytes) };
            true
        });
        if found {
            return ffi::SQLITE_OK;
        }
    }
    // SAFETY: the caller upholds the contract of `xRead`.
    unsafe { sqlite(file, into, amount, offset) }
}

/// Takes or releases a lock, and clears the cached block.
///
/// # Safety
/// The same as for SQLite's `xShmLock`.
unsafe extern "C" fn lock(file: *mut ffi::sqlite3_file, first: c_int, count: c_int, flags: c_int) -> c_int {
    BLOCK.with_borrow_mut(|block| block.file = null_mut());
    let sqlite = sqlite().xShmLock.expect("SQLite's files can be locked");
    // SAFETY: the caller upholds the contract of `xShmLock`.
    unsafe { sqlite(file, first, count, flags) }
}

/// File methods for a database that is being filled. All except `write` flush the buffered pages, and then call SQLite's
/// method.
///
/// # Safety
/// The same as for the corresponding methods of SQLite.
mod filling {
    use super::{GATHERED, GATHERED_BYTES, sqlite};
    use rusqlite::ffi::{SQLITE_OK, sqlite3_file};
    use std::ffi::{c_int, c_void};

    macro_rules! after_writing {
        ($name:ident = $method:ident($($argument:ident: $type:ty),*)) => {
            pub unsafe extern "C" fn $name(file: *mut sqlite3_file, $($argument: $type),*) -> c_int {
                // SAFETY: the caller upholds the contract of SQLite's method.
                let (written, done) = unsafe {
                    let method = sqlite().$method.expect("SQLite's files have all methods");
                    (write_gathered(file), method(file, $($argument),*))
                };
                if written == SQLITE_OK { done } else { written }
            }
        };
    }

    after_writing!(close = xClose());
    after_writing!(read = xRead(into: *mut c_void, amount: c_int, offset: i64));
    after_writing!(truncate = xTruncate(bytes: i64));
    after_writing!(sync = xSync(flags: c_int));
    after_writing!(file_size = xFileSize(bytes: *mut i64));
    after_writing!(unlock = xUnlock(level: c_int));
    after_writing!(file_control = xFileControl(operation: c_int, argument: *mut c_void));

    pub unsafe extern "C" fn write(
        file: *mut sqlite3_file,
        from: *const c_void,
        amount: c_int,
        offset: i64,
    ) -> c_int {
        let is_next = GATHERED.with_borrow(|gathered| {
            let next = gathered.begin + gathered.bytes.len() as i64;
            next == offset && gathered.bytes.len() + amount as usize <= GATHERED_BYTES
        });
        // SAFETY: the caller upholds the contract of `xWrite`.
        let code = if is_next { SQLITE_OK } else { unsafe { write_gathered(file) } };
        if code == SQLITE_OK {
            GATHERED.with_borrow_mut(|gathered| {
                if gathered.bytes.is_empty() {
                    gathered.begin = offset;
                }
                // SAFETY: `from` points to `amount` bytes.
                gathered
                    .bytes
                    .extend(unsafe { std::slice::from_raw_parts(from.cast::<u8>(), amount as usize) });
            });
        }
        code
    }

    unsafe fn write_gathered(file: *mut sqlite3_file) -> c_int {
        GATHERED.with_borrow_mut(|gathered| {
            if gathered.bytes.is_empty() {
                return SQLITE_OK;
            }
            let (from, amount) = (gathered.bytes.as_ptr().cast(), gathered.bytes.len() as c_int);
            // SAFETY: the caller guarantees that `file` is valid.
            let code = unsafe {
                sqlite().xWrite.expect("SQLite's files can be written")(file, from, amount, gathered.begin)
            };
            gathered.bytes.clear();
            code
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_reads_what_was_written_since_the_last_one() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Connection::open(dir.path().join("db")).unwrap();
        let writer = open();
        let tables = "CREATE TABLE t AS SELECT 0 AS number; CREATE TABLE other AS SELECT zeroblob(100000)";
        writer.execute_batch(&format!("PRAGMA journal_mode = WAL; {tables}")).unwrap();
        let reader = open();
        let read = || reader.query_row("SELECT number FROM t", [], |row| row.get::<_, i64>(0)).unwrap();
        assert_eq!(read(), 0);
        read_in_blocks(&reader);
        for number in 1..4 {
            writer.execute("UPDATE t SET number = ?1", [number]).unwrap();
            // After the checkpoint, the new value is in the first block of the file.
            writer.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(())).unwrap();
            assert_eq!(read(), number);
        }
    }
}
