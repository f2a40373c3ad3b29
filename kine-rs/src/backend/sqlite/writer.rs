//! The writer connection: commits batches and keeps the WAL and the file small.

use super::checkpoint::Checkpointer;
use super::chunks::{self, Packer};
use super::file::is_full;
use super::index::{GUARDS, image_record};
use super::integrity::IntegrityCheck;
use super::lock::{begin_write, is_busy};
use super::options::{Durable, Options, synchronous};
use super::reader::visit;
use super::records;
use crate::backend::files::go_kine::RESERVE;
use crate::backend::files::lock::LockFile;
use crate::backend::files::paths::directory_of;
use crate::backend::interface::{
    Appended, CommitError, Event, Listener, Log, NotNow, ReadError, Rows, Size, copied,
};
use crate::batch::{Batch, Bucket, Location, Record, StoredRecord, Version};
use crate::mvcc::image::ImageId;
use crate::os::space::Space;
use crate::threshold::Threshold;
use bytes::Bytes;
use rusqlite::hooks::Wal;
use rusqlite::{Connection, ffi};
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};

/// Growth of the WAL after which a background checkpoint is requested. A checkpoint writes each page once, however often it
/// changed.
const CHECKPOINT_BYTES: u64 = 4 << 20;
/// WAL size at which the writer finishes a checkpoint itself, so that the WAL starts over. All clients wait for that checkpoint.
/// So the writer delays it until at most `LAST_PART_BYTES` are left to copy, or until the WAL has reached twice this size.
const WAL_BYTES_MAX: Threshold = Threshold::new(32 << 20, 1 << 20);
const LAST_PART_BYTES: u64 = 512 << 10;
/// Free space that may always stay in the file. More free space is released automatically, but only if that requires copying at
/// most `COPIED_BYTES_MAX` of data, because writes wait during the copy.
const FREE_BYTES_KEPT: u64 = 4 << 20;
const COPIED_BYTES_MAX: u64 = 8 << 20;
/// A defragmentation runs only if at least 1 / `DEFRAGMENTED_PART` of the file is free, because all writes wait for it.
const DEFRAGMENTED_PART: u64 = 16;
/// Size of the test write that finds out whether a full disk has space again. It is a few pages, so that the next small write
/// fits too.
const PROBE_BYTES: usize = 64 << 10;
/// The disk counts as full when less than this reserve is free. On a small disk, the reserve is an eighth of the disk. The
/// reserve is kept for deletions and compactions.
const SPACE_KEPT_BYTES: u64 = 64 << 20;
/// After the disk was full, it must have this much free space in addition to the reserve before it no longer counts as full.
const SPACE_REGAINED_BYTES: u64 = 1 << 20;
/// Interval between checks of the free space while the driver is active.
const SPACE_WATCHED_EVERY: Duration = Duration::from_millis(10);

pub struct SqliteWriter {
    path: PathBuf,
    durable: Durable,
    connection: Connection,
    /// Pages in the WAL after the last commit.
    wal_pages: Arc<AtomicI32>,
    /// Size of the WAL when a checkpoint was last asked for.
    checkpointed: u64,
    checkpointer: Checkpointer,
    /// Free space inside the file at the last compaction, before the compacted rows were removed.
    unneeded: u64,
    page_size: u64,
    check: Option<IntegrityCheck>,
    /// Records that were made when the store started, and are not stored yet. The first successful write stores them.
    unstored: Vec<StoredRecord>,
    /// True while the disk is full or nearly full.
    is_full: bool,
    watched_at: Option<Instant>,
    /// Returns true once the store is stopping. A write then no longer waits for another program's lock.
    is_stopping: Arc<dyn Fn() -> bool + Send + Sync>,
    _lock: LockFile,
}

impl SqliteWriter {
    pub fn new(
        mut connection: Connection,
        options: &Options,
        file: Arc<File>,
        lock: LockFile,
        check: Option<IntegrityCheck>,
    ) -> rusqlite::Result<Self> {
        connection.set_prepared_statement_cache_capacity(32);
        // The hook replaces SQLite's automatic checkpoint, which would run inside a commit.
        let wal_pages = Arc::new(AtomicI32::new(0));
        let noted = wal_pages.clone();
        connection.wal_hook(Some(move |_: &mut Wal, pages| {
            noted.store(pages, Ordering::Relaxed);
            Ok(())
        }))?;
        let page_size = connection.pragma_query_value(None, "page_size", |row| row.get(0))?;
        Ok(SqliteWriter {
            path: options.path.clone(),
            durable: options.durable,
            connection,
            wal_pages,
            checkpointed: 0,
            unneeded: 0,
            checkpointer: Checkpointer::start(&options.path, file)?,
            page_size,
            check,
            unstored: Vec::new(),
            is_full: false,
            watched_at: None,
            is_stopping: Arc::new(|| false),
            _lock: lock,
        })
    }

    /// Stores the records that were made when the store started, before any other write. If the disk is full, the store serves
    /// reads although these records are not stored.
    pub fn begin_run(&mut self, records: Vec<StoredRecord>) -> rusqlite::Result<()> {
        self.unstored = records;
        match self.write(&Batch::default()) {
            Err(error) if is_full(&self.connection, &error) => {
                tracing::error!(database = %self.path.display(), "no space left for the database; it can only be read");
                if self.connection.is_autocommit() {
                    Ok(())
                } else {
                    self.connection.execute_batch("ROLLBACK")
                }
            }
            result => result,
        }
    }

    fn begin_write(&self) -> rusqlite::Result<()> {
        begin_write(&self.connection, &self.path, &*self.is_stopping)?;
        if !self.unstored.is_empty() {
            self.connection.execute_batch(&format!("{GUARDS}; {RESERVE}"))?;
        }
        self.unstored.iter().try_for_each(|record| records::store(&self.connection, record))
    }

    fn write(&mut self, batch: &Batch) -> rusqlite::Result<()> {
        self.begin_write()?;
        self.put(batch)?;
        self.commit()
    }

    /// Writes a batch within a transaction.
    fn put(&self, batch: &Batch) -> rusqlite::Result<()> {
        let mut packer = Packer::default();
        batch.rows.iter().try_for_each(|row| packer.add(&self.connection, &row.into()))?;
        packer.finish(&self.connection)?;
        for record in &batch.records {
            records::store(&self.connection, &record.to_stored())?;
        }
        Ok(())
    }

    fn commit(&mut self) -> rusqlite::Result<()> {
        self.connection.prepare_cached("COMMIT")?.execute([])?;
        self.unstored.clear();
        Ok(())
    }

    /// Removes rows without syncing the disk. After a power cut the rows reappear, and are removed again.
    fn remove_rows(&mut self, locations: &[Location]) -> rusqlite::Result<()> {
        if self.durable == Durable::AtCommit {
            self.connection.execute_batch("PRAGMA synchronous = NORMAL")?;
        }
        self.begin_write()?;
        chunks::remove(&self.connection, locations)?;
        self.commit()?;
        if self.durable == Durable::AtCommit {
            self.connection.execute_batch("PRAGMA synchronous = FULL")?;
        }
        Ok(())
    }

    fn set_record(&mut self, record: &StoredRecord) -> rusqlite::Result<()> {
        self.begin_write()?;
        records::store(&self.connection, record)?;
        self.commit()
    }

    /// Rolls back a write that failed only because the disk is full or another program holds the lock. Any other error is fatal.
    fn undo(&mut self, error: rusqlite::Error) -> CommitError {
        let reason = if is_full(&self.connection, &error) {
            CommitError::Full
        } else if is_busy(&error) && (self.is_stopping)() {
            CommitError::Stopping
        } else {
            return fatal(error);
        };
        let undone =
            if self.connection.is_autocommit() { Ok(()) } else { self.connection.execute_batch("ROLLBACK") };
        let undone = undone.and_then(|()| {
            self.connection.pragma_update(None, "synchronous", synchronous(self.durable))?;
            if is_in_wal(&error) { self.overwrite() } else { Ok(()) }
        });
        undone.map_or_else(fatal, |()| reason)
    }

    /// Overwrites a failed commit that may be complete in the WAL, so that a restart cannot find it.
    fn overwrite(&mut self) -> rusqlite::Result<()> {
        match self.set_record(&probe(Some(vec![0]))) {
            // This second write also reached the WAL before it failed, so it has already overwritten the failed commit there.
            Err(error) if is_in_wal(&error) => Ok(()),
            result => result,
        }
    }

    /// Runs a statement to its end. This matters for a vacuum, which returns a row for every page, and stops if the next row is not
    /// read.
    fn run(&mut self, statement: &str) -> Result<(), CommitError> {
        let run = || -> rusqlite::Result<()> {
            let mut statement = self.connection.prepare_cached(statement)?;
            let mut rows = statement.query([])?;
            while rows.next()?.is_some() {}
            Ok(())
        };
        match run() {
            Err(error) if is_busy(&error) => {
                tracing::warn!(
                    statement,
                    "another program holds a lock of the database; skipping this statement for now"
                );
                Ok(())
            }
            result => result.map_err(|error| self.undo(error)),
        }
    }

    fn bound_wal(&mut self) -> Result<(), CommitError> {
        let bytes = self.wal_pages.load(Ordering::Relaxed) as u64 * self.page_size;
        if bytes < self.checkpointed {
            // The WAL has started over.
            self.checkpointed = 0;
        }
        let unmoved = bytes.saturating_sub(self.checkpointer.moved_pages() * self.page_size);
        // Request checkpoints more often as the WAL approaches its limit.
        let bytes_max = WAL_BYTES_MAX.get() as u64;
        let part = CHECKPOINT_BYTES.min(bytes_max.saturating_sub(bytes) / 2).max(LAST_PART_BYTES / 2);
        if WAL_BYTES_MAX.is_reached(bytes) && (unmoved <= LAST_PART_BYTES || bytes >= 2 * bytes_max) {
            self.connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(())).or_else(|error| {
                if is_full(&self.connection, &error) { Ok(()) } else { Err(fatal(error)) }
            })?;
        } else if bytes - self.checkpointed >= part {
            self.checkpointer.ask();
        } else {
            return Ok(());
        }
        self.checkpointed = bytes;
        Ok(())
    }

    /// Free space on the disk and inside the file, minus the reserve for deletions.
    fn spare_bytes(&mut self) -> u64 {
        self.watched_at = Some(Instant::now());
        let Some(Space { free, total }) = Space::at(directory_of(&self.path)) else { return u64::MAX };
        let Size { allocated, in_use } = self.size();
        (free + allocated - in_use).saturating_sub(SPACE_KEPT_BYTES.min(total / 8))
    }

    fn number(&self, pragma: &str) -> rusqlite::Result<i64> {
        self.connection.prepare_cached(&format!("PRAGMA {pragma}"))?.query_row([], |row| row.get(0))
    }
}

impl Drop for SqliteWriter {
    /// Truncates the WAL, so that the next start need not read it. SQLite does not do this by itself while a reader still has a
    /// connection.
    fn drop(&mut self) {
        self.check = None;
        if let Err(error) = self.run("PRAGMA wal_checkpoint(TRUNCATE)") {
            tracing::warn!(%error, "cannot truncate the write-ahead log; SQLite will read the log at the next start");
        }
    }
}

/// True if the `-shm` file, which is the index of the WAL, could not grow. SQLite writes to that file last, so the failed
/// transaction can be complete in the WAL. Until the next transaction overwrites it, a restart would recover the failed
/// transaction.
fn is_in_wal(error: &rusqlite::Error) -> bool {
    error.sqlite_error().is_some_and(|error| error.extended_code == ffi::SQLITE_IOERR_SHMSIZE)
}

/// The record that is written to find out whether there is space.
fn probe(value: Option<Vec<u8>>) -> StoredRecord {
    StoredRecord { bucket: Bucket::Meta as i64, key: b"probe".to_vec(), value }
}

fn fatal(error: rusqlite::Error) -> CommitError {
    CommitError::Fatal(error.to_string())
}

impl Log for SqliteWriter {
    fn listen(&mut self, listener: Listener) {
        self.is_stopping = listener.is_stopping;
    }

    /// Only checks the free space. Appending is always allowed, because no other process shares the file.
    fn begin(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), NotNow> {
        let is_time = self.watched_at.is_none_or(|at| at.elapsed() >= SPACE_WATCHED_EVERY);
        if !self.is_full && is_time && self.spare_bytes() == 0 {
            self.is_full = true;
            report(Event::Full);
        }
        Ok(())
    }

    fn append(&mut self, batch: &Arc<Batch>) -> Result<Appended, CommitError> {
        if self.is_full && batch.has_values() {
            return Err(CommitError::Full);
        }
        if !(batch.rows.is_empty() && batch.records.is_empty()) {
            self.write(batch).map_err(|error| self.undo(error))?;
            self.bound_wal()?;
        }
        if batch.records.iter().any(|record| matches!(record, Record::CompactRevision(_))) {
            let Size { allocated, in_use } = self.size();
            self.unneeded = allocated - in_use;
        }
        Ok(Appended::Durable)
    }
}

impl Rows for SqliteWriter {
    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        copied(versions.len(), |each| visit(&self.connection, versions, each))
    }

    fn remove(&mut self, locations: &[Location]) -> Result<(), CommitError> {
        self.remove_rows(locations).map_err(|error| self.undo(error))?;
        self.bound_wal()
    }

    fn has_shared_pages(&self) -> bool {
        true
    }

    fn name_image(&mut self, image: ImageId) -> Result<(), CommitError> {
        self.set_record(&image_record(Some(image))).map_err(|error| self.undo(error))
    }

    /// Free pages are normally kept for later writes. If many free pages stayed unused between the last two compactions, the file is
    /// defragmented, provided that little data has to be copied.
    fn release_space(&mut self) -> Result<bool, CommitError> {
        let unneeded = std::mem::take(&mut self.unneeded);
        let in_use = self.size().in_use;
        if unneeded > in_use.max(FREE_BYTES_KEPT) && in_use <= COPIED_BYTES_MAX {
            self.defragment()?;
        }
        Ok(false)
    }

    fn defragment(&mut self) -> Result<(), CommitError> {
        let Size { allocated, in_use } = self.size();
        if allocated - in_use < allocated / DEFRAGMENTED_PART {
            return Ok(());
        }
        // VACUUM's temporary copy goes to disk, because it can be larger than the memory of a small machine.
        let dir = directory_of(&self.path).display().to_string().replace('\'', "''");
        self.run(&format!("PRAGMA temp_store_directory = '{dir}'"))?;
        self.run("PRAGMA temp_store = FILE")?;
        self.run("PRAGMA auto_vacuum = NONE")?;
        self.run("VACUUM")?;
        self.run("PRAGMA temp_store = MEMORY")?;
        self.run("PRAGMA wal_checkpoint(TRUNCATE)")
    }

    fn tidies_when_full(&self) -> bool {
        true
    }

    fn probe_space(&mut self) -> Result<(), CommitError> {
        // After a checkpoint the WAL starts over, so the next writes need no new space for it.
        self.run("PRAGMA wal_checkpoint(PASSIVE)")?;
        if self.spare_bytes() < SPACE_REGAINED_BYTES {
            return Err(CommitError::Full);
        }
        self.set_record(&probe(Some(vec![0; PROBE_BYTES]))).map_err(|error| self.undo(error))?;
        self.set_record(&probe(None)).map_err(|error| self.undo(error))?;
        self.is_full = false;
        Ok(())
    }

    fn size(&self) -> Size {
        let bytes = |pragma| self.number(pragma).map_or(0, |pages| pages as u64 * self.page_size);
        let allocated = bytes("page_count");
        Size { allocated, in_use: allocated.saturating_sub(bytes("freelist_count")) }
    }
}
