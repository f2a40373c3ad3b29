//! Members that have lost entries which they had confirmed: to damage, or because their disk was put back to an older copy.
//!
//! Raft assumes that this never happens. Such a member doesn't vote before it has the entries again, and makes the leader find out anew
//! where their logs agree.

use super::{Machine, quarantine_record};
use crate::rules::{Rule, broken};
use crate::vfs::VfsFile;
use crate::wire;
use raft::StateRole;
use raft::eraftpb::Message;

impl<F: VfsFile> Machine<F> {
    /// The index up to which a heartbeat commits. The leader names only entries that this member has confirmed. If the log lacks them, or has
    /// others in their place, they are lost.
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
            // A log that ends with an entry of this leader has only entries of its log.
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
                "this member has lost entries that it had confirmed: its disk was put back to an older copy, or has dropped synced \
                 writes. It fetches them from the leader, and does not vote until it has them"
            );
        }
        if self.quarantine < commit {
            self.quarantine = commit;
            self.open_write().records.push(quarantine_record(commit));
        }
        self.tell(heartbeat.from, wire::LOST_ENTRIES, committed);
        committed
    }

    /// Tells the leader that this member has less of the log than it once confirmed. raft-rs doesn't expect that and would wait forever.
    pub(super) fn report_lost_entries(&mut self) {
        if self.quarantine > 0 {
            self.tell_leader(wire::LOST_ENTRIES, self.node.raft.raft_log.persisted);
        }
    }

    /// A follower has lost the entries after this index. The leader finds out anew where their logs agree.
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
