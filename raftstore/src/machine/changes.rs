//! Membership changes: the checks before the leader proposes a change, and the effects of a committed change.
//!
//! [`Membership::after`] says whether a change is possible at all. The rules here check whether it is safe at this moment: enough
//! members must have started and be connected.

use super::Machine;
use crate::event::Event;
use crate::membership::{Change, ChangeError, Member, Membership};
use crate::vfs::VfsFile;
use crate::wire;
use bytes::Bytes;
use prost::Message as _;
use raft::StateRole;
use raft::eraftpb::{self, ConfChangeType, EntryType};
use std::sync::Arc;

impl<F: VfsFile> Machine<F> {
    /// Proposes a membership change. It is in force once [`Event::Membership`] shows it.
    ///
    /// # Errors
    /// When the change isn't possible now, or could cost the cluster its quorum.
    pub fn change(&mut self, change: &Change) -> Result<(), ProposeChangeError> {
        self.check_change(change)?;
        // A leader does not remove itself, because the others might never learn that the removal was committed. It hands over
        // the leadership, and the next leader performs the removal.
        if *change == Change::Remove(self.settings.id) && self.hand_over() {
            return Err(ProposeChangeError::NotLeader);
        }
        let index = self.propose_change(change).ok_or(ProposeChangeError::NotLeader)?;
        self.changing = Some(Changing { index, term: self.node.raft.term });
        Ok(())
    }

    /// Appends the change to the log of a leader, and returns its index.
    pub(super) fn propose_change(&mut self, change: &Change) -> Option<u64> {
        let context = Bytes::from(change.encode());
        let data =
            wire::ConfChange { node_id: change.id(), context, ..wire::ConfChange::default() }.encode_to_vec();
        self.propose(EntryType::EntryConfChange, data.into())
    }

    /// True if this member is the leader, and the membership already reflects the change.
    pub fn is_in_force(&self, change: &Change) -> bool {
        let now = self.history.latest();
        self.node.raft.state == StateRole::Leader && now.after(change).is_ok_and(|after| after == *now)
    }

    fn check_change(&self, change: &Change) -> Result<(), ProposeChangeError> {
        if self.node.raft.state != StateRole::Leader {
            return Err(ProposeChangeError::NotLeader);
        }
        let before = self.history.latest();
        let after = before.after(change)?;
        if self.node.raft.has_pending_conf() {
            return Err(ProposeChangeError::Pending);
        }
        match change {
            Change::Add(member) => {
                let learners = before.members.iter().filter(|member| member.learner).count();
                if member.learner && learners >= self.settings.learners_max {
                    return Err(ProposeChangeError::TooManyLearners);
                }
            }
            Change::Promote(id) => {
                let matched = self.node.raft.prs().get(*id).map_or(0, |progress| progress.matched);
                if matched * 10 < self.node.raft.raft_log.last_index() * 9 {
                    return Err(ProposeChangeError::NotCaughtUp);
                }
            }
            // A learner does not count towards a quorum.
            Change::Remove(id) if before.member(*id).is_some_and(|member| member.learner) => return Ok(()),
            Change::Remove(_) | Change::Keep(_) => {}
            Change::Readdress { .. } | Change::Publish { .. } | Change::Name(_) => return Ok(()),
        }
        self.check_quorum(change, &before, &after)
    }

    /// Takes the result of the last change that this member proposed, once it is known. `Ok` means that the change is in force.
    pub fn take_change_result(&mut self) -> Option<Result<(), ProposeChangeError>> {
        self.change_result.take()
    }

    /// Checks that the members that have started and are connected remain a quorum. The rules are those of etcd's
    /// `--strict-reconfig-check`.
    fn check_quorum(
        &self,
        change: &Change,
        before: &Membership,
        after: &Membership,
    ) -> Result<(), ProposeChangeError> {
        let Some(ticks) = self.settings.connected_ticks else { return Ok(()) };
        // A cluster of one member must be able to grow, although the second member starts only after it was added.
        if before.voters().count() == 1 {
            return Ok(());
        }
        let starts = |member: &&Member| !member.name.is_empty() || *change == Change::Promote(member.id);
        if !before.voters().eq(after.voters()) && after.voters().filter(starts).count() < after.quorum() {
            return Err(ProposeChangeError::NotStarted);
        }
        let connected = |ticks| after.voters().filter(|member| self.is_connected(member.id, ticks)).count();
        let is_quorum = match change {
            Change::Add(member) if member.learner && ticks == 0 => true,
            // Compute the quorum as if the new member were a voter, because a learner will be promoted later. The new member is
            // not connected yet.
            Change::Add(_) => connected(ticks) > before.voters().count().div_ceil(2),
            // Removing a member that takes no part in writes cannot cost the quorum.
            Change::Remove(id) if !self.takes_part(*id) => true,
            Change::Remove(_) => connected(ticks) >= after.quorum(),
            _ => connected(0) >= after.quorum(),
        };
        if is_quorum { Ok(()) } else { Err(ProposeChangeError::Unhealthy) }
    }

    /// True if member `id` can vote, as far as this member knows.
    pub(super) fn is_active(&self, id: u64) -> bool {
        id == self.settings.id || (self.hears(id) && !self.is_recent(self.incomplete.get(&id)))
    }

    /// True if another member has sent something within the election timeout.
    pub(super) fn hears(&self, id: u64) -> bool {
        self.is_recent(self.heard.get(&id))
    }

    /// True if `tick` is at most one election timeout ago.
    pub(super) fn is_recent(&self, tick: Option<&u64>) -> bool {
        tick.is_some_and(|tick| tick + self.settings.election_ticks as u64 >= self.ticks)
    }

    pub(super) fn change_members(&mut self, index: u64, data: &[u8]) -> Result<(), ChangeError> {
        let before = self.history.latest();
        let change = wire::ConfChange::read(data).and_then(|change| Change::decode(&change.context));
        // This check is deterministic, so a change that an earlier change has made invalid is refused by every member.
        let after = Arc::new(before.after(&change.ok_or(ChangeError::Unknown)?)?);
        for step in steps(&before, &after) {
            if let Err(error) = self.node.apply_conf_change(&step) {
                panic!("raft refused the membership of entry {index}: {error}");
            }
        }
        self.heard.retain(|id, _| after.member(*id).is_some());
        self.incomplete.retain(|id, _| after.member(*id).is_some());
        self.addresses.forget_outdated(&before, &after);
        self.history.push(index, Arc::clone(&after));
        if after.member(self.settings.id).is_none() && before.member(self.settings.id).is_some() {
            self.events.push(Event::Removed);
            // Step down, because raft-rs panics when a leader that is no longer a member counts acknowledgements. The others elect
            // a new leader.
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, 0);
        }
        self.events.push(Event::Membership { index, membership: after });
        Ok(())
    }
}

/// Entry of the membership change that this member has proposed.
pub struct Changing {
    pub index: u64,
    pub term: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeChangeError {
    #[error("this member is not the leader")]
    NotLeader,
    #[error("the outcome of the membership change is unknown: check the list of members")]
    Unknown,
    #[error(
        "the membership change was not applied, because the leader changed before the change was committed"
    )]
    Lost,
    #[error("another membership change is in progress")]
    Pending,
    #[error("not enough members have started: the change could cost the cluster its quorum")]
    NotStarted,
    #[error("not enough members are connected: the change could cost the cluster its quorum")]
    Unhealthy,
    #[error("the cluster has the maximum number of learners")]
    TooManyLearners,
    #[error("the learner has not caught up with the leader")]
    NotCaughtUp,
    #[error(transparent)]
    Refused(#[from] ChangeError),
}

/// Converts the difference between two memberships into configuration changes for raft-rs, one for each member.
fn steps(before: &Membership, after: &Membership) -> Vec<eraftpb::ConfChange> {
    let step =
        |id, kind| eraftpb::ConfChange { node_id: id, change_type: kind, ..eraftpb::ConfChange::default() };
    let removed = before.members.iter().filter(|member| after.member(member.id).is_none());
    let changed = after
        .members
        .iter()
        .filter(|member| before.member(member.id).is_none_or(|earlier| earlier.learner != member.learner));
    let kind = |learner| if learner { ConfChangeType::AddLearnerNode } else { ConfChangeType::AddNode };
    let changed = changed.map(|member| step(member.id, kind(member.learner)));
    changed.chain(removed.map(|member| step(member.id, ConfChangeType::RemoveNode))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::cluster::{Cluster, member};

    #[test]
    fn members_are_added_only_while_a_quorum_has_been_connected_for_long_enough() {
        let mut cluster = Cluster::new(Some(50));
        let learner = Member { learner: true, ..member(4) };
        for added in [member(4), learner.clone()] {
            assert_eq!(cluster.machine(1).change(&Change::Add(added)), Err(ProposeChangeError::Unhealthy));
        }
        assert_eq!(cluster.machine(1).change(&Change::Remove(3)), Err(ProposeChangeError::Unhealthy));
        cluster.pass(50);
        // If a member reconnects before its old connection ends, its connected time is not reset.
        cluster.machine(1).connected(2, String::new());
        cluster.machine(1).disconnected(2);
        cluster.pass(1);
        assert_eq!(cluster.machine(1).change(&Change::Add(learner)), Ok(()));
        cluster.settle();
        let another = Member { learner: true, ..member(5) };
        assert_eq!(
            cluster.machine(1).change(&Change::Add(another)),
            Err(ProposeChangeError::TooManyLearners)
        );

        // With one of three members down, adding a fourth could cost the quorum. Removing the member that is down is safe.
        cluster.members.pop();
        cluster.machine(1).disconnected(3);
        assert_eq!(cluster.machine(1).change(&Change::Add(member(5))), Err(ProposeChangeError::Unhealthy));
        assert_eq!(cluster.machine(1).change(&Change::Remove(3)), Ok(()));
        cluster.settle();

        // The other voter has only just reconnected. The learner can still be removed, because that changes no voter.
        let machine = cluster.machine(1);
        machine.disconnected(2);
        machine.connected(2, String::new());
        machine.heard.extend([(2, machine.ticks), (4, machine.ticks)]);
        assert_eq!(machine.change(&Change::Remove(4)), Ok(()));
    }

    #[test]
    fn a_leader_is_removed_by_the_next_one() {
        let mut cluster = Cluster::new(Some(0));
        assert_eq!(cluster.machine(1).change(&Change::Remove(1)), Err(ProposeChangeError::NotLeader));
        cluster.settle();
        let next = cluster.machine(1).status().leader;
        assert_ne!(next, 1);
        assert_eq!(cluster.members[next as usize - 1].0.change(&Change::Remove(1)), Ok(()));
        cluster.settle();
        assert!(cluster.members[1..].iter().all(|(machine, _)| machine.membership().member(1).is_none()));
    }

    #[test]
    fn without_foresight_only_the_next_quorum_counts() {
        let mut cluster = Cluster::new(Some(0));
        cluster.members.pop();
        cluster.machine(1).disconnected(3);
        assert_eq!(cluster.machine(1).change(&Change::Add(member(4))), Err(ProposeChangeError::Unhealthy));
        let learner = Member { learner: true, ..member(4) };
        assert_eq!(cluster.machine(1).change(&Change::Add(learner)), Ok(()));
    }
}
