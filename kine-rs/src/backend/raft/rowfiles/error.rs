//! Reasons why row files can't be opened.

use crate::backend::files::lock::LockError;
use crate::backend::files::row_format::FORMAT;
use crate::backend::sqlite;
use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("{path}: {error}")]
    Io { path: PathBuf, error: io::Error },
    #[error(
        "{path} has format {found}, but this release reads format {FORMAT}. The file was left untouched: use a newer release"
    )]
    Format { path: PathBuf, found: u32 },
    #[error("{path} is damaged: restore a backup, or remove this member and let it join again")]
    Damaged { path: PathBuf },
    #[error(transparent)]
    Database(#[from] sqlite::OpenError),
}

impl OpenError {
    pub fn io(path: &Path, error: io::Error) -> OpenError {
        OpenError::Io { path: path.to_owned(), error }
    }
}
