//! Filling a database that is not served yet: rows in order, then records, all in the caller's transaction.
//!
//! `create` makes a new file, for instance from a snapshot; the takeover of Go-kine's files uses the same filler.

use super::blocks::write_in_blocks;
use super::chunks::Packer;
use super::file::{
    OpenError, Owner, check_not_moved, check_owner, check_whole, connect_to_unknown, create_directory,
    create_file, from_sqlite, open_file,
};
use super::options::Options;
use super::records;
use super::tables::{PAGE_SIZE, create_tables};
use crate::backend::files::lock::LockFile;
use crate::backend::files::paths::{beside, directory_of, sync_directory};
use crate::batch::{Record, RowRef, Version};
use rusqlite::Connection;
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::num::NonZeroU64;
use std::path::Path;

/// After this many bytes of rows, the kernel is asked to begin writing them to the disk.
const DISK_BYTES: usize = 16 << 20;

pub struct Filler<'c> {
    path: &'c Path,
    connection: &'c Connection,
    packer: Packer,
    next_location: u64,
    disk: Option<DiskAhead<'c>>,
}

impl<'c> Filler<'c> {
    pub(super) fn new(path: &'c Path, connection: &'c Connection) -> Self {
        Filler { path, connection, packer: Packer::default(), next_location: 1, disk: None }
    }

    /// Appends a row and gives it the next location. Rows must come in ascending order of revision and `sub`.
    pub fn row(&mut self, row: RowRef<'_>) -> Result<(), OpenError> {
        let version = Version { location: self.next_location, ..row.version };
        let placed = RowRef { version, ..row };
        self.packer.add(self.connection, &placed).map_err(|error| self.failed(error))?;
        self.next_location += 1;
        if let Some(disk) = &mut self.disk {
            disk.added(row.key.len() + row.value.len());
        }
        Ok(())
    }

    /// Stores the last rows.
    pub(super) fn finish(mut self) -> Result<(), OpenError> {
        self.packer.finish(self.connection).map_err(|error| self.failed(error))
    }

    pub fn record(&mut self, record: &Record) -> Result<(), OpenError> {
        records::store(self.connection, &record.to_stored()).map_err(|error| self.failed(error))
    }

    fn failed(&self, error: rusqlite::Error) -> OpenError {
        from_sqlite(self.path, error)
    }
}

/// Starts writing the file to disk while rows are still being added. Otherwise the final commit would wait until the whole file
/// is written.
struct DiskAhead<'c> {
    /// The database file.
    file: &'c File,
    /// Bytes of rows added since the kernel was last asked to write.
    added: usize,
    /// Offset up to which the kernel was asked to write the file to the disk.
    told: u64,
}

impl DiskAhead<'_> {
    fn added(&mut self, bytes: usize) {
        self.added += bytes;
        if self.added < DISK_BYTES {
            return;
        }
        self.added = 0;
        let len = self.file.metadata().map_or(0, |data| data.len());
        if let Some(new) = len.checked_sub(self.told).and_then(NonZeroU64::new) {
            // Ask the kernel to drop this part from its cache, which makes it start writing the part without blocking us.
            // This is only a hint, so errors don't matter.
            let _ = fadvise(self.file, self.told, Some(new), Advice::DontNeed);
            self.told = len;
        }
    }
}

/// Creates a database and lets `fill` put the data into it. Refuses an existing file that is not empty. The database has a
/// temporary name until it is complete, because the next start would mistake a partial database for a new store.
pub fn create<T, E: From<OpenError>>(
    options: &Options,
    fill: impl FnOnce(&mut Filler) -> Result<T, E>,
) -> Result<T, E> {
    let path = &options.path;
    let _lock = claim(path)?;
    let new = beside(path, ".new");
    let failed = |error| OpenError::File { path: new.clone(), error };
    super::remove(&new).map_err(failed)?;
    let created = fill_file(&new, fill).and_then(|result| {
        // An empty database may already exist at `path`.
        let renamed = super::remove(path).and_then(|()| std::fs::rename(&new, path));
        renamed.and_then(|()| sync_directory(directory_of(path))).map_err(failed)?;
        Ok(result)
    });
    if created.is_err()
        && let Err(error) = super::remove(&new)
    {
        tracing::warn!(%error, path = %new.display(), "cannot remove the incomplete database");
    }
    created
}

/// Locks the path of a database that is about to be created, and checks that no store is there.
fn claim(path: &Path) -> Result<LockFile, OpenError> {
    check_not_moved(path)?;
    create_directory(path)?;
    let lock = LockFile::acquire(path)?;
    check_whole(path)?;
    if path.exists() {
        let connection = connect_to_unknown(path).map_err(|error| from_sqlite(path, error))?;
        if check_owner(path, &connection)? != Owner::Nobody {
            return Err(OpenError::NotEmpty { path: path.into() });
        }
    }
    Ok(lock)
}

/// Fills a new file in one transaction. It uses a rollback journal, which stays empty, whereas a WAL would hold all data a
/// second time.
fn fill_file<T, E: From<OpenError>>(
    path: &Path,
    fill: impl FnOnce(&mut Filler) -> Result<T, E>,
) -> Result<T, E> {
    let failed = |error| from_sqlite(path, error);
    create_file(path)?;
    let connection = connect_to_unknown(path).map_err(failed)?;
    let begin = format!("PRAGMA page_size = {PAGE_SIZE}; BEGIN IMMEDIATE");
    connection.execute_batch(&begin).and_then(|()| create_tables(&connection)).map_err(failed)?;
    write_in_blocks(&connection);
    let file = open_file(path)?;
    let mut filler = Filler::new(path, &connection);
    filler.disk = Some(DiskAhead { file: &file, added: 0, told: 0 });
    let filled = fill(&mut filler).and_then(|result| {
        filler.finish()?;
        connection.execute_batch("COMMIT").map_err(failed)?;
        Ok(result)
    });
    // The file has to outlive the connection.
    drop(connection);
    drop(file);
    filled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_has_its_name_only_when_it_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.db");
        for leftover in [".new", ".new-journal"] {
            std::fs::write(beside(&path, leftover), "of an attempt that was killed").unwrap();
        }
        create(&Options::of(&path), |filler| {
            filler.record(&Record::RevisionFloor(7))?;
            assert!(!path.exists());
            Ok::<_, OpenError>(())
        })
        .unwrap();
        let mut names: Vec<_> =
            std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, ["state.db", "state.db.lock"]);
        assert_eq!(super::super::open_database(&Options::of(&path)).unwrap().state.revision, 7);
    }
}
