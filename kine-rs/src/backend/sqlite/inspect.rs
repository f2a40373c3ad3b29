//! Facts about a database that are read without changing it, before a start decides what to do with it.

use super::file::{OpenError, Owner, check_owner, check_whole, connect_to_unknown, from_sqlite, has_table};
use super::open::MEMBER_ID;
use super::records::{self, meta};
use super::{beside, stub};
use crate::backend::files::go_kine;
use crate::batch::Record;
use std::path::Path;

#[derive(Clone, Copy, Debug, Default)]
pub struct Inspected {
    /// Opening the database would upgrade its format. The release that wrote the database could then no longer read it.
    pub needs_upgrade: bool,
    /// The database has a cluster id and a member id, which clients have already seen.
    pub has_ids: bool,
    /// The database was served by our `etcd` command, as the only member of a cluster.
    pub was_member: bool,
    /// The database contains the table of a Go kine, which is not part of the store.
    pub has_kine_table: bool,
}

/// True if the database or its write-ahead log is not empty. The placeholder file in a raft member's directory (see `stub`)
/// counts as empty.
pub fn has_data(database: &Path) -> bool {
    // A dangling symlink may point to a disk that is not mounted now.
    if database.is_symlink() && !database.exists() {
        return true;
    }
    let is_filled = |file: &Path| file.metadata().is_ok_and(|found| !found.is_dir() && found.len() > 0);
    (is_filled(database) || is_filled(&beside(database, "-wal"))) && !stub::is_at(database)
}

/// Reads a database that exists, and that this process does not have open.
///
/// # Errors
/// Fails if the database cannot be read, or belongs neither to us nor to the Go kine.
pub fn inspect(path: &Path) -> Result<Inspected, OpenError> {
    check_whole(path)?;
    let failed = |error| from_sqlite(path, error);
    let connection = connect_to_unknown(path).map_err(failed)?;
    let owner = check_owner(path, &connection)?;
    if matches!(owner, Owner::Nobody | Owner::GoKine) {
        return Ok(Inspected { has_kine_table: owner == Owner::GoKine, ..Inspected::default() });
    }
    let has_ids = meta::<8>(&connection, MEMBER_ID).map_err(failed)?.is_some();
    let records = records::read(path, &connection)?;
    Ok(Inspected {
        needs_upgrade: owner == Owner::Earlier,
        has_ids,
        was_member: has_ids && records.iter().any(|record| matches!(record, Record::PeerUrls(_))),
        has_kine_table: has_table(&connection, go_kine::KEPT).map_err(failed)?,
    })
}
