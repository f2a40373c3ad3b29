//! Begins the raft log of a lone member that continues another store: a SQLite database, or a real etcd.
//!
//! Invariant: clients see the same cluster and member as before, and neither the term nor the index goes back. Other groups are founded by
//! `raftstore` itself. Called before the member's first start. The log of any member that began with data also gets a mark.

pub use super::rowfiles::import::Past;
use super::rowfiles::{self, Content};
use crate::backend::{RaftIdentity, RaftMember, sync_directory};
use crate::mvcc::State;
use crate::threshold;
use raftstore::log::{self, Condition, Kind, Log, Owner, Vote};
use raftstore::machine::{Position, checkpoint, vote_record};
use raftstore::membership::Membership;
use raftstore::vfs::{Disk, Vfs};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// File beside the log of a member that began with data. That data is in no entry, so the log cannot replace lost rows.
const BEGAN_WITH_DATA: &str = "began-with-data";

/// Makes `member`, with the id from `past`, the only one of a new log. Can be repeated after a crash: the identity is written last.
pub fn continue_from(past: Past, member: RaftMember, log_dir: &Path) -> io::Result<()> {
    let disk = Disk::open(log_dir)?;
    let owner = Owner { cluster: past.cluster_id, member: past.member_id };
    let (mut log, contents) =
        Log::open_with(disk.clone(), owner, segment_bytes()).map_err(io::Error::other)?;
    if contents.start.membership.is_empty() {
        let (index, term) = (past.index.max(1), past.term.max(1));
        let membership = Arc::new(Membership::new(vec![RaftMember { id: owner.member, ..member }]));
        // The rows have applied no entry, and contain everything up to this one.
        let condition = Condition { state: Some(0), ..Condition::default() };
        let start = checkpoint(Kind::Reset, &Position { index, term, membership }, condition);
        log.write(&[start, vote_record(Vote { term, member: 0, commit: index })])?;
    }
    RaftIdentity::Member(owner).write(&disk)
}

/// Marks the log if the rows have data although they have applied no entry.
pub(super) fn mark(log_dir: &Path, state: &State) -> io::Result<()> {
    let mark = log_dir.join(BEGAN_WITH_DATA);
    if state.index > 0 || state.revision == State::default().revision || mark.exists() {
        return Ok(());
    }
    std::fs::File::create(mark)?;
    sync_directory(log_dir)
}

/// True if a member that began with data has no rows.
pub(super) fn has_lost_rows(log_dir: &Path, rows: &Path) -> bool {
    let has_files = std::fs::read_dir(rows).map_or(rows.exists(), |mut files| files.next().is_some());
    !has_files && log_dir.join(BEGAN_WITH_DATA).exists() && rowfiles::content(rows) == Content::Nothing
}

/// Removes the log of a member that has never served, and its identity.
pub(super) fn abandon(log_dir: &Path) -> io::Result<()> {
    if !log_dir.exists() {
        return Ok(());
    }
    let disk = Disk::open(log_dir)?;
    match disk.remove("identity") {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => log::remove(&disk).and_then(|()| disk.sync_names()),
    }
}

/// With small thresholds the log is small, too: it forgets entries soon, and a member that was down needs a snapshot.
pub(super) fn segment_bytes() -> usize {
    const SMALL_SEGMENT_BYTES: usize = 64 << 10;
    if threshold::are_small() { SMALL_SEGMENT_BYTES } else { log::SEGMENT_BYTES }
}
