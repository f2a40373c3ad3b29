//! Decides when this member starts an election, and to which member it hands over the leadership.

use super::space::can_relieve;
use super::{Follower, Machine};
use crate::rules::{Rule, broken};
use crate::vfs::VfsFile;
use raft::StateRole;
use std::time::Duration;

/// Delay between the exit of the leader's process and the first election attempt.
///
/// The members try in turn, and the delay doubles with each attempt. So two members rarely disturb each other, and later
/// attempts leave enough time for an election with slow disks or connections.
const FIRST_CALL: Duration = Duration::from_millis(20);

/// Number of early election attempts after the leader's exit. By the last attempt the election timeout has passed, and members
/// start elections anyway.
const CALLS_MAX: u32 = 6;

/// Election timeouts after which an unfit member (see `is_unfit`) starts an election anyway, because it may be the only member
/// with every entry. A leader with a full disk waits just as long between two attempts to hand over the leadership.
const PATIENCE: u64 = 5;

/// Multiplier whose products look random.
const MIXER: u64 = 0x9e37_79b9_7f4a_7c15;

impl<F: VfsFile> Machine<F> {
    /// Election timeout of this member in ticks.
    ///
    /// The timeouts are not random. Each voter gets a different timeout in a term, so votes are rarely split, and a simulated run
    /// can be repeated. The order of the voters is shuffled in each term, because with a regular order, slow connections could
    /// split the votes in every term.
    pub(super) fn election_timeout(&self) -> usize {
        let membership = self.history.latest();
        let term = self.node.raft.term.wrapping_mul(MIXER);
        let place = |id: u64| (id ^ term ^ term >> 32).wrapping_mul(MIXER);
        let own = place(self.settings.id);
        let turn = membership.voters().filter(|member| place(member.id) < own).count();
        let base = self.settings.election_ticks;
        base + (1 + 2 * turn).min(base - 1)
    }

    pub fn campaign(&mut self) {
        // The only possible error is a refusal to campaign, and the next tick tries again.
        let _ = self.node.campaign();
    }

    /// Reports that a member's connection ended because its process exited. Calls [`Machine::connection_ended`] and
    /// [`Machine::exited`].
    pub fn disconnected(&mut self, id: u64) -> Option<Duration> {
        self.connection_ended(id);
        self.exited(id)
    }

    /// Reports that a member's process has exited. If that member was the leader, there is no need to wait for the election
    /// timeout, and this returns the delay after which to call [`Machine::stand`].
    pub fn exited(&mut self, id: u64) -> Option<Duration> {
        if self.node.raft.state != StateRole::Follower || self.node.raft.leader_id != id {
            return None;
        }
        let term = self.node.raft.term;
        self.node.raft.become_follower(term, 0);
        self.turn();
        self.call = Some(self.turn_to_stand(id));
        self.call.map(time_of)
    }

    /// Called when another member connects. If this member has just started, the others may have just started too, so there is no
    /// need to wait for the election timeout. Returns the delay after which to call [`Machine::stand`] once.
    pub fn first_call(&self) -> Option<Duration> {
        (self.call.is_none() && self.node.raft.leader_id == 0).then(|| time_of(self.turn_to_stand(0)))
    }

    /// Calls for an election if there is still no leader. Returns the time after which to try again.
    pub fn stand(&mut self) -> Option<Duration> {
        let others_were_first = self.call.is_none() && self.node.raft.term != self.first_term;
        if self.node.raft.leader_id != 0 || others_were_first {
            return None;
        }
        if self.may_stand() && !self.is_witness(self.settings.id) {
            self.campaign();
            self.turn();
        }
        let call = self.call?;
        if broken(Rule::LeaveTimeForElections) {
            return Some(3 * FIRST_CALL);
        }
        let next = call + self.history.latest().voters().count() as u32;
        self.call = Some(next);
        (next < CALLS_MAX).then(|| time_of(next) - time_of(call))
    }

    pub(super) fn may_stand(&self) -> bool {
        self.node.raft.promotable() && self.is_complete() && self.answers.is_none() && !self.is_unfit()
    }

    /// True if this member has all the data that it needs to become the leader.
    pub(super) fn is_complete(&self) -> bool {
        !self.is_behind_log() && !self.is_unsynced() && self.quarantine == 0 && self.may_deliver()
    }

    /// True if another member would be a better leader: this member's disk is full, it is slow, or it has recently stepped down
    /// because of its network links.
    fn is_unfit(&self) -> bool {
        let has_yielded = self.progress.yielded_at.is_some_and(|at| self.ticks < at + self.patience());
        self.is_full() || self.is_slow() || has_yielded
    }

    /// [`PATIENCE`] in ticks.
    pub(super) fn patience(&self) -> u64 {
        PATIENCE * self.settings.election_ticks as u64
    }

    /// Delays the election of an unfit member, so that it becomes a candidate only if no other member has won for a while.
    /// Called before each tick of raft-rs.
    pub(super) fn put_election_off(&mut self) {
        // Hold the election timer just short of the timeout, leaving room for the next tick. At that point raft-rs already
        // considers the old leader gone, so this member still votes for others.
        let due = self.election_timeout() - 2;
        if self.node.raft.state == StateRole::Leader || self.node.raft.election_elapsed < due {
            self.put_off = 0;
        } else if self.is_unfit() && self.put_off < self.patience()
            || self.is_witness(self.settings.id) && self.put_off < self.timeout()
            || !self.may_deliver()
        {
            self.put_off += 1;
            self.node.raft.election_elapsed = due;
        }
    }

    /// Position of this member among the voters, not counting the member `gone`. The voters start their elections in this order.
    fn turn_to_stand(&self, gone: u64) -> u32 {
        let membership = self.history.latest();
        let before = membership.voters().filter(|member| member.id != gone && member.id < self.settings.id);
        before.count() as u32
    }

    /// Hands the leadership over to another voter. If that does not succeed within an election timeout, this member stays leader.
    pub fn transfer(&mut self, to: u64) {
        if self.node.raft.state == StateRole::Leader && to != self.settings.id {
            self.node.transfer_leader(to);
        }
        self.turn();
    }

    /// Hands the leadership over to the best other voter. Returns false if no voter is available.
    pub fn hand_over(&mut self) -> bool {
        let successor = self.successor();
        successor.iter().for_each(|successor| self.transfer(successor.id));
        successor.is_some()
    }

    /// Chooses the voter with the longest log, preferring voters with free disk space. Returns `None` if this member doesn't
    /// lead, or if no other voter is available.
    pub(super) fn successor(&self) -> Option<Follower> {
        let membership = self.history.latest();
        let votes = |follower: &Follower| {
            self.is_active(follower.id) && membership.voters().any(|member| member.id == follower.id)
        };
        let followers = self.followers().into_iter().filter(votes);
        followers.max_by_key(|follower| {
            (
                can_relieve(follower),
                !self.reports_slow(follower.id),
                !self.is_witness(follower.id),
                follower.matched,
            )
        })
    }

    /// True if the member may vote. It may not while it fetches entries that it has lost.
    pub fn may_vote(&self) -> bool {
        self.quarantine == 0
    }
}

/// Delay between the exit of the leader's process and the election attempt with this number, counted over all members.
fn time_of(call: u32) -> Duration {
    FIRST_CALL * 2_u32.saturating_pow(call)
}

#[cfg(test)]
mod tests {
    use crate::machine::cluster::{Cluster, member, settings};
    use crate::machine::{Applied, Machine};
    use crate::membership::Member;
    use crate::sim::disk::SimDisk;
    use crate::start::{Prepared, Start, prepare};

    #[test]
    fn a_member_without_data_never_calls_for_an_election() {
        let start = Start::Join { id: 2, cluster: 1, members: (1..=3).map(member).collect() };
        let Prepared { mut log, contents, .. } = prepare(SimDisk::default(), &start, 8 << 10).unwrap();
        let mut machine = Machine::new(settings(2), contents, Applied::default()).unwrap();
        for _ in 0..100 {
            machine.tick();
            while let Some(write) = machine.take_write() {
                machine.written(log.perform(write).unwrap());
            }
            machine.stand();
            assert!(machine.take_messages().is_empty());
        }
    }

    #[test]
    fn members_that_start_elect_once_and_without_a_timeout() {
        let mut cluster = Cluster::without_leader(None);
        let calls = [1, 2, 3].map(|id| cluster.machine(id).first_call().unwrap());
        assert!(calls[0] < calls[1] && calls[1] < calls[2]);
        cluster.away = 3;
        cluster.machine(1).stand();
        cluster.settle();
        assert_eq!(cluster.machine(2).first_call(), None);
        let term = cluster.machine(1).status().term;

        // The member that starts late doesn't disturb the leader.
        cluster.away = 0;
        assert_eq!(cluster.machine(3).stand(), None);
        cluster.settle();
        cluster.pass(1);
        let status = cluster.machine(3).status();
        assert_eq!((status.leader, status.term), (1, term));
    }

    #[test]
    fn the_only_voter_leads_others_when_its_vote_is_written() {
        let start = Start::Found { id: 1, members: vec![member(1), Member { learner: true, ..member(2) }] };
        let Prepared { mut log, contents, .. } = prepare(SimDisk::default(), &start, 8 << 10).unwrap();
        let mut machine = Machine::new(settings(1), contents, Applied::default()).unwrap();
        machine.campaign();
        machine.turn();
        let vote = machine.take_write().unwrap();
        assert!(machine.take_messages().is_empty());
        machine.written(log.perform(vote).unwrap());
        machine.turn();
        assert!(!machine.take_messages().is_empty());
    }

    #[test]
    fn only_the_exit_of_the_leader_cuts_the_election_timeout_short() {
        let mut cluster = Cluster::new(None);
        cluster.away = 1;
        (2..=3).for_each(|id| cluster.machine(id).connection_ended(1));
        cluster.pass(9);
        assert_eq!(cluster.machine(2).status().leader, 1);
        assert!((2..=3).all(|id| cluster.machine(id).exited(1).is_some()));
        cluster.machine(2).stand();
        cluster.settle();
        assert_eq!(cluster.machine(3).status().leader, 2);
    }
}
