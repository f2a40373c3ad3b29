//! Creates the raft log for a lone member that takes over the data of another store: a SQLite database, or a real etcd.
//!
//! Invariant: clients see the same cluster id and member id as before, and neither the term nor the index decreases. This runs
//! before the member's first start. All other groups are founded by `raftstore` itself.
//!
//! The module also puts a marker file beside the log of any member that began with data.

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

/// Marker file beside the log of a member that began with existing data. That data is in no log entry, so the log cannot
/// restore the rows if they are lost.
const BEGAN_WITH_DATA: &str = "began-with-data";

/// Creates a log whose only member is `member`, with the id from `past`. The call can be repeated after a crash, because the
/// identity file is written last.
pub fn continue_from(past: Past, member: RaftMember, log_dir: &Path) -> io::Result<()> {
    let disk = Disk::open(log_dir)?;
    let owner = Owner { cluster: past.cluster_id, member: past.member_id };
    let (mut log, contents) =
        Log::open_with(disk.clone(), owner, segment_bytes()).map_err(io::Error::other)?;
    if contents.start.membership.is_empty() {
        let (index, term) = (past.index.max(1), past.term.max(1));
        let membership = Arc::new(Membership::new(vec![RaftMember { id: owner.member, ..member }]));
        // No log entry has been applied to the rows, but the rows already contain everything up to `index`.
        let condition = Condition { state: Some(0), ..Condition::default() };
        let start = checkpoint(Kind::Reset, &Position { index, term, membership }, condition);
        log.write(&[start, vote_record(Vote { term, member: 0, commit: index })])?;
    }
    RaftIdentity::Member(owner).write(&disk)
}

/// Creates the `BEGAN_WITH_DATA` marker if the rows contain data although no log entry was applied to them.
pub(super) fn mark(log_dir: &Path, state: &State) -> io::Result<()> {
    let mark = log_dir.join(BEGAN_WITH_DATA);
    if state.index > 0 || state.revision == State::default().revision || mark.exists() {
        return Ok(());
    }
    std::fs::File::create(mark)?;
    sync_directory(log_dir)
}

/// True if a member that began with existing data has lost its row files.
pub(super) fn has_lost_rows(log_dir: &Path, rows: &Path) -> bool {
    let has_files = std::fs::read_dir(rows).map_or(rows.exists(), |mut files| files.next().is_some());
    !has_files && log_dir.join(BEGAN_WITH_DATA).exists() && rowfiles::content(rows) == Content::Nothing
}

/// Removes the log and the identity file of a member that has never served clients.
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

/// Size of the log's segments. When tests use small thresholds, segments are small too, so the log is purged soon and a
/// member that was down needs a snapshot.
pub(super) fn segment_bytes() -> usize {
    const SMALL_SEGMENT_BYTES: usize = 64 << 10;
    if threshold::are_small() { SMALL_SEGMENT_BYTES } else { log::SEGMENT_BYTES }
}
