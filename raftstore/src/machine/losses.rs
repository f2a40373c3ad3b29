//! Handles members that have lost entries which they had acknowledged, through damage or because their disk was rolled back.
//!
//! Raft assumes that this never happens. Such a member doesn't vote until it has the entries again. It also makes the leader
//! search again for the last entry that both logs share.

use super::{Machine, quarantine_record};
use crate::rules::{Rule, broken};
use crate::vfs::VfsFile;
use crate::wire;
use raft::StateRole;
use raft::eraftpb::Message;

impl<F: VfsFile> Machine<F> {
    /// Returns the index up to which a heartbeat may commit. A heartbeat commits only entries that this member has acknowledged.
    /// So if the log lacks those entries, or has other entries in their place, this member has lost them.
    pub(super) fn checked_commit(&mut self, heartbeat: &Message) -> u64 {
        let log = &self.node.raft.raft_log;
        let (commit, committed) = (heartbeat.commit, log.committed);
        if broken(Rule::CommitCheckedEntries) {
            return commit.min(log.last_index());
        }
        if commit <= committed || heartbeat.term < self.node.raft.term {
            return committed.min(commit);
        }
        if commit <= log.last_index() {
            // If the log ends with an entry of this leader's term, all its entries match the leader's log.
            if log.last_term() == heartbeat.term || log.match_term(commit, heartbeat.commit_term) {
                return commit;
            }
            if heartbeat.commit_term == 0 {
                return committed;
            }
        }
        if self.quarantine == 0 {
            tracing::error!(
                confirmed = commit,
                "this member has lost entries that it had confirmed: its disk was reverted to an older copy, or has lost synced writes. \
                 The member fetches the entries from the leader, and does not vote until it has them"
            );
        }
        if self.quarantine < commit {
            self.quarantine = commit;
            self.open_write().records.push(quarantine_record(commit));
        }
        self.tell(heartbeat.from, wire::LOST_ENTRIES, committed);
        committed
    }

    /// Tells the leader that this member has fewer entries than it once acknowledged. raft-rs doesn't expect such a loss, and
    /// would wait forever.
    pub(super) fn report_lost_entries(&mut self) {
        if self.quarantine > 0 {
            self.tell_leader(wire::LOST_ENTRIES, self.node.raft.raft_log.persisted);
        }
    }

    /// Handles a follower's report that it has lost the entries after `last`. The leader searches again for the last entry that
    /// both logs share.
    pub(super) fn note_lost_entries(&mut self, id: u64, last: u64) {
        self.incomplete.insert(id, self.ticks);
        if self.node.raft.state != StateRole::Leader {
            return;
        }
        let progress = self.node.raft.mut_prs().get_mut(id);
        if let Some(progress) = progress.filter(|progress| progress.matched > last) {
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = last + 1;
        }
    }
}
