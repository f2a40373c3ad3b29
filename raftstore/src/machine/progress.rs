//! Makes a leader step down (*yield*) if its disk, its network links or its state machine stall for an election timeout.
//!
//! A leader yields only to members that can do better, so each member reports when it is slow itself. If all disks hang at once,
//! an election would gain nothing, so the leader stays and keeps serving reads. A follower also reports when entries are still
//! arriving. That is not a stall, because on a slow link a large entry takes long under any leader.

use super::Machine;
use crate::rules::{Rule, broken};
use crate::vfs::VfsFile;
use crate::wire;
use raft::StateRole;
use raft::eraftpb::{self, MessageType};
use std::collections::BTreeMap;

/// A member reports that it is slow after this fraction (one third) of the election timeout. The report must come early, because
/// a commit may have to wait for two writes of a follower.
const SLOW_PART: u64 = 3;

/// An append counts as large if it has at least this fraction (one sixteenth) of the maximum message size.
const LARGE_PART: usize = 16;

/// Ticks within which a member that is reachable answers a heartbeat.
const HEARD_TICKS: u64 = 2;

/// Reason why a leader has stepped down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stall {
    #[error("a write to the raft log hangs on its disk")]
    Disk,
    #[error("it does not apply committed entries, or does not serve requests")]
    StateMachine,
    #[error(
        "heartbeats pass between this member and the others, but large messages do not (check the MTU of the network)"
    )]
    Links,
}

#[derive(Default)]
pub struct Progress {
    /// Ticks that the write under way has taken.
    pub write_ticks: u64,
    /// Ticks since the state machine was seen working.
    state_ticks: u64,
    commit: Wait,
    followers: BTreeMap<u64, Wait>,
    /// The last large append to each follower: its term and index, and the tick at which it was sent or last seen arriving.
    pub large_appends: BTreeMap<u64, ((u64, u64), u64)>,
    /// The last report of each slow member: the tick of the report, and for how many ticks the member had made no progress.
    reports: BTreeMap<u64, (u64, u64)>,
    /// Tick at which this member stepped down because of its network links. It cannot tell whether the links work again until it
    /// leads again.
    pub yielded_at: Option<u64>,
    yielded: Option<Stall>,
}

/// Counts the ticks during which a log index has not advanced, although it is below its target.
#[derive(Default)]
struct Wait {
    index: u64,
    ticks: u64,
}

impl Wait {
    fn tick(&mut self, index: u64, target: u64) {
        self.ticks = if index < target && index == self.index { self.ticks + 1 } else { 0 };
        self.index = index;
    }
}

impl<F: VfsFile> Machine<F> {
    /// Reports, before a tick, whether the state machine has been responsive since the previous tick. An idle state machine
    /// counts as responsive.
    pub fn state_machine_works(&mut self, works: bool) {
        self.progress.state_ticks = if works { 0 } else { self.progress.state_ticks + 1 };
    }

    /// Tells the leader that parts of entries have arrived since the last tick.
    pub fn entries_arrive(&mut self) {
        self.tell_leader(wire::RECEIVING, 0);
    }

    /// Takes the reason why this member has stepped down. Each reason is returned only once.
    pub fn take_stall(&mut self) -> Option<Stall> {
        self.progress.yielded.take()
    }

    /// Called before each tick of raft-rs.
    pub(super) fn mind_progress(&mut self) {
        let hears_quorum = self.hears_quorum();
        let (raft, progress) = (&self.node.raft, &mut self.progress);
        progress.write_ticks += u64::from(self.busy);
        if raft.state != StateRole::Leader {
            (progress.commit, progress.followers) = Default::default();
            if self.is_slow() {
                self.tell_leader(wire::STALLED, self.own_ticks());
            }
            return;
        }
        let last = raft.raft_log.last_index();
        // Count only while a quorum answers heartbeats. An outage that also stops heartbeats is handled by the election timeout.
        if hears_quorum {
            progress.commit.tick(raft.raft_log.committed, last);
        }
        progress.followers.retain(|id, _| raft.prs().get(*id).is_some());
        for (id, follower) in raft.prs().iter() {
            progress.followers.entry(*id).or_default().tick(follower.matched, last);
        }
        if let Some(stall) = self.stall()
            && !self.yield_because(stall)
        {
            for id in self.others() {
                self.tell(id, wire::STALLED, self.timeout());
            }
        }
    }

    /// True if a quorum has answered within the last `HEARD_TICKS`.
    fn hears_quorum(&self) -> bool {
        let membership = self.history.latest();
        membership.voters().filter(|voter| self.answers_heartbeats(voter.id)).count() >= membership.quorum()
    }

    pub(super) fn answers_heartbeats(&self, id: u64) -> bool {
        id == self.settings.id || self.heard.get(&id).is_some_and(|at| at + HEARD_TICKS >= self.ticks)
    }

    pub(super) fn slow_ticks(&self) -> u64 {
        self.timeout() / SLOW_PART
    }

    pub(super) fn timeout(&self) -> u64 {
        self.settings.election_ticks as u64
    }

    fn own_ticks(&self) -> u64 {
        self.progress.write_ticks.max(self.progress.state_ticks)
    }

    /// True if this member's disk or state machine would make it a bad leader now.
    pub(super) fn is_slow(&self) -> bool {
        self.own_ticks() > self.slow_ticks()
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.stall().is_some()
    }

    fn stall(&self) -> Option<Stall> {
        let Progress { write_ticks, state_ticks, commit, .. } = &self.progress;
        let waits =
            [(*write_ticks, Stall::Disk), (*state_ticks, Stall::StateMachine), (commit.ticks, Stall::Links)];
        let stall = waits.into_iter().find(|(ticks, _)| *ticks > self.timeout()).map(|(_, stall)| stall);
        stall.or_else(|| self.lacks_links().then_some(Stall::Links))
    }

    /// Steps down if the other members can continue without this member, and tells the member with the longest log to start an
    /// election. This does not use the leadership transfer of raft-rs, which would wait until that member has all entries.
    fn yield_because(&mut self, stall: Stall) -> bool {
        let membership = self.history.latest();
        let mut able = self.followers();
        able.retain(|follower| {
            let votes = membership.voters().any(|voter| voter.id == follower.id);
            votes
                && self.is_active(follower.id)
                && !self.reports_slow(follower.id)
                && !follower.receives_snapshot
        });
        // The log of a member whose state machine hangs still counts for a quorum.
        let is_quorum = able.len() + usize::from(stall == Stall::StateMachine) >= membership.quorum();
        let successor = able
            .iter()
            .max_by_key(|follower| (follower.matched, !follower.is_full, !self.is_witness(follower.id)));
        let Some(successor) = successor.filter(|_| is_quorum && !broken(Rule::YieldWhenStalled)) else {
            return false;
        };
        let (to, from, term) = (successor.id, self.settings.id, self.node.raft.term);
        self.node.raft.become_follower(term, 0);
        let call =
            eraftpb::Message { msg_type: MessageType::MsgTimeoutNow, to, from, term, ..Default::default() };
        self.send(call);
        self.progress.yielded = Some(stall);
        self.progress.yielded_at = (stall == Stall::Links).then_some(self.ticks);
        true
    }

    pub(super) fn note_stalled(&mut self, id: u64, ticks: u64) {
        self.progress.reports.insert(id, (self.ticks, ticks));
    }

    pub(super) fn note_receiving(&mut self, id: u64) {
        self.progress.followers.entry(id).or_default().ticks = 0;
        self.progress.large_appends.entry(id).and_modify(|(_, tick)| *tick = self.ticks);
        // A probe message is queued behind the entries, so restart the probe's timer too.
        self.probes.unanswered.entry(id).and_modify(|ticks| *ticks = 0);
        if self.history.latest().voters().any(|voter| voter.id == id) {
            self.progress.commit.ticks = 0;
        }
    }

    /// True if the message repeats a large append that is still in transit. While raft-rs probes a follower, it repeats the
    /// append with every heartbeat, which would clog a slow link for minutes.
    pub(super) fn is_on_its_way(&mut self, message: &eraftpb::Message) -> bool {
        let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
        if message.msg_type != MessageType::MsgAppend || bytes < self.settings.message_bytes / LARGE_PART {
            return false;
        }
        let place = (message.term, message.index);
        let last = self.progress.large_appends.get(&message.to);
        let is_copy =
            last.is_some_and(|(last, tick)| *last == place && tick + self.slow_ticks() >= self.ticks);
        if !is_copy {
            self.progress.large_appends.insert(message.to, (place, self.ticks));
        }
        is_copy
    }

    /// The number of ticks without progress that member `id` has reported recently.
    fn reported(&self, id: u64) -> Option<u64> {
        let (at, ticks) = self.progress.reports.get(&id)?;
        (at + self.timeout() / 2 >= self.ticks).then_some(*ticks)
    }

    pub(super) fn reports_slow(&self, id: u64) -> bool {
        self.reported(id).is_some()
    }

    pub(super) fn reports_stalled(&self, id: u64) -> bool {
        self.reported(id).is_some_and(|ticks| ticks >= self.timeout())
    }

    /// True if a follower of this leader answers, acknowledges new entries, and applies them.
    pub(super) fn takes_part(&self, id: u64) -> bool {
        let lags = self.progress.followers.get(&id).is_some_and(|wait| wait.ticks > self.timeout());
        self.is_active(id) && !lags && !self.reports_stalled(id) && !self.fails_probe(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::cluster::Cluster;

    /// Two election timeouts.
    const YIELDS_WITHIN: u64 = 20;

    fn active(cluster: &mut Cluster, leader: u64) -> Vec<bool> {
        cluster.machine(leader).followers().iter().map(|follower| follower.active).collect()
    }

    #[test]
    fn a_leader_that_stands_still_yields_and_the_next_one_commits() {
        for stall in [Stall::Disk, Stall::StateMachine, Stall::Links] {
            let mut cluster = Cluster::new(None);
            cluster.stalls.insert(1, stall);
            cluster.write(1, 1);
            cluster.pass(9);
            assert_eq!(cluster.machine(2).status().leader, 1, "{stall:?}: a short stall changes nothing");
            cluster.pass(YIELDS_WITHIN - 9);
            assert_eq!(cluster.machine(1).take_stall(), Some(stall));
            let status = cluster.machine(2).status();
            assert!(status.leader > 1, "{stall:?}");
            cluster.write(status.leader, 1);
            assert!(cluster.machine(2).status().delivered > status.last, "{stall:?}");
            cluster.pass(100);
            assert_eq!(cluster.machine(2).status().term, status.term, "{stall:?}");
            assert_eq!(active(&mut cluster, status.leader), [stall == Stall::Links, true], "{stall:?}");
        }
    }

    #[test]
    fn a_leader_stays_if_no_member_can_do_better_and_all_show_the_stall() {
        for hanging in [&[1, 2, 3][..], &[2, 3], &[1, 2]] {
            let mut cluster = Cluster::new(None);
            cluster.stalls.extend(hanging.iter().map(|id| (*id, Stall::Disk)));
            cluster.write(1, 1);
            cluster.pass(100);
            for id in 1..=3 {
                let status = cluster.machine(id).status();
                assert_eq!((status.leader, status.is_stalled), (1, true), "{hanging:?}");
            }
            cluster.stalls.clear();
            cluster.pass(10);
            assert!((1..=3).all(|id| !cluster.machine(id).status().is_stalled));
        }
    }

    #[test]
    fn a_large_entry_on_a_slow_link_is_progress() {
        let mut cluster = Cluster::new(None);
        cluster.stalls.insert(1, Stall::Links);
        cluster.write(1, 1);
        for _ in 0..100 {
            cluster.machine(2).entries_arrive();
            cluster.pass(1);
        }
        assert_eq!(cluster.machine(3).status().leader, 1);
        assert_eq!(active(&mut cluster, 1), [true, false]);
    }

    #[test]
    fn an_outage_does_not_count_for_entries_that_arrive_later_than_heartbeats() {
        let mut cluster = Cluster::new(None);
        cluster.stalls.insert(1, Stall::Links);
        cluster.away = 1;
        cluster.write(1, 1);
        cluster.pass(8);
        cluster.away = 0;
        cluster.pass(6);
        assert_eq!(cluster.machine(2).status().leader, 1);
    }

    #[test]
    fn a_large_append_is_sent_again_only_when_it_has_stopped_arriving() {
        for arrives in [true, false] {
            let mut cluster = Cluster::new(None);
            let leader = cluster.machine(1);
            leader.unreachable(2);
            leader.propose(eraftpb::EntryType::EntryNormal, vec![7; 1 << 20].into()).unwrap();
            let (term, mut copies) = (leader.status().term, 0);
            for _ in 0..9 {
                leader.tick();
                // The answer to a heartbeat.
                leader.receive(wire::Message { kind: 6, from: 2, to: 1, term, ..Default::default() });
                if arrives {
                    leader.note_receiving(2);
                }
                leader.turn();
                copies += leader
                    .take_messages()
                    .iter()
                    .filter(|sent| sent.to == 2 && !sent.entries.is_empty())
                    .count();
            }
            assert_eq!(copies == 1, arrives, "{copies} copies");
        }
    }
}
