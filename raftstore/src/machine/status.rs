//! The status that the machine reports about this member and its followers.

use super::Machine;
use crate::vfs::VfsFile;
use raft::{ProgressState, StateRole};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub term: u64,
    /// The leader's id; zero if none is known.
    pub leader: u64,
    pub committed: u64,
    pub delivered: u64,
    pub last: u64,
    /// True if this member, or its leader, has made no progress for an election timeout.
    pub is_stalled: bool,
    /// True on a leader while a follower's urgent requests get no answers, see [`crate::Handle::request_urgently`].
    pub urgent_requests_wait: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Follower {
    pub id: u64,
    pub matched: u64,
    /// True if the member takes part in writes: it answers, acknowledges new entries, and applies them.
    pub active: bool,
    pub receives_snapshot: bool,
    /// True if the member's disk is full.
    pub is_full: bool,
}

impl<F: VfsFile> Machine<F> {
    pub fn status(&self) -> Status {
        let raft = &self.node.raft;
        Status {
            term: raft.term,
            leader: raft.leader_id,
            committed: raft.raft_log.committed,
            delivered: self.delivered,
            last: raft.raft_log.last_index(),
            is_stalled: self.is_stalled() || self.reports_stalled(raft.leader_id),
            urgent_requests_wait: self.urgent_requests_wait(),
        }
    }

    /// The progress of each other member. Empty unless this member leads.
    pub fn followers(&self) -> Vec<Follower> {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader {
            return Vec::new();
        }
        let others = raft.prs().iter().filter(|(id, _)| **id != self.settings.id);
        let follower = |(id, progress): (&u64, &raft::Progress)| Follower {
            id: *id,
            matched: progress.matched,
            active: self.takes_part(*id),
            receives_snapshot: progress.state == ProgressState::Snapshot,
            is_full: self.reports_full(*id),
        };
        let mut followers: Vec<Follower> = others.map(follower).collect();
        followers.sort_by_key(|follower| follower.id);
        followers
    }
}
