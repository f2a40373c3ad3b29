//! A witness is an ordinary voter that may be small or far away, so another member should lead.
//!
//! A witness becomes a candidate only if another candidate lacks entries that the witness has, or if nobody else has won for an
//! election timeout. If a witness becomes the leader, it brings another voter up to date and then hands over the leadership.

use super::Machine;
use super::space::can_relieve;
use crate::membership::Member;
use crate::vfs::VfsFile;
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

/// Election timeouts between two attempts to hand over. The pause is needed because writes wait during each attempt, and the
/// other member may hand the leadership back.
const PAUSE: u64 = 3;

impl<F: VfsFile> Machine<F> {
    pub(super) fn is_witness(&self, id: u64) -> bool {
        self.history.latest().member(id).is_some_and(Member::is_witness)
    }

    /// True if this witness should become a candidate: it knows no leader, and the message is from a candidate that it cannot vote for.
    pub(super) fn is_needed_by(&self, message: &Message) -> bool {
        let raft = &self.node.raft;
        message.msg_type == MessageType::MsgRequestPreVote
            && self.is_witness(self.settings.id)
            && raft.state == StateRole::Follower
            && (raft.leader_id == 0 || raft.election_elapsed >= self.settings.election_ticks)
            && !raft.raft_log.is_up_to_date(message.index, message.log_term)
    }

    /// Called before each tick of raft-rs.
    pub(super) fn relieve_witness(&mut self) {
        if !self.is_witness(self.settings.id)
            || self.ticks < self.relieved_not_before
            || !self.node.raft.commit_to_current_term()
        {
            return;
        }
        if let Some(successor) = self.successor().filter(can_relieve)
            && !self.is_witness(successor.id)
            && !self.reports_slow(successor.id)
            && successor.matched >= self.node.raft.raft_log.committed
        {
            self.relieved_not_before = self.ticks + PAUSE * self.timeout();
            self.transfer(successor.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::machine::cluster::Cluster;
    use crate::membership::{Change, WITNESS_URL};

    #[test]
    fn a_witness_leads_only_until_the_other_member_has_every_entry() {
        for (witness, other, is_behind) in [(2, 3, false), (3, 2, false), (2, 3, true), (3, 2, true)] {
            let mut cluster = Cluster::new(None);
            let client_urls = vec![WITNESS_URL.to_owned()];
            cluster
                .machine(1)
                .change(&Change::Publish { id: witness, name: "w".into(), client_urls, level: 1 })
                .unwrap();
            cluster.pass(2);
            assert_eq!(cluster.machine(1).successor().unwrap().id, other);
            cluster.away = if is_behind { other } else { 0 };
            cluster.write(1, 5);
            let before = cluster.machine(1).status();
            cluster.away = 1;
            cluster.pass(18);
            let after = cluster.machine(other).status();
            assert_eq!(
                (after.leader, after.term),
                (other, before.term + 1 + u64::from(is_behind)),
                "{witness} {is_behind}"
            );
            assert!(after.committed > before.committed);
        }
    }
}
