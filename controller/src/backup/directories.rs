//! The private directories that a restore makes below the data directory.

use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;

pub(super) const PRIVATE: Access = Access::new(0o700);

/// An existing directory keeps its owner and mode.
pub(super) fn make_database_dir(paths: &Paths) -> Result<(), FileError> {
    let directory = paths.database_dir();
    if directory.is_dir() { Ok(()) } else { files::ensure_directory(&directory, PRIVATE) }
}
