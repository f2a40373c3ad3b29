//! Snapshots that this member sends to others, or installs to replace its own state.
//!
//! An installation has three steps, each durable before the next: the log records the snapshot, the state machine switches to it,
//! and the log is reset to start after it. [`installed`] completes the third step after a crash.

use super::writes::{Write, checkpoint, needed, quarantine_record, vote_record};
use super::{Applied, Machine, Position, ProposeChangeError, entries};
use crate::event::{Event, Install};
use crate::log::{Checkpoint, Condition, Contents, Kind, Record};
use crate::rules::{Rule, broken};
use crate::vfs::VfsFile;
use crate::wire;
use raft::eraftpb::{self, MessageType};
use raft::{SnapshotStatus, StateRole};
use std::sync::Arc;

impl<F: VfsFile> Machine<F> {
    /// Asks for another member's snapshot, because the state machine's data is damaged. Returns false if this member is already
    /// waiting for a snapshot, or if there is no other member.
    pub fn renew_state(&mut self) -> bool {
        if self.renewing || self.is_alone() {
            return false;
        }
        self.renewing = true;
        self.ask_for_snapshot();
        true
    }

    /// Asks the leader for a snapshot if the data is damaged. If this member is the leader, it first hands over the leadership.
    pub(super) fn ask_for_snapshot(&mut self) {
        if !self.renewing || self.installing {
            return;
        }
        if self.node.raft.state == StateRole::Leader {
            if self.node.raft.lead_transferee.is_none() {
                self.hand_over();
            }
            return;
        }
        self.forget_snapshot_request(self.node.raft.term);
        let raft = &self.node.raft;
        let asked_for = raft.pending_request_snapshot;
        if asked_for != 0 && asked_for <= raft.raft_log.persisted {
            self.confirm_again(asked_for);
        }
        // raft-rs refuses the request until there is a leader and this log has an entry of the leader's term. The next tick
        // asks again.
        let _ = self.node.request_snapshot();
    }

    /// Forgets a snapshot request from an earlier term. The new leader's log can end before the requested index, and then that
    /// leader would never send a snapshot.
    pub(super) fn forget_snapshot_request(&mut self, term: u64) {
        if self.asked_in < term {
            (self.asked_in, self.node.raft.pending_request_snapshot) = (term, 0);
        }
    }

    /// Acknowledges the entries up to `index` to the leader again. raft-rs acknowledges nothing while it waits for a snapshot. So if
    /// the last acknowledgement was lost, the leader might never commit the entries that the snapshot must contain.
    fn confirm_again(&mut self, index: u64) {
        let raft = &self.node.raft;
        let confirmation = eraftpb::Message {
            msg_type: MessageType::MsgAppendResponse,
            to: raft.leader_id,
            from: self.settings.id,
            term: raft.term,
            index,
            ..eraftpb::Message::default()
        };
        self.messages.extend(wire::Message::from_raft(confirmation));
    }

    /// Takes in a complete snapshot from the leader of this term.
    pub fn receive_snapshot(&mut self, from: u64, leader_term: u64, install: Install) {
        if self.answers.is_some() || self.difference(install.membership.lineage).is_some() {
            return;
        }
        let at = Position {
            index: install.index,
            term: install.term,
            membership: Arc::clone(&install.membership),
        };
        self.arrived = Some(install);
        let message = eraftpb::Message {
            msg_type: MessageType::MsgSnapshot,
            to: self.settings.id,
            from,
            term: leader_term,
            snapshot: Some(entries::snapshot(&at)).into(),
            ..eraftpb::Message::default()
        };
        let _ = self.node.step(message);
        self.turn();
        // Drop the snapshot if raft-rs ignored it. raft-rs does so when this member already has the snapshot's entries.
        self.arrived = None;
    }

    /// Begins to install the snapshot that raft-rs has accepted. The log is reset once the state machine has installed it.
    pub(super) fn install(&mut self) {
        let install = self.arrived.take().expect("raft-rs accepts only a snapshot that has arrived");
        let at = Position {
            index: install.index,
            term: install.term,
            membership: Arc::clone(&install.membership),
        };
        for ticket in self.appends.unresolved() {
            self.events.push(Event::Unresolved(ticket));
        }
        if self.changing.take().is_some() {
            self.change_result = Some(Err(ProposeChangeError::Unknown));
        }
        let number = self.ready - 1;
        let condition = Condition {
            state: Some(install.snapshot.index()),
            quarantine: self.quarantine,
            ..Condition::default()
        };
        let write = self.open_write();
        write.records.push(checkpoint(Kind::Incoming, &at, condition));
        (write.number, write.install) = (number, Some(install));
        let kind = if broken(Rule::ResetAfterSnapshot) { Kind::Incoming } else { Kind::Reset };
        let reset = [checkpoint(kind, &at, condition)].into_iter().chain(self.vote_again()).collect();
        self.unwritten.push_back(Write { records: reset, release: Some(at.index), ..Write::default() });
        (self.committed, self.delivered) = (at.index, at.index);
        self.installing = true;
        self.lineages.replace_state();
        self.unapplied.clear();
        self.unapplied_bytes = 0;
        self.history.reset(&at);
        self.node.mut_store().reset(at);
    }

    /// The state machine has switched to the snapshot.
    pub fn installed(&mut self) {
        (self.busy, self.renewing, self.progress.write_ticks) = (false, false, 0);
        // Another snapshot may have arrived during the installation.
        self.installing = self.unwritten.iter().any(|write| write.install.is_some());
        self.turn();
    }

    /// Takes the members that need a snapshot, because the log no longer holds their next entry. The caller opens a snapshot
    /// for each member and then calls [`Machine::offer_snapshot`].
    pub fn take_snapshot_requests(&mut self) -> Vec<u64> {
        let offers = self.node.mut_store().offers.get_mut();
        let wanted = std::mem::take(&mut offers.wanted);
        offers.opening.extend(&wanted);
        wanted
    }

    /// Offers a snapshot that contains everything up to `index`. It is sent when raft-rs asks for it. `None` means that no
    /// snapshot could be opened, and raft-rs then asks again.
    pub fn offer_snapshot(&mut self, to: u64, index: Option<u64>) {
        let offers = self.node.mut_store().offers.get_mut();
        offers.opening.retain(|member| *member != to);
        offers.ready.retain(|(member, _)| *member != to);
        let Some(index) = index else { return };
        let entries = self.node.store();
        let mut index = index.max(entries.start.index);
        while index < self.delivered && !entries.is_visible(index + 1) {
            index += 1;
        }
        let Some(term) = entries.term_at(index).filter(|_| index <= self.delivered) else { return };
        let at = if broken(Rule::SnapshotMembership) { entries.start.index } else { index };
        let membership = self.history.at(at);
        self.node.mut_store().offers.get_mut().ready.push((to, Position { index, term, membership }));
    }

    /// Cancels the snapshots that were offered to unreachable members. While a snapshot is on offer, the log must keep all entries
    /// after it.
    pub(super) fn forget_offers(&mut self) {
        let mut ready = std::mem::take(&mut self.node.mut_store().offers.get_mut().ready);
        ready.retain(|(id, _)| self.hears(*id));
        self.node.mut_store().offers.get_mut().ready = ready;
    }

    /// Snapshots that have to be sent now.
    pub fn take_departures(&mut self) -> Vec<(u64, Position)> {
        std::mem::take(&mut self.departures)
    }

    /// Reports that member `to` has received the whole snapshot, or that the transfer has failed.
    pub fn snapshot_sent(&mut self, to: u64, result: Result<(), ()>) {
        self.node.mut_store().offers.get_mut().ready.retain(|(member, _)| *member != to);
        let status = if result.is_ok() { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(to, status);
        self.turn();
    }
}

/// Completes the installation of a snapshot, if the process crashed after the state machine had switched to the snapshot.
pub fn installed<F>(mut contents: Contents<F>, applied: Applied, records: &mut Vec<Record>) -> Contents<F> {
    let Some(incoming) = contents.incoming.take() else { return contents };
    // A snapshot of the founding state contains no applied entry, so it looks like the empty state that it should replace.
    // Such a snapshot counts as not installed, and the member receives it again.
    let is_installed = applied.index > 0 && (needed(&incoming)..=incoming.index).contains(&applied.index);
    // If the log has this entry, no reset is needed: after an earlier crash, the member got the entries instead of the snapshot.
    let is_in_log = contents.term_at(incoming.index) == Some(incoming.term);
    if is_installed && !is_in_log && !broken(Rule::CompleteInstallation) {
        let Checkpoint { index, term, membership } = &incoming;
        records.push(Record { kind: Kind::Reset, index: *index, term: *term, payload: membership.clone() });
        records.extend([vote_record(contents.vote), quarantine_record(contents.quarantine)]);
        contents.entries.clear();
        contents.start = incoming;
    }
    contents
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::ReadTicket;
    use crate::log::{Log, Owner};
    use crate::machine::cluster::{Cluster, member, settings};
    use crate::membership::{Change, Membership};
    use crate::sim::disk::SimDisk;

    /// A cluster whose third member has been away for so long that the leader sends it a snapshot.
    fn one_behind() -> (Cluster, (u64, Position)) {
        let mut cluster = Cluster::new(None);
        cluster.away = 3;
        cluster.pass(20);
        cluster.write(1, 20);
        cluster.away = 0;
        cluster.pass(2);
        let sent = cluster.snapshots.pop().expect("the log has forgotten what the member needs");
        (cluster, sent)
    }

    #[test]
    fn a_member_that_had_lost_data_votes_when_the_snapshot_is_installed_and_not_before() {
        let (mut cluster, sent) = one_behind();
        cluster.machine(3).quarantine = 5;
        cluster.arrive(1, sent);
        assert!(!cluster.machine(3).may_vote());
        cluster.machine(3).installed();
        assert!(cluster.machine(3).may_vote());
    }

    #[test]
    fn entries_written_during_a_transfer_do_not_cause_the_next_one() {
        let (mut cluster, sent) = one_behind();
        cluster.write(1, 30);
        cluster.arrive(1, sent);
        cluster.machine(1).snapshot_sent(3, Ok(()));
        cluster.write(1, 30);
        cluster.pass(2);
        cluster.machine(3).installed();
        cluster.write(1, 1);
        cluster.pass(2);
        assert!(cluster.snapshots.is_empty());
        assert_eq!(cluster.machine(3).status().delivered, cluster.machine(1).status().delivered);

        // The leader does not keep its log for an unreachable member, even if that member has asked for a snapshot.
        let (mut cluster, _) = one_behind();
        cluster.away = 3;
        cluster.pass(20);
        cluster.write(1, 30);
        let machine = cluster.machine(1);
        assert!(machine.status().last - machine.node.store().start.index <= 11);
    }

    #[test]
    fn a_read_waits_until_the_last_of_two_snapshots_is_installed() {
        let (mut cluster, first) = one_behind();
        let first_index = first.1.index;
        cluster.arrive(1, first);
        assert_eq!(cluster.installs(3), Some(first_index));
        cluster.away = 3;
        cluster.write(1, 1);
        let machine = cluster.machine(1);
        machine.offer_snapshot(3, Some(machine.status().delivered));
        let second = machine.node.mut_store().offers.get_mut().ready.pop().unwrap();
        let second_index = second.1.index;
        cluster.arrive(1, second);
        // Simulate the leader's answer to a read that was requested before the first snapshot arrived.
        let machine = cluster.machine(3);
        let term = machine.status().term;
        machine.read(ReadTicket(1));
        let context = machine.reads.attempt(term).unwrap();
        machine.reads.confirm(&context, second_index, term);

        cluster.machine(3).installed();
        cluster.settle();
        let is_readable = |event: &Event| matches!(event, Event::Readable { .. });
        let events = cluster.machine(3).take_events();
        assert!(!events.iter().any(is_readable));
        assert!(
            events.iter().any(|event| matches!(event, Event::Install(next) if next.index == second_index))
        );
        cluster.machine(3).installed();
        assert!(cluster.machine(3).take_events().iter().any(is_readable));
    }

    #[test]
    fn a_snapshot_ends_the_wait_for_a_change_of_the_members() {
        let mut cluster = Cluster::new(None);
        cluster.away = 1;
        let learner = crate::membership::Member { learner: true, ..member(4) };
        cluster.machine(1).change(&Change::Add(learner)).unwrap();
        cluster.pass(40);
        let leader = cluster.machine(2).status().leader;
        cluster.write(leader, 20);
        cluster.away = 0;
        cluster.pass(3);
        let sent = cluster.snapshots.pop().expect("the log has forgotten what the member needs");
        assert_eq!((sent.0, cluster.machine(1).take_change_result()), (1, None));
        cluster.arrive(leader, sent);
        assert_eq!(cluster.machine(1).take_change_result(), Some(Err(ProposeChangeError::Unknown)));
    }

    const OWNER: Owner = Owner { cluster: 1, member: 1 };
    const CONDITION: Condition = Condition { state: Some(3), quarantine: 0, vote_is_lost: false };

    /// Writes these records, starts a member whose state ends at entry 3, and returns the resulting log.
    fn restarted(at: &Position, records: &[Record]) -> Contents<impl VfsFile> {
        let disk = SimDisk::default();
        let open = || Log::open_with(disk.clone(), OWNER, 8 << 10).unwrap();
        let founding = Position { index: 1, term: 1, membership: Arc::clone(&at.membership) };
        open()
            .0
            .write(&[&[checkpoint(Kind::Reset, &founding, Condition::default())], records].concat())
            .unwrap();
        let (mut log, contents) = open();
        let mut machine = Machine::new(settings(1), contents, Applied { index: 3, term: 1 }).unwrap();
        while let Some(write) = machine.take_write() {
            machine.written(log.perform(write).unwrap());
        }
        open().1
    }

    #[test]
    fn a_crash_during_an_installation_lets_no_member_vote_too_early() {
        let membership = Arc::new(Membership::new((1..=3).map(member).collect()));
        let at = Position { index: 5, term: 1, membership };
        let log = restarted(&at, &[quarantine_record(9), checkpoint(Kind::Incoming, &at, CONDITION)]);
        assert_eq!((log.start.index, log.quarantine), (5, 9));
    }

    #[test]
    fn an_installation_that_was_given_up_takes_no_confirmed_entries_away() {
        let membership = Arc::new(Membership::new((1..=3).map(member).collect()));
        let at = Position { index: 5, term: 1, membership };
        let entry = |index| Record { kind: Kind::Entry, term: 1, index, payload: vec![7].into() };
        let records: Vec<Record> =
            [checkpoint(Kind::Incoming, &at, CONDITION)].into_iter().chain((2..=8).map(entry)).collect();
        assert_eq!(restarted(&at, &records).entries.len(), 7);
    }

    #[test]
    fn a_new_leader_is_not_asked_for_entries_that_only_the_old_one_had() {
        let mut cluster = Cluster::new(None);
        cluster.write(1, 3);
        let damaged = cluster.machine(3);
        damaged.renew_state();
        let mut asked_for = |term| {
            damaged.receive(crate::wire::Message { kind: 5, from: 1, to: 3, term, ..Default::default() });
            damaged.node.raft.pending_request_snapshot
        };
        assert_ne!(asked_for(2), 0);
        assert_eq!(asked_for(3), 0);
    }
}
