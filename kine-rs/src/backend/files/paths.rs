//! Names of a store's files, and their directories. The SQLite backend and the row files share them.

pub use atomic_file::{directory_of, sync_directory};
use std::path::{Path, PathBuf};

/// The path that has the name of another one and a suffix.
pub fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// The directory of the rows that belongs to the name of a database.
pub fn rows_directory(database: &Path) -> PathBuf {
    database.with_extension("rows")
}
