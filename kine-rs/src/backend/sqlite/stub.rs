//! The stub: a placeholder file at the database's path in the directory of a raft member.
//!
//! An older release, which does not know row files, would begin an empty store if it found no database. The stub is a database
//! without tables, in a format that no release knows, so such a release refuses to start.

use super::{APPLICATION_ID, beside, remove_companions};
use std::fs;
use std::io;
use std::path::Path;

/// Size of the stub: one page of SQLite's smallest page size.
const BYTES: usize = 512;
/// The stub's `user_version`.
const FORMAT: u32 = 1_000_000;

pub fn is_at(database: &Path) -> bool {
    // Check the length before opening the file, because closing a real database's file would release this process's
    // locks on it.
    database.metadata().is_ok_and(|found| found.len() == BYTES as u64)
        && fs::read(database).is_ok_and(|found| found == content())
}

/// Replaces the database with the stub in one step, then removes the database's accompanying files, such as its WAL.
pub fn write(database: &Path) -> io::Result<()> {
    atomic_file::replace(database, &content(), &beside(database, ".stub"))?;
    remove_companions(database)
}

/// Builds the stub's bytes. The offsets come from SQLite's file format.
fn content() -> [u8; BYTES] {
    let mut page = [0; BYTES];
    let mut put = |offset: usize, bytes: &[u8]| page[offset..offset + bytes.len()].copy_from_slice(bytes);
    put(0, b"SQLite format 3\0");
    put(16, &(BYTES as u16).to_be_bytes());
    // The file format versions for writing and reading, the reserved bytes per page, and the three fixed payload fractions.
    put(18, &[1, 1, 0, 64, 32, 32]);
    put(60, &FORMAT.to_be_bytes());
    put(68, &(APPLICATION_ID as u32).to_be_bytes());
    // The schema table: a leaf page without cells, whose content begins at the end of the page.
    put(100, &[13]);
    put(105, &(BYTES as u16).to_be_bytes());
    page
}

#[cfg(test)]
mod tests {
    use super::super::file::{OpenError, check_owner, connect_to_unknown};
    use super::*;

    #[test]
    fn the_stub_is_a_database_of_a_newer_format() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.db");
        write(&path).unwrap();
        let owner = check_owner(&path, &connect_to_unknown(&path).unwrap());
        assert!(matches!(owner, Err(OpenError::NewerFormat { .. })), "{owner:?}");
        assert!(is_at(&path));
    }
}
