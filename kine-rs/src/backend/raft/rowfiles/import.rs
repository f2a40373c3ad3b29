//! A store on SQLite was migrated to row files: its rows keep their locations.

use super::Options;
use super::error::OpenError;
use super::fill::WriteSpeed;
use super::receive::Receiver;
use crate::backend::files::row_format::Applied;
use crate::backend::kept::{KeptRows, PIECE_BYTES_MAX};
use crate::backend::sqlite;
use crate::batch::Batch;
use std::path::Path;

/// Copies the database into the directory, durably. A crash before the end leaves everything as it was.
pub fn import(options: &Options, database: &Path) -> Result<(), OpenError> {
    let sqlite::Database { writer, reader, state, .. } =
        sqlite::open_database(&sqlite::Options::of(database))?;
    tracing::info!(database = %database.display(), rows = %options.dir.display(), "migrating the database to row files");
    let mut receiver = Receiver::begin(options, WriteSpeed::Full)?;
    receiver.add(&Batch { records: state.records(), ..Batch::default() })?;
    let mut pass = KeptRows::default();
    let failed = |error| OpenError::io(database, std::io::Error::other(error));
    while let Some(rows) = pass.next(&state, &*reader, PIECE_BYTES_MAX).map_err(failed)? {
        receiver.add(&Batch { rows, ..Batch::default() })?;
    }
    receiver.finish(Applied::default())?;
    drop((writer, reader));
    receiver.replace()
}
