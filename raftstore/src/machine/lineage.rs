//! Keeps members with different histories from exchanging entries.
//!
//! Raft assumes that two entries with the same index and term are identical, which is true only within one history. Clusters that
//! were founded with the same flags have the same ids, so every message carries its sender's [`Lineage`], which identifies the
//! history. Messages of another lineage are ignored. A member that finds the others in another history stops and keeps its data,
//! because only an operator can tell which history is wanted. The exception is a founding member without data, which has nothing
//! to lose and takes the others' state.

use super::{FOUNDING_INDEX, Machine};
use crate::event::Role;
use crate::membership::{Change, Lineage};
use crate::rules::{Rule, broken};
use crate::vfs::VfsFile;
use crate::wire;
use raft::StateRole;
use raft::eraftpb::Message;
use std::collections::BTreeMap;

/// Election timeouts during which a member looks for a leader of its own history. After that, a message from a leader of another
/// history makes the member stop.
const SEARCHED_TIMEOUTS: u64 = 3;

/// Reason why a member can't continue with the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Divergence {
    #[error(
        "this member's data differs from the data that the cluster was created with: the members were not all restored from the same \
         snapshot"
    )]
    Founding,
    #[error(
        "this member belongs to an earlier cluster with the same members and flags. The other members have created a new cluster, or \
         were restored from a snapshot"
    )]
    Name,
    #[error(
        "this member has committed entries that the leader does not have. Either the disks of the other members were reverted to older \
         copies, or those members have created a new cluster"
    )]
    Entries,
    #[error(
        "this member has created a new cluster, but an earlier cluster with the same ids still runs and lists this member. \
         This member's data directory was emptied, restored or reverted to an older copy"
    )]
    Refounded,
}

#[derive(Default)]
pub struct Lineages {
    /// Digest of the state that this member began with; zero if it is unknown, or the state has been replaced.
    founding: u64,
    /// Set on a founding member without data, which waits to receive the other founders' state. This is the digest of that state.
    awaited: Option<u64>,
    /// True once the state machine has got an entry since the process started.
    pub has_applied: bool,
    has_had_leader: bool,
    /// For each member, the lineage (the id of its history) in the last message that was accepted from it.
    heard: BTreeMap<u64, Option<Lineage>>,
    /// Members whose messages are ignored. They are remembered so that the warning is logged only once.
    foreign: BTreeMap<u64, Divergence>,
    divergence: Option<Divergence>,
}

impl Lineages {
    pub fn new(founding: u64) -> Lineages {
        Lineages { founding, ..Lineages::default() }
    }

    /// Forgets the founding state, because a snapshot has replaced it.
    pub fn replace_state(&mut self) {
        (self.founding, self.awaited) = (0, None);
    }
}

impl<F: VfsFile> Machine<F> {
    /// Returns the reason why this member must stop, if it must. From then on it ignores all messages.
    pub fn divergence(&self) -> Option<Divergence> {
        self.lineages.divergence
    }

    pub(super) fn lineage(&self) -> Lineage {
        let founding = self.lineages.awaited.unwrap_or(self.lineages.founding);
        self.history.latest().lineage.unwrap_or(Lineage { founding, name: 0 })
    }

    /// True while this founding member waits for the state of the others. It votes and acknowledges entries, but never leads.
    pub(super) fn awaits_founding_state(&self) -> bool {
        self.lineages.awaited.is_some()
    }

    pub(super) fn may_deliver(&self) -> bool {
        !self.awaits_founding_state() && self.lineages.divergence.is_none()
    }

    /// True if the member's release answers probes. Older releases don't, and they also send no lineage.
    pub(super) fn answers_probes(&self, id: u64) -> bool {
        self.lineages.heard.get(&id).is_some_and(Option::is_some)
    }

    /// How another lineage differs from this member's, as far as both are known.
    pub(super) fn difference(&self, other: Option<Lineage>) -> Option<Divergence> {
        let (own, other) = (self.lineage(), other.filter(|_| !broken(Rule::KeepHistoriesApart))?);
        let differ = |own: u64, other: u64| own != 0 && other != 0 && own != other;
        if differ(own.name, other.name) {
            Some(Divergence::Name)
        } else {
            differ(own.founding, other.founding).then_some(Divergence::Founding)
        }
    }

    /// Checks the sender's lineage. Returns false if the message must be ignored.
    pub(super) fn is_of_this_history(&mut self, message: &wire::Message) -> bool {
        self.lineages.has_had_leader |= self.node.raft.leader_id != 0;
        let leads_alone = matches!(self.role, Role::Leader(_)) && self.is_alone();
        if message.is_from_leader() && leads_alone && !self.history.latest().removed.contains(&message.from) {
            // This member is the leader and the only member of its cluster. So a second leader means that two clusters accept writes.
            self.lineages.divergence = Some(Divergence::Refounded);
        }
        let mut difference = self.difference(message.lineage);
        // A founder without data may have entries that other founders without data can still commit. So it adopts another lineage
        // (history) in only two cases: it has no entries, or a message from a leader shows that the founders with data have a quorum.
        let is_free = message.is_from_leader() || self.node.raft.raft_log.last_index() == FOUNDING_INDEX;
        if difference.is_some() && self.is_empty_founder() && is_free && self.lineage().name == 0 {
            self.await_founding_state(message.lineage.unwrap_or_default().founding);
            difference = None;
        }
        let Some(difference) = difference else {
            self.lineages.heard.insert(message.from, message.lineage);
            return self.lineages.divergence.is_none();
        };
        if self.lineages.foreign.insert(message.from, difference) != Some(difference) {
            let member = format_args!("{:x}", message.from);
            match difference {
                Divergence::Founding => {
                    tracing::warn!(member, "ignoring a member whose cluster was created with different data")
                }
                _ => tracing::warn!(
                    member,
                    "ignoring a member of another cluster with the same ids: one of the two clusters was recreated, or restored from a \
                     snapshot"
                ),
            }
        }
        let has_searched = self.ticks >= SEARCHED_TIMEOUTS * self.settings.election_ticks as u64;
        if message.is_from_leader() && has_searched && !self.lineages.has_had_leader {
            self.lineages.divergence = Some(difference);
        } else if message.kind != wire::LINEAGE && !message.is_from_leader() {
            // Send this member's lineage (the id of its history) back. A sender without a leader may have no other way to learn why it
            // is ignored.
            self.tell(message.from, wire::LINEAGE, 0);
        }
        false
    }

    fn is_empty_founder(&self) -> bool {
        self.lineages.founding == Lineage::EMPTY
            && !self.lineages.has_applied
            && !self.awaits_founding_state()
    }

    fn await_founding_state(&mut self, founding: u64) {
        tracing::warn!(
            "this member has no data, but the cluster was created with existing data: fetching that data from another member"
        );
        self.lineages.awaited = Some(founding);
        let raft = &mut self.node.raft;
        if raft.state != StateRole::Follower {
            raft.become_follower(raft.term, 0);
        }
        self.renew_state();
    }

    /// Checks that this member's founding state matches the lineage. Called after each membership change, because the change that
    /// names the history also records its founding state.
    pub(super) fn check_founding_state(&mut self) {
        let (own, named) = (self.lineages.founding, self.lineage().founding);
        if own == 0 || named == 0 || own == named || broken(Rule::KeepHistoriesApart) {
            return;
        }
        if self.is_empty_founder() {
            self.await_founding_state(named);
        } else {
            self.lineages.divergence = Some(Divergence::Founding);
        }
    }

    /// Makes the leader propose a name for a history that has no name yet. The leader waits while a member of an older release may
    /// take part. Such a member drops the name from the snapshots that it sends, and could later choose a second name.
    pub(super) fn name_history(&mut self) {
        if !matches!(self.role, Role::Leader(_)) || self.node.raft.has_pending_conf() {
            return;
        }
        let membership = self.history.latest();
        if membership.lineage.is_some() {
            return;
        }
        let Lineages { founding, heard, .. } = &self.lineages;
        let mut others = membership.members.iter().filter(|member| member.id != self.settings.id);
        if !others.all(|member| heard.get(&member.id).map_or(!member.has_started(), Option::is_some)) {
            return;
        }
        // Reuse the history's name if another member knows it. Skip that if this member still has its founding state, because then it
        // cannot have missed the entry that set the name.
        let known = heard.values().flatten().find(|lineage| lineage.name != 0 && *founding == 0);
        let name = (self.settings.run ^ self.settings.id.rotate_left(32)).max(1);
        self.propose_change(&Change::Name(known.copied().unwrap_or(Lineage { founding: *founding, name })));
    }

    /// Returns true, and makes this member stop, if the leader's log differs from the entries committed here. Otherwise raft-rs
    /// would panic, or acknowledge entries that it has never compared.
    pub(super) fn contradicts_committed(&mut self, append: &Message) -> bool {
        let (raft, log) = (&self.node.raft, &self.node.raft.raft_log);
        let places = append.entries.iter().map(|entry| (entry.index, entry.term));
        let places = [(append.index, append.log_term)].into_iter().chain(places);
        let mut committed =
            places.filter(|(index, _)| (log.first_index() - 1..=log.committed).contains(index));
        let contradicts =
            append.term >= raft.term && committed.any(|(index, term)| !log.match_term(index, term));
        if contradicts {
            self.lineages.divergence = Some(Divergence::Entries);
        }
        contradicts
    }

    /// True if a follower acknowledges entries that this leader has never had.
    pub(super) fn confirms_too_much(&mut self, response: &Message) -> bool {
        let raft = &self.node.raft;
        let is_own = raft.state == StateRole::Leader && response.term == raft.term;
        let is_too_much = is_own && !response.reject && response.index > raft.raft_log.last_index();
        if is_too_much {
            self.tell(response.from, wire::DIVERGED, response.index);
        }
        is_too_much
    }

    pub(super) fn note_diverged(&mut self, message: &wire::Message) {
        if (message.from, message.term) == (self.node.raft.leader_id, self.node.raft.term) {
            self.lineages.divergence = Some(Divergence::Entries);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Applied;
    use crate::machine::cluster::{Cluster, member, settings};
    use crate::sim::disk::SimDisk;
    use crate::start::{Prepared, Start, prepare};

    const EMPTY: u64 = Lineage::EMPTY;

    fn divergences(cluster: &mut Cluster) -> [Option<Divergence>; 3] {
        [1, 2, 3].map(|id| cluster.machine(id).divergence())
    }

    #[test]
    fn a_founder_with_other_data_refuses_and_the_others_go_on() {
        let mut cluster = Cluster::founded_on([7, 8, 8], 1);
        cluster.pass(60);
        assert_eq!(divergences(&mut cluster), [Some(Divergence::Founding), None, None]);
        assert_eq!(cluster.machine(1).status().last, FOUNDING_INDEX);
        assert_eq!(cluster.machine(2).membership().lineage.unwrap().founding, 8);
    }

    #[test]
    fn founders_without_data_get_that_of_the_others() {
        for founding in [[EMPTY, 8, 8], [EMPTY, EMPTY, 8]] {
            let mut cluster = Cluster::founded_on(founding, 1);
            cluster.machine(3).campaign();
            cluster.settle();
            cluster.write(3, 1);
            cluster.pass(3);
            let mut receivers: Vec<u64> = cluster.snapshots.iter().map(|(to, _)| *to).collect();
            receivers.sort_unstable();
            assert_eq!(
                receivers,
                (1..=3).filter(|id| founding[*id as usize - 1] == EMPTY).collect::<Vec<_>>()
            );
            assert_eq!(cluster.machine(1).status().delivered, FOUNDING_INDEX);
            for snapshot in std::mem::take(&mut cluster.snapshots) {
                let to = snapshot.0;
                cluster.arrive(3, snapshot);
                cluster.machine(to).installed();
                cluster.machine(3).snapshot_sent(to, Ok(()));
            }
            cluster.write(3, 1);
            cluster.pass(3);
            assert_eq!(cluster.machine(1).status().delivered, cluster.machine(3).status().last);
        }
    }

    #[test]
    fn a_forgotten_member_of_an_earlier_cluster_refuses_and_disturbs_nobody() {
        let mut earlier = Cluster::new(None);
        earlier.machine(1).transfer(2);
        earlier.settle();
        earlier.write(2, 5);
        let mut cluster = Cluster::founded_on([0; 3], 2);
        cluster.away = 3;
        cluster.machine(1).campaign();
        cluster.settle();
        let term = cluster.machine(1).status().term;
        cluster.restart(3, &earlier.disks[2]);
        cluster.away = 0;
        cluster.pass(60);
        assert_eq!(divergences(&mut cluster), [None, None, Some(Divergence::Name)]);
        assert_eq!(cluster.machine(1).status().term, term);
    }

    #[test]
    fn a_member_with_entries_that_a_rolled_back_quorum_lacks_refuses() {
        // The next leader either reuses a term that member 3 already knows, or begins a new term.
        for reuses_term in [true, false] {
            let mut cluster = Cluster::new(None);
            let copies = [1, 2].map(|id| cluster.disks[id - 1].copy());
            if reuses_term {
                cluster.machine(1).transfer(2);
                cluster.settle();
            }
            let leader = cluster.machine(3).status().leader;
            cluster.write(leader, 5);
            cluster.away = 3;
            for (id, copy) in (1..).zip(copies) {
                cluster.restart(id, &copy);
            }
            cluster.machine(2).campaign();
            cluster.settle();
            cluster.away = 0;
            cluster.pass(5);
            assert_eq!(divergences(&mut cluster), [None, None, Some(Divergence::Entries)], "{reuses_term}");
        }
    }

    #[test]
    fn a_member_that_leads_alone_follows_no_other_leader_even_of_an_older_release() {
        let start = Start::Found { id: 1, members: vec![member(1)] };
        let Prepared { mut log, contents, .. } = prepare(SimDisk::default(), &start, 8 << 10).unwrap();
        let mut machine = Machine::new(settings(1), contents, Applied::default()).unwrap();
        while let Some(write) = machine.take_write() {
            machine.written(log.perform(write).unwrap());
        }
        // A heartbeat without a lineage.
        machine.receive(wire::Message { kind: 5, to: 1, from: 2, term: 9, ..Default::default() });
        assert_eq!((machine.divergence(), machine.status().leader), (Some(Divergence::Refounded), 1));
    }
}
