//! The replication protocol as a machine without input or output: raft-rs, and the rules around it.
//!
//! Messages, ticks, appends and finished writes go in; messages, writes and events come out. [`Machine`] has no thread, no clock
//! and no randomness, so the simulator runs exactly the code that production runs. It keeps these invariants:
//!
//! - The leader sends entries while it is still writing them to its own disk. Every other message waits until the state that it
//!   promises is on disk. The exception is a heartbeat response in an unchanged term, so that a slow disk doesn't cost the leader
//!   its quorum.
//! - Events come in the order of the log, and [`UNAPPLIED_BYTES_MAX`] limits the size of the events that are not applied yet.
//! - An append is accepted only if the leadership has not changed since the state machine evaluated it.

mod addresses;
mod appends;
mod changes;
#[cfg(test)]
mod cluster;
mod elections;
mod entries;
mod history;
mod lineage;
mod losses;
mod probes;
mod progress;
mod reads;
mod snapshots;
mod space;
mod status;
mod terms;
mod witness;
mod writes;

pub use changes::ProposeChangeError;
pub use history::{History, Position};
pub use lineage::Divergence;
pub use progress::Stall;
pub use status::{Follower, Status};
pub use writes::{Write, WriteError, Written, checkpoint, needed, place, quarantine_record, vote_record};

use crate::event::{CommittedEntry, Event, Install, Leadership, ReadTicket, Role, Ticket};
use crate::log::{Condition, Contents, Kind, Record};
use crate::membership::Membership;
use crate::rules::{Rule, broken};
use crate::vfs::VfsFile;
use crate::wire;
use addresses::Addresses;
use appends::Appends;
use bytes::Bytes;
use changes::Changing;
use entries::{Entries, Offers};
use lineage::Lineages;
use probes::Probes;
use progress::Progress;
use raft::eraftpb::{self, EntryType, MessageType};
use raft::{ProgressState, RawNode, StateRole};
use reads::Reads;
use snapshots::installed;
use space::Space;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use terms::Answers;

/// Most bytes of committed payloads that are delivered to the state machine but not applied yet. Further entries wait in the log.
pub const UNAPPLIED_BYTES_MAX: usize = 64 << 20;

/// The log may grow to this many times [`Settings::log_bytes_kept`] while a follower catches up.
const KEPT_FOR_FOLLOWERS: usize = 16;

/// Most bytes of entries in one message to a follower. A larger entry has a message of its own.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Most messages with entries in flight to one follower. This equals the limit for appends in flight.
const MESSAGES_IN_FLIGHT_MAX: usize = 64;

/// Limit on the bytes of payloads that wait to be written to a follower's disk. A leader sends at most this much without an
/// acknowledgement.
///
/// Further entries are dropped, and the leader sends them again. The limit is needed because the leader keeps sending with every
/// heartbeat, although the follower's disk may be full for days.
const UNWRITTEN_BYTES_MAX: usize = MESSAGES_IN_FLIGHT_MAX * MESSAGE_BYTES_MAX;

/// One write to the log holds about this many full messages of entries.
const WRITE_MESSAGES_MAX: usize = 8;

/// The log index at which a newly founded cluster begins. It isn't zero, so that a member that joins with an empty log always
/// receives the founders' state and membership by snapshot.
pub const FOUNDING_INDEX: u64 = 1;
pub const FOUNDING_TERM: u64 = 1;

/// The last entry that the state machine has applied and synced; all zero for an empty state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    pub index: u64,
    pub term: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub id: u64,
    /// Ticks without a message from the leader after which a member calls for an election.
    pub election_ticks: usize,
    /// Identifies this run of the process. No earlier run of this member has used the same number.
    pub run: u64,
    /// Bytes of the log that are kept for followers that fall behind. A follower that is further behind receives a snapshot.
    pub log_bytes_kept: usize,
    /// The log is shortened by at least this much at a time.
    pub purge_bytes: usize,
    /// Most bytes of entries in one message: [`MESSAGE_BYTES_MAX`], or less in a simulation.
    pub message_bytes: usize,
    /// Learners that the cluster may have at a time.
    pub learners_max: usize,
    /// Ticks for which a quorum must have been connected before a membership change, see [`crate::store::Config::connected_for`].
    pub connected_ticks: Option<u64>,
    /// Digest of the initial state, before any entry was applied (see [`crate::membership::Lineage`]). Zero if it is unknown.
    pub founding: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(
        "the raft log begins after entry {log}, but the stored data contains entries only up to {state}. Restore the log and the \
         data from the same backup, or remove both and join the cluster again"
    )]
    StateBehind { log: u64, state: u64 },
    #[error(
        "the stored data contains entries up to {state}, but the raft log ends at {log}: they do not belong together"
    )]
    StateAhead { log: u64, state: u64 },
    #[error("cannot read a membership change in the log: {0}")]
    Log(#[from] io::Error),
    #[error("cannot start raft from the stored log: {0}")]
    Raft(#[from] raft::Error),
}

pub struct Machine<F: VfsFile> {
    node: RawNode<Entries<F>>,
    settings: Settings,
    history: History,
    appends: Appends,
    reads: Reads,
    events: Vec<Event>,
    messages: Vec<wire::Message>,
    /// Writes that have not been handed to the log yet. New records are added to the last write.
    unwritten: VecDeque<Write>,
    /// True while the log or the state machine is busy with a write or an installation.
    busy: bool,
    /// The member has lost entries that it may have acknowledged, and doesn't vote until it has the entry with this index again.
    /// Zero if it may vote.
    quarantine: u64,
    /// The terms that the other members have reported. `Some` only while this member recovers from a lost vote (see `terms`).
    answers: Option<Answers>,
    /// True while the state machine is behind the log's start, because it has not installed a snapshot yet.
    installing: bool,
    /// True after the state machine's data has turned out to be damaged, until a snapshot has replaced that data.
    renewing: bool,
    /// Term in which this member asked for a snapshot to replace its damaged data.
    asked_in: u64,
    /// Snapshot that was received and offered to raft-rs.
    arrived: Option<Install>,
    /// Snapshots to send, by receiver.
    departures: Vec<(u64, Position)>,
    /// Number of the newest `Ready` of raft-rs. `persisted` is the number of the newest `Ready` that is completely on disk.
    ready: u64,
    persisted: u64,
    /// Term and vote that are on disk.
    persisted_vote: (u64, u64),
    /// Messages that must wait until the state that they confirm is on disk. Each has the number of its `Ready`.
    held: VecDeque<(u64, eraftpb::Message)>,
    committed: u64,
    delivered: u64,
    /// Indexes and sizes of delivered entries that the state machine hasn't applied.
    unapplied: VecDeque<(u64, usize)>,
    unapplied_bytes: usize,
    role: Role,
    /// Number of the next election attempt after the leader's process has exited. These attempts do not wait for the election
    /// timeout. `None` if no leader has exited yet.
    call: Option<u32>,
    /// Number of ticks by which a due election has been postponed.
    put_off: u64,
    /// The earliest tick at which a witness may try again to hand the leadership over.
    relieved_not_before: u64,
    /// Term at the start of this member.
    first_term: u64,
    /// Term and index of the last acknowledgement that this member has sent since the leader's last heartbeat.
    confirmed: Option<(u64, u64)>,
    changing: Option<Changing>,
    change_result: Option<Result<(), ProposeChangeError>>,
    ticks: u64,
    /// Tick of the last message from each member whose connection has not ended since.
    heard: BTreeMap<u64, u64>,
    addresses: Addresses,
    /// For each member, the tick at which it last reported lost entries. Such a member can't vote until it has the entries again.
    incomplete: BTreeMap<u64, u64>,
    space: Space,
    progress: Progress,
    probes: Probes,
    lineages: Lineages,
}

impl<F: VfsFile> Machine<F> {
    /// Starts from the log and the state of the last run.
    pub fn new(
        settings: Settings,
        contents: Contents<F>,
        applied: Applied,
    ) -> Result<Machine<F>, StartError> {
        let mut records = Vec::new();
        let contents = installed(contents, applied, &mut records);
        let is_founder = applied.index == 0 && contents.start.index == FOUNDING_INDEX;
        let applied = place(&contents.start, applied).index;
        let last = contents.start.index + contents.entries.len() as u64;
        if applied < contents.start.index {
            return Err(StartError::StateBehind { log: contents.start.index, state: applied });
        }
        if applied > last {
            return Err(StartError::StateAhead { log: last, state: applied });
        }
        let history = History::read(&contents, applied)?;
        let (vote, vote_is_lost, start) = (contents.vote, contents.vote_is_lost, contents.start.index);
        let quarantine = if broken(Rule::VoteWithCompleteLog) { 0 } else { contents.quarantine };
        let entries = Entries::new(&history, contents, applied);
        let config = raft::Config {
            id: settings.id,
            election_tick: settings.election_ticks,
            heartbeat_tick: 1,
            applied,
            max_size_per_msg: settings.message_bytes as u64,
            max_inflight_msgs: MESSAGES_IN_FLIGHT_MAX,
            max_committed_size_per_ready: (WRITE_MESSAGES_MAX * settings.message_bytes) as u64,
            check_quorum: true,
            pre_vote: true,
            batch_append: true,
            ..raft::Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut machine = Machine {
            node: RawNode::new(&config, entries, &logger)?,
            settings,
            history,
            appends: Appends::default(),
            reads: Reads::new(settings.id, settings.run),
            events: Vec::new(),
            messages: Vec::new(),
            unwritten: VecDeque::from([Write { records, ..Write::default() }]),
            busy: false,
            quarantine,
            answers: (vote_is_lost && !broken(Rule::AskForTerms)).then(Answers::new),
            installing: false,
            renewing: false,
            asked_in: 0,
            arrived: None,
            departures: Vec::new(),
            ready: 0,
            persisted: 0,
            persisted_vote: (vote.term, vote.member),
            held: VecDeque::new(),
            committed: applied,
            delivered: if broken(Rule::ApplyOnce) { applied.saturating_sub(1).max(start) } else { applied },
            unapplied: VecDeque::new(),
            unapplied_bytes: 0,
            role: Role::NoLeader { term: vote.term },
            call: None,
            put_off: 0,
            relieved_not_before: 0,
            first_term: vote.term,
            confirmed: None,
            changing: None,
            change_result: None,
            ticks: 0,
            heard: BTreeMap::new(),
            addresses: Addresses::default(),
            incomplete: BTreeMap::new(),
            space: Space::default(),
            progress: Progress::default(),
            probes: Probes::default(),
            lineages: Lineages::new(if is_founder { settings.founding } else { 0 }),
        };
        machine.events.push(Event::Membership { index: applied, membership: machine.history.latest() });
        if machine.is_alone() {
            machine.campaign();
        }
        machine.turn();
        Ok(machine)
    }

    /// Advances time by one heartbeat interval. A member that is alone needs no ticks.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.share_addresses();
        if self.answers.is_some() {
            return self.ask_for_terms();
        }
        self.forget_offers();
        let timeout = self.election_timeout();
        self.node.raft.set_randomized_election_timeout(timeout);
        if self.is_behind_log() || self.quarantine > 0 {
            self.node.raft.election_elapsed = 0;
            self.report_lost_entries();
        }
        if self.node.raft.state != StateRole::Leader && self.is_unsynced() {
            self.node.raft.election_elapsed = 0;
        }
        self.mind_probes();
        self.mind_progress();
        self.mind_space();
        self.relieve_witness();
        self.put_election_off();
        self.node.tick();
        self.ask_for_snapshot();
        self.reads.tick();
        self.turn();
    }

    /// Returns false if this member needs no ticks: it is the leader and the only member, and no read has to be retried.
    pub fn needs_ticks(&self) -> bool {
        !self.is_alone() || self.node.raft.state != StateRole::Leader || self.reads.is_asking()
    }

    /// True if this member is the only one, and a voter.
    pub fn is_alone(&self) -> bool {
        let membership = self.history.latest();
        membership.members.len() == 1
            && membership.members[0].id == self.settings.id
            && !membership.members[0].learner
    }

    /// True while a snapshot isn't completely installed. raft-rs panics if it starts an election during that time, because it looks
    /// for membership changes between the last applied entry and the new start of the log.
    fn is_behind_log(&self) -> bool {
        self.node.raft.raft_log.applied < self.node.store().start.index
    }

    /// True while entries of the log are not on disk yet. raft-rs panics if a member wins an election during that time, and a sole
    /// voter wins at once.
    fn is_unsynced(&self) -> bool {
        self.node.raft.raft_log.last_index() != self.node.raft.raft_log.persisted
    }

    /// Takes in a message from another member. The caller has verified the sender.
    pub fn receive(&mut self, message: wire::Message) {
        if !self.is_of_this_history(&message) {
            return;
        }
        match message.kind {
            wire::LOST_ENTRIES => return self.note_lost_entries(message.from, message.index),
            wire::FULL => return self.note_full(message.from),
            wire::ASK_TERM => return self.tell_term(message),
            wire::TERM => return self.learn_term(&message),
            wire::STALLED => return self.note_stalled(message.from, message.index),
            wire::RECEIVING => return self.note_receiving(message.from),
            wire::WAITING => return self.note_waiting(message.index == 1),
            wire::PROBE => return self.take_probe(&message),
            wire::DIVERGED => return self.note_diverged(&message),
            wire::ADDRESSES => return self.learn_addresses(&message.context),
            _ if self.answers.is_some() => return,
            _ => {}
        }
        let Some(mut message) = message.into_raft().filter(|message| message.to == self.settings.id) else {
            return;
        };
        let is_ignored = match message.msg_type {
            MessageType::MsgTimeoutNow => !self.is_complete(),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => self.quarantine > 0,
            MessageType::MsgAppend => {
                let is_too_much = self.node.store().unwritten_bytes > UNWRITTEN_BYTES_MAX;
                is_too_much && !message.entries.is_empty() || self.contradicts_committed(&message)
            }
            MessageType::MsgAppendResponse => self.confirms_too_much(&message),
            _ => false,
        };
        // A vote request does not count as contact, because it shows only that the sender receives no messages from this member.
        if !matches!(message.msg_type, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote) {
            self.heard.insert(message.from, self.ticks);
        }
        if is_ignored {
            return;
        }
        if message.msg_type == MessageType::MsgHeartbeat {
            message.commit = self.checked_commit(&message);
            // The last acknowledgement may have been lost, so allow it to be sent again.
            self.confirmed = None;
        }
        if matches!(message.msg_type, MessageType::MsgAppend | MessageType::MsgHeartbeat) {
            self.forget_snapshot_request(message.term);
        }
        let is_needed = self.is_needed_by(&message);
        // Ignore errors. They are caused by messages from members that were removed.
        let _ = self.node.step(message);
        if is_needed && self.may_stand() {
            self.campaign();
        }
    }

    /// Queues a message of one of our own kinds, which raft-rs doesn't know.
    fn tell(&mut self, to: u64, kind: u32, index: u64) {
        let (from, term) = (self.settings.id, self.node.raft.term);
        self.messages.push(wire::Message { kind, to, from, term, index, ..wire::Message::default() });
    }

    /// Like [`Machine::tell`], but to the leader. Does nothing if no leader is known or this member leads.
    fn tell_leader(&mut self, kind: u32, index: u64) {
        let leader = self.node.raft.leader_id;
        if leader != 0 && leader != self.settings.id {
            self.tell(leader, kind, index);
        }
    }

    /// Ids of the other members.
    fn others(&self) -> Vec<u64> {
        let membership = self.history.latest();
        membership.members.iter().map(|member| member.id).filter(|id| *id != self.settings.id).collect()
    }

    /// Reports that a message to member `id` was dropped. raft-rs then probes how much of the log that member has.
    pub fn unreachable(&mut self, id: u64) {
        self.progress.large_appends.remove(&id);
        self.node.report_unreachable(id);
    }

    /// Appends the payload if the leadership still holds. Otherwise the ticket is reported as lost.
    pub fn append(&mut self, leadership: Leadership, ticket: Ticket, payload: Bytes) {
        if !self.appends.accepts(leadership) {
            self.events.push(Event::Lost(ticket));
            return;
        }
        match self.propose(EntryType::EntryNormal, payload) {
            Some(index) => self.appends.add(index, self.node.raft.term, ticket),
            None => {
                // End the leadership, because later appends were evaluated on top of this lost append.
                self.appends.close();
                self.events.push(Event::Lost(ticket));
            }
        }
    }

    fn propose(&mut self, entry_type: EntryType, data: Bytes) -> Option<u64> {
        // On a follower, raft-rs would silently forward the proposal to the leader.
        if self.node.raft.state != StateRole::Leader {
            return None;
        }
        let entry = eraftpb::Entry { entry_type, data, ..eraftpb::Entry::default() };
        let message = eraftpb::Message {
            msg_type: MessageType::MsgPropose,
            from: self.settings.id,
            entries: vec![entry].into(),
            ..eraftpb::Message::default()
        };
        self.node.raft.step(message).ok()?;
        Some(self.node.raft.raft_log.last_index())
    }

    /// Asks for a linearizable read. Requests that wait are answered together.
    pub fn read(&mut self, ticket: ReadTicket) {
        self.reads.request(ticket);
    }

    /// The state machine has applied everything up to this index.
    pub fn applied(&mut self, index: u64) {
        while self.unapplied.front().is_some_and(|(first, _)| *first <= index) {
            self.unapplied_bytes -= self.unapplied.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }

    /// The state machine has synced everything up to this index, so a restart won't need these entries.
    pub fn durable(&mut self, index: u64) {
        let index = if broken(Rule::PurgeBelowDurable) { self.delivered } else { index.min(self.delivered) };
        let kept = if self.is_alone() { 0 } else { self.settings.log_bytes_kept };
        let purgeable = |limit, kept| self.node.store().purgeable(limit, kept, self.settings.purge_bytes);
        // With a full disk, the leader keeps no extra log for followers that are behind, because it needs the space.
        let patience = if self.is_full() { 1 } else { KEPT_FOR_FOLLOWERS };
        let index =
            purgeable(index.min(self.followers_have()), kept).or_else(|| purgeable(index, kept * patience));
        let Some(index) = index else { return };
        let term = self.node.store().term_at(index).expect("a purgeable entry is in the log");
        let start = Position { index, term, membership: self.history.at(index) };
        let vote = self.vote_again();
        let condition = Condition { quarantine: self.quarantine, ..Condition::default() };
        let write = self.open_write();
        write.records.push(checkpoint(Kind::Start, &start, condition));
        write.records.extend(vote);
        write.release = Some(index);
        self.history.forget(index);
        self.node.mut_store().start_after(start);
    }

    /// Index of the last entry that all reachable followers have. Unreachable followers receive a snapshot when they are back.
    ///
    /// For a follower that is receiving a snapshot, the snapshot's index is used. The follower needs the entries after that index,
    /// or it would have to install another snapshot.
    fn followers_have(&self) -> u64 {
        let raft = &self.node.raft;
        let others = raft.prs().iter().filter(|(id, _)| raft.state == StateRole::Leader && self.hears(**id));
        let has = |(_, progress): (&u64, &raft::Progress)| match progress.state {
            ProgressState::Probe => progress.next_idx - 1,
            ProgressState::Replicate => progress.matched,
            ProgressState::Snapshot => progress.pending_snapshot,
        };
        // Entries that were already purged can't be kept.
        others.map(has).filter(|index| *index >= self.node.store().start.index).min().unwrap_or(u64::MAX)
    }

    pub fn take_messages(&mut self) -> Vec<wire::Message> {
        let lineage = Some(self.lineage());
        self.messages.iter_mut().for_each(|message| message.lineage = lineage);
        std::mem::take(&mut self.messages)
    }

    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Processes everything that raft-rs has ready. Call this once after a group of calls to [`Machine::append`],
    /// [`Machine::read`] and [`Machine::applied`].
    pub fn turn(&mut self) {
        loop {
            while self.node.has_ready() {
                self.take_ready();
            }
            self.deliver();
            self.update_role();
            self.name_history();
            self.ask_for_readers();
            if !self.node.has_ready() {
                break;
            }
        }
        let raft = &self.node.raft;
        let followers = raft.prs().iter().filter(|_| raft.state == StateRole::Leader);
        let replicated = followers.map(|(_, follower)| follower.matched).min().unwrap_or(u64::MAX);
        self.node.mut_store().evict(self.delivered, replicated);
    }

    /// Sends a read index request for the waiting readers, once the leader has committed an entry in its term. raft-rs drops
    /// requests that come earlier.
    fn ask_for_readers(&mut self) {
        let raft = &self.node.raft;
        let can_answer = raft.leader_id != 0 && raft.commit_to_current_term();
        if can_answer && let Some(context) = self.reads.attempt(raft.term) {
            self.node.read_index(context);
        }
    }

    fn take_ready(&mut self) {
        let mut ready = self.node.ready();
        self.ready = ready.number();
        for state in ready.take_read_states() {
            self.reads.confirm(&state.request_ctx, state.index, self.node.raft.term);
        }
        let covered = self.node.store().hard_state.commit;
        if let Some(state) = ready.hs() {
            self.node.mut_store().hard_state = state.clone();
        }
        if ready.must_sync() && ready.hs().is_some() {
            // Write the vote first, because entries of a term must not be on disk without the term.
            let vote = self.vote_up_to(covered);
            self.open_write().records.push(vote);
        }
        if !ready.snapshot().is_empty() {
            self.install();
        }
        for entry in ready.take_entries() {
            let kind =
                if entry.entry_type == EntryType::EntryConfChange { Kind::Change } else { Kind::Entry };
            if kind == Kind::Change {
                // A membership change may be on disk only together with a commit index that covers the previous change. Otherwise, after a
                // restart, members that are no longer voters would count as voters.
                let vote = self.vote_up_to(entry.index - 1);
                self.open_write().records.push(vote);
            }
            let record = Record { kind, term: entry.term, index: entry.index, payload: entry.data.clone() };
            self.write_entry(record);
            self.node.mut_store().push(entry.index, entry.term, kind, entry.data);
        }
        if let Some(last) = ready.take_committed_entries().last() {
            self.committed = last.index;
        }
        // A sole voter becomes leader at once, while its vote is still being written. Hold its messages until the vote is
        // durable, or after a crash it could lead the same term again and send different entries.
        let may_lead = self.vote_is_durable();
        for message in ready.take_messages() {
            match may_lead {
                true => self.send(message),
                false => self.held.push_back((self.ready, message)),
            }
        }
        for message in ready.take_persisted_messages() {
            self.held.push_back((self.ready, message));
        }
        self.node.advance_append_async(ready);
        if !self.busy {
            self.persisted(self.persisted);
        }
        self.send_held();
    }

    fn persisted(&mut self, number: u64) {
        // A `Ready` with nothing to write counts as persisted as soon as all earlier `Ready`s are on disk.
        let number = if self.nothing_to_write() { self.ready } else { number };
        if number > self.persisted {
            self.persisted = number;
            self.node.on_persist_ready(number);
        }
        self.send_held();
    }

    fn send_held(&mut self) {
        let vote_is_durable = self.vote_is_durable();
        let held = std::mem::take(&mut self.held);
        for (number, message) in held {
            let early = vote_is_durable && message.msg_type == MessageType::MsgHeartbeatResponse
                || broken(Rule::AnswerAfterWriting);
            if number <= self.persisted || early {
                self.send(message);
            } else {
                self.held.push_back((number, message));
            }
        }
    }

    fn vote_is_durable(&self) -> bool {
        let state = &self.node.raft;
        self.persisted_vote == (state.term, state.vote)
    }

    /// True if the message repeats the last acknowledgement of entries. raft-rs sends such a repetition for each new commit index,
    /// but the leader has no use for it.
    fn is_repetition(&mut self, message: &eraftpb::Message) -> bool {
        let place = (message.term, message.index);
        let confirms = message.msg_type == MessageType::MsgAppendResponse && !message.reject;
        confirms && self.confirmed.replace(place) == Some(place)
    }

    fn send(&mut self, mut message: eraftpb::Message) {
        if message.msg_type == MessageType::MsgHeartbeat {
            message.commit_term = self.node.store().term_at(message.commit).unwrap_or_default();
        }
        if message.msg_type == MessageType::MsgSnapshot {
            let offers = self.node.store().offers.borrow();
            let offer = offers.ready.iter().find(|(member, _)| *member == message.to);
            self.departures.extend(offer.cloned());
        } else if !self.is_repetition(&message) && !self.is_on_its_way(&message) {
            // Split the message, because raft-rs puts all entries that it has for a follower into one message.
            let messages = wire::Message::from_raft(message);
            self.messages.extend(messages.into_iter().flat_map(|one| one.split(self.settings.message_bytes)));
        }
    }

    /// Delivers committed entries to the state machine, up to the limit of [`UNAPPLIED_BYTES_MAX`].
    fn deliver(&mut self) {
        while self.delivered < self.committed
            && self.unapplied_bytes < UNAPPLIED_BYTES_MAX
            && self.may_deliver()
        {
            let index = self.delivered + 1;
            let term = self.node.store().term_at(index).expect("a committed entry is in the log");
            for ticket in self.appends.lost(index, term) {
                self.events.push(Event::Lost(ticket));
            }
            if self.changing.take_if(|changing| changing.index >= index && changing.term < term).is_some() {
                self.change_result = Some(Err(ProposeChangeError::Lost));
            }
            let own = self.appends.committed(index, term);
            let (kind, bytes) = match own {
                Some(ticket) => {
                    self.events.push(Event::Committed { index, term, entry: CommittedEntry::Own(ticket) });
                    (Kind::Entry, 0)
                }
                None => self.deliver_other(index, term),
            };
            self.delivered = index;
            self.lineages.has_applied |= own.is_some() || kind == Kind::Entry && bytes > 0;
            if kind == Kind::Entry && bytes > 0 {
                self.unapplied.push_back((index, bytes));
                self.unapplied_bytes += bytes;
            }
        }
        // A snapshot ends the quarantine (the ban on voting) only once it is installed. A crash before that would lose the snapshot.
        if self.quarantine > 0 && self.delivered >= self.quarantine && !self.installing {
            self.quarantine = 0;
            let free = quarantine_record(0);
            self.open_write().records.push(free);
        }
        let log = &self.node.raft.raft_log;
        if self.delivered > log.applied && self.delivered <= log.persisted {
            self.node.advance_apply_to(self.delivered);
        }
        if self.installing {
            return;
        }
        if let Some((index, ticket)) = self.reads.readable(self.delivered) {
            self.events.push(Event::Readable { ticket, index });
        }
    }

    fn deliver_other(&mut self, index: u64, term: u64) -> (Kind, usize) {
        let (kind, _, payload) = self.node.store().read_needed(index);
        let bytes = payload.len();
        match kind {
            Kind::Change => {
                let result = self.change_members(index, &payload);
                self.check_founding_state();
                if self.changing.take_if(|changing| changing.index == index).is_some() {
                    self.change_result = Some(result.map_err(ProposeChangeError::from));
                }
            }
            // The first entry of a leader is empty.
            _ if payload.is_empty() => {}
            _ => self.events.push(Event::Committed { index, term, entry: CommittedEntry::Other(payload) }),
        }
        (kind, bytes)
    }

    fn update_role(&mut self) {
        let raft = &self.node.raft;
        let (term, leader) = (raft.term, raft.leader_id);
        let leads = raft.state == StateRole::Leader && raft.lead_transferee.is_none();
        let role = if leads {
            let ready = self.node.store().term_at(self.delivered) == Some(term);
            match self.appends.open(term, ready) {
                Some(leadership) => Role::Leader(leadership),
                None => Role::NoLeader { term },
            }
        } else {
            self.appends.close();
            *self.node.mut_store().offers.get_mut() = Offers::default();
            if broken(Rule::LostMeansLost) {
                self.events.extend(self.appends.unresolved().into_iter().map(Event::Lost));
            }
            match leader {
                0 => Role::NoLeader { term },
                leader if leader == self.settings.id => Role::NoLeader { term },
                leader => Role::Follower { leader, term },
            }
        };
        if role != self.role {
            self.role = role.clone();
            self.events.push(Event::Role(role));
        }
    }

    pub fn membership(&self) -> Arc<Membership> {
        self.history.latest()
    }
}
