//! Begins the raft log of a lone member that continues another store: a SQLite database, or a real etcd.
//!
//! Invariant: clients see the same cluster and member as before, and neither the term nor the index goes back. Other groups are founded by
//! `raftstore` itself. Called before the member's first start.

use super::{RaftIdentity, RaftMember};
use crate::threshold;
use raftstore::log::{self, Condition, Kind, Log, Owner, Vote};
use raftstore::machine::{Position, checkpoint, vote_record};
use raftstore::membership::Membership;
use raftstore::vfs::{Disk, Vfs};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The ids of a store, and the last term and index that its clients have seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Past {
    pub cluster_id: u64,
    pub member_id: u64,
    pub term: u64,
    pub index: u64,
}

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
