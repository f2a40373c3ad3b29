//! Stores rows in a SQLite file: one table with the rows in commit order (`chunks`), and one with the records.
//! `docs/internals/formats/sqlite.md` describes the format.
//!
//! A batch is durable when its commit returns, because the database uses a WAL with `synchronous=FULL`. The writer connection
//! belongs to the writer thread. Readers have their own connections and never hold a transaction open between calls, so the WAL
//! can always be checkpointed. One process owns the file, and a lock file beside it names that process.
//!
//! Compacted rows are deleted between batches:
//!
//! - They are deleted in the order in which they are stored, so that each page of the file is changed once. The live rows that
//!   shared a chunk with them are written again side by side, which keeps the free pages together.
//! - If 100,000 rows or more were written since the previous compaction, or 10,000 in each of the last two intervals, most of
//!   those rows are deleted only after the next compaction. By then nearly all their neighbours are dead as well, and whole
//!   pages are freed.
//! - They are deleted at once if a client waits for the deletion (`etcdctl compact --physical`, `etcdctl defrag`), or if the
//!   file has reached half of the quota.
//! - These deletions are not synced. After a power cut some of the rows exist again, but no read returns them, and the next
//!   start deletes them.
//! - A long read, such as a snapshot, holds back only the rows that it may still need.

mod blocks;
mod checkpoint;
mod chunks;
mod file;
mod fill;
mod index;
mod inspect;
mod integrity;
mod load;
mod lock;
mod open;
mod options;
mod reader;
mod records;
pub(super) mod stub;
mod tables;
mod takeover;
mod upgrade;
mod writer;

pub use file::OpenError;
pub(super) use file::create_directory;
pub use fill::{Filler, create};
pub use inspect::{has_data, inspect};
pub use open::open;
pub(super) use open::{Database, open_database};
pub use options::{Durable, Options};

use super::files::paths::{beside, directory_of, sync_directory};
use std::path::{Path, PathBuf};

/// `application_id` of our files: "kine" in ASCII.
const APPLICATION_ID: i64 = 0x6b69_6e65;
/// `user_version`: the format this release reads and writes.
const FORMAT: i64 = 2;

/// Limit on the size of a SQLite value. An etcd request carries at most 1.5 MiB, so a much larger value means a damaged
/// file.
const VALUE_BYTES_MAX: i32 = 64 << 20;

/// Removes a database that no process has open, with its accompanying files.
pub(super) fn remove(database: &Path) -> std::io::Result<()> {
    // Remove the database file last, because the other files are meaningless without it.
    remove_companions(database)?;
    remove_file(database)?;
    sync_directory(directory_of(database))
}

/// Removes the files that accompany a database file, such as its WAL.
fn remove_companions(database: &Path) -> std::io::Result<()> {
    let suffixes = [".index", ".index.new", "-journal", "-shm", "-wal"];
    suffixes.iter().try_for_each(|suffix| remove_file(&beside(database, suffix)))
}

fn remove_file(path: &Path) -> std::io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Renames a database that no process has open to `NAME.moved`, or to `NAME.moved.2` and so on if that exists. Returns the
/// new name.
pub fn set_aside(database: &Path) -> std::io::Result<PathBuf> {
    let name = |number: u32| {
        beside(database, &if number == 1 { ".moved".into() } else { format!(".moved.{number}") })
    };
    let is_free = |name: &PathBuf| !name.exists() && !beside(name, "-wal").exists();
    let kept = (1..).map(name).find(is_free).expect("a directory has fewer files");
    for suffix in ["", "-wal", "-shm", ".index"] {
        if beside(database, suffix).exists() {
            std::fs::rename(beside(database, suffix), beside(&kept, suffix))?;
        }
    }
    sync_directory(directory_of(database))?;
    Ok(kept)
}
