//! Rows in a SQLite file: one narrow table in commit order (`chunks`), small records beside it. `docs/internals/formats/sqlite.md` describes it.
//!
//! Durable when the commit returns: WAL with `synchronous=FULL`. The writer connection belongs to the writer thread; readers
//! have connections of their own and never hold a transaction open between calls, so the WAL can always be checkpointed.
//! One process owns a file: a lock file beside it names the owner.
//!
//! Compacted rows are deleted between batches:
//!
//! - They are deleted in the order in which they are stored, so that each page of the file is changed once. The rows that shared an entry
//!   with them are written again side by side, which keeps the free pages together.
//! - If 100,000 rows or more were written since the previous compaction, or 10,000 in each of the last two intervals, most of these wait
//!   for the next one. By then nearly all their neighbours are dead as well, and whole pages are freed.
//! - They are deleted at once if a client waits for it (`etcdctl compact --physical`, `etcdctl defrag`), or if the file has reached half of
//!   the quota.
//! - These deletions are not synced. After a power cut some of the rows exist again; no read returns them, and the next start deletes them.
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

/// An etcd request carries at most 1.5 MiB; anything near SQLite's own limit of a billion bytes is a damaged file.
const VALUE_BYTES_MAX: i32 = 64 << 20;

/// Removes a database that no process has open, with the files that go with it.
pub(super) fn remove(database: &Path) -> std::io::Result<()> {
    // The database last: without it the others mean nothing.
    remove_companions(database)?;
    remove_file(database)?;
    sync_directory(directory_of(database))
}

/// Removes the files that go with a database.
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

/// Renames a database that no process has open to `NAME.moved`, or to `NAME.moved.2` and so on if that exists. Returns the new name.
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
