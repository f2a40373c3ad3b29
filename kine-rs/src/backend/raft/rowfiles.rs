//! Rows in append-only files, for a store whose batches are ordered and made durable by a separate log.
//!
//! A row is written once. Compaction only marks it as dead in memory. A thread then copies the live rows out of files that have
//! mostly dead rows, into new files. `docs/internals/formats/row-files.md` describes the files and says why no crash can lose a
//! row or bring a deleted key back.
//!
//! `writer` belongs to the driver's thread, `files` is shared with all readers, and `sync` and `rewrite` have a thread each.
//! The row files know nothing about keys and leases: only `mvcc` does.

mod content;
pub(super) mod disk;
mod error;
mod files;
mod fill;
pub(super) mod import;
mod open;
mod receive;
mod recover;
mod rewrite;
mod segment;
mod sync;
mod table;
mod writer;

pub use crate::backend::files::row_format::Applied;
pub use content::{Content, content};
pub use error::OpenError;
pub use files::RowFiles;
pub use fill::WriteSpeed;
pub use open::{Opened, lock, open};
pub use receive::{Receiver, complete_earlier, is_set_aside, remove_received, set_aside};
pub use writer::RowWriter;

use crate::backend::files::paths::rows_directory;
use crate::threshold::Threshold;
use std::path::{Path, PathBuf};

const FILE_BYTES: Threshold = Threshold::new(64 << 20, 16 << 10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    pub dir: PathBuf,
    /// Turn this off only in tests: without fsync, a power cut can lose rows that the log has already purged.
    pub fsync: bool,
    /// Size at which a file is complete and the next file begins. Each file starts with a copy of the store's records, such as
    /// leases, which does not count towards this size.
    pub file_bytes: u64,
}

impl Options {
    /// Options for the row files that belong to a database path.
    pub fn beside(database: &Path, fsync: bool) -> Self {
        Options { dir: rows_directory(database), fsync, file_bytes: FILE_BYTES.get() as u64 }
    }
}
