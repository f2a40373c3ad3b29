//! Entries for the fuzz targets of row files and of logins, which are private to their backends.

use super::raft::rowfiles;
pub use super::sql::fuzzing::{accepts, log_in};
use super::summary::Summary;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;

/// Opens the rows that belong to the name of a database as a start does, and reads them all.
pub fn read_rows(database: &Path) -> Result<(), Box<dyn Error>> {
    let (options, files) = (rowfiles::Options::beside(database, false), Arc::<rowfiles::RowFiles>::default());
    rowfiles::content(&options.dir);
    let opened = rowfiles::open(&options, database, files.clone(), rowfiles::lock(&options.dir)?, 0)?;
    Summary::of(&opened.state, &*files)?;
    Ok(())
}
