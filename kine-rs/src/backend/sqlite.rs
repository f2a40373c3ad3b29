//! Rows in a SQLite file: one narrow table in commit order (`chunks`), small records beside it. `docs/internals/formats/sqlite.md` describes it.
//!
//! Durable when the commit returns: WAL with `synchronous=FULL`. The writer connection belongs to the writer thread; readers
//! have connections of their own and never hold a transaction open between calls, so the WAL can always be checkpointed.
//! One process owns a file: a lock file beside it names the owner.

mod blocks;
mod checkpoint;
mod chunks;
mod file;
mod fill;
mod index;
mod integrity;
mod load;
mod lock;
mod open;
mod options;
mod reader;
mod records;
mod tables;
mod takeover;
mod upgrade;
mod writer;

pub use file::OpenError;
pub(super) use file::create_directory;
pub use fill::{Filler, create};
pub use open::open;
pub(super) use open::{Database, open_database};
pub use options::{Durable, Options};

use super::files::paths::{beside, directory_of, sync_directory};
use std::path::Path;

/// `application_id` of our files: "kine" in ASCII.
const APPLICATION_ID: i64 = 0x6b69_6e65;
/// `user_version`: the format this release reads and writes.
const FORMAT: i64 = 2;

/// An etcd request carries at most 1.5 MiB; anything near SQLite's own limit of a billion bytes is a damaged file.
const VALUE_BYTES_MAX: i32 = 64 << 20;

/// Removes a database that no process has open, with the files that go with it.
pub(super) fn remove(database: &Path) -> std::io::Result<()> {
    // The database last: without it the others mean nothing.
    for suffix in [".index", ".index.new", "-journal", "-shm", "-wal", ""] {
        match std::fs::remove_file(beside(database, suffix)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    sync_directory(directory_of(database))
}
