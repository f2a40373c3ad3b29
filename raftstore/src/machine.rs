//! The replication protocol as a machine without input or output: raft-rs, and the rules around it.
//!
//! Messages, ticks, appends and finished writes go in; messages, writes and events come out. [`Machine`] has no thread, no clock
//! and no randomness, so the simulator runs exactly the code that production runs. It keeps these invariants:
//!
//! - The leader's entries travel while its own disk writes. Every other message waits until what it promises is on disk;
//!   only heartbeat responses of an unchanged term may go first, so that a slow disk doesn't cost the leader its quorum.
//! - Events come in the order of the log, and no more of them are on their way than [`UNAPPLIED_BYTES_MAX`] allows.
//! - An append is accepted only for the leadership under which the state machine evaluated it.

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

/// Committed payloads that the state machine hasn't applied yet. Further ones wait in the log.
pub const UNAPPLIED_BYTES_MAX: usize = 64 << 20;

/// The log may grow to this many times [`Settings::log_bytes_kept`] while a follower catches up.
const KEPT_FOR_FOLLOWERS: usize = 16;

/// Entries in one message to a follower. A larger entry has a message of its own.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Messages with entries on their way to one follower, as many as there can be appends.
const MESSAGES_IN_FLIGHT_MAX: usize = 64;

/// Payloads that wait for the disk of a follower, as many as a leader sends without a confirmation. Further ones are dropped, and the leader
/// sends them again: it goes on with every heartbeat, although the disk may be full for days.
const UNWRITTEN_BYTES_MAX: usize = MESSAGES_IN_FLIGHT_MAX * MESSAGE_BYTES_MAX;

/// Entries in one write to the log, in messages.
const WRITE_MESSAGES_MAX: usize = 8;

/// Index of the point at which a founded cluster begins. It isn't zero, so that a member that joins with an empty log always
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
    /// A number that no earlier run of this member has used.
    pub run: u64,
    /// Part of the log that stays for followers that were away for a while. Others receive a snapshot.
    pub log_bytes_kept: usize,
    /// The log is shortened by at least this much at a time.
    pub purge_bytes: usize,
    /// Entries in one message: [`MESSAGE_BYTES_MAX`], or less in a simulation.
    pub message_bytes: usize,
    /// Learners that the cluster may have at a time.
    pub learners_max: usize,
    /// Foresight about the quorum, see [`crate::store::Config::connected_for`].
    pub connected_ticks: Option<u64>,
    /// Digest of a state that has applied no entry yet, see [`crate::membership::Lineage`]; zero if it is unknown.
    pub founding: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(
        "the log begins after entry {log}, but the state contains entries only up to {state}: restore both from one backup, or remove both and join again"
    )]
    StateBehind { log: u64, state: u64 },
    #[error(
        "the state contains entries up to {state}, but the log ends at {log}: they do not belong together"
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
    /// Writes that wait. Records are added to the last one.
    unwritten: VecDeque<Write>,
    /// True while the log or the state machine is busy with a write or an installation.
    busy: bool,
    /// The member doesn't vote before it has this entry; zero if it may. It has lost entries that it may have confirmed.
    quarantine: u64,
    /// Answers about the terms of the other members, as long as this one doesn't know what it has promised in its newest one.
    answers: Option<Answers>,
    /// True while the state machine is behind the log's start, because it has not installed a snapshot yet.
    installing: bool,
    /// True from the moment at which the state machine's data turns out to be damaged until a snapshot has replaced it.
    renewing: bool,
    /// Term in which it has asked for that snapshot.
    asked_in: u64,
    /// Snapshot that was received and offered to raft-rs.
    arrived: Option<Install>,
    /// Snapshots to send, by receiver.
    departures: Vec<(u64, Position)>,
    /// Number of the newest raft ready, and of the newest one that is completely on disk.
    ready: u64,
    persisted: u64,
    /// Term and vote that are on disk.
    persisted_vote: (u64, u64),
    /// Messages that promise something which isn't on disk yet, with the ready they belong to.
    held: VecDeque<(u64, eraftpb::Message)>,
    committed: u64,
    delivered: u64,
    /// Indexes and sizes of delivered entries that the state machine hasn't applied.
    unapplied: VecDeque<(u64, usize)>,
    unapplied_bytes: usize,
    role: Role,
    /// Number of the next call for an election after the end of the leader's process; `None`: none has ended yet.
    call: Option<u32>,
    /// Ticks for which an election has been due and was put off.
    put_off: u64,
    /// Tick from which on a witness may try again to hand the leadership over.
    relieved_not_before: u64,
    /// Term at the start of this member.
    first_term: u64,
    /// Term and index of the last confirmation that was sent since the leader's last heartbeat.
    confirmed: Option<(u64, u64)>,
    changing: Option<Changing>,
    change_result: Option<Result<(), ProposeChangeError>>,
    ticks: u64,
    /// Tick of the last message from each member whose connection has not ended since.
    heard: BTreeMap<u64, u64>,
    addresses: Addresses,
    /// Ticks at which members reported last that they miss entries. They can't vote until they have them.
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

    /// Time passes: one heartbeat interval. A member that is alone needs no ticks.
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

    /// Returns false if this member needs no ticks: it leads, it is the only member, and no read is to be tried again.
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

    /// True while a snapshot isn't completely installed. raft-rs panics if it calls for an election then, because it looks for membership
    /// changes between the last applied entry and the new start of the log.
    fn is_behind_log(&self) -> bool {
        self.node.raft.raft_log.applied < self.node.store().start.index
    }

    /// True while entries of the log wait for the disk. raft-rs panics if a member wins an election then, which an only voter does at
    /// once.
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
        // A member that calls for an election shows only that it doesn't hear this one.
        if !matches!(message.msg_type, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote) {
            self.heard.insert(message.from, self.ticks);
        }
        if is_ignored {
            return;
        }
        if message.msg_type == MessageType::MsgHeartbeat {
            message.commit = self.checked_commit(&message);
            // It may have been lost.
            self.confirmed = None;
        }
        if matches!(message.msg_type, MessageType::MsgAppend | MessageType::MsgHeartbeat) {
            self.forget_snapshot_request(message.term);
        }
        let is_needed = self.is_needed_by(&message);
        // Errors are about messages from members that were removed.
        let _ = self.node.step(message);
        if is_needed && self.may_stand() {
            self.campaign();
        }
    }

    /// Queues a message of a kind that raft-rs doesn't know.
    fn tell(&mut self, to: u64, kind: u32, index: u64) {
        let (from, term) = (self.settings.id, self.node.raft.term);
        self.messages.push(wire::Message { kind, to, from, term, index, ..wire::Message::default() });
    }

    /// Like [`Machine::tell`], to the leader if another member is known to be that.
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

    /// A message to this member was dropped. raft-rs then probes where the member is.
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
                // Later appends were evaluated on top of this one.
                self.appends.close();
                self.events.push(Event::Lost(ticket));
            }
        }
    }

    fn propose(&mut self, entry_type: EntryType, data: Bytes) -> Option<u64> {
        // A follower of raft-rs forwards proposals silently.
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
        // A leader with a full disk needs the space more than a follower that is behind needs the log.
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

    /// The last entry that all followers have from which this leader hears. The other followers receive a snapshot when they are back. One
    /// that has just installed a snapshot needs the entries after it, or it would have to install the next one.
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

    /// Works off everything that raft-rs has ready. Callers of [`Machine::append`], [`Machine::read`] and
    /// [`Machine::applied`] call it once after a group of them.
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

    /// Asks the quorum for the readers that wait, once the leader can answer: when it has committed something in its term. raft-rs drops
    /// questions that come earlier.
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
            // The vote comes first: entries of a term must not be on disk without the term.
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
                // A membership change must not be on disk without the commit index that covers the one before it: a restart would count
                // voters that are none any more.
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
        // The only voter leads at once, while its vote is still being written. After a crash it could lead the same term again and send
        // other entries.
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
        // Readies without content are complete as soon as everything before them is.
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

    /// True if the message confirms the same entries again. raft-rs answers each new commit index with one, of no use to the leader.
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
            // raft-rs joins all entries that it has for a follower to one message.
            let messages = wire::Message::from_raft(message);
            self.messages.extend(messages.into_iter().flat_map(|one| one.split(self.settings.message_bytes)));
        }
    }

    /// Hands committed entries to the state machine, as many as it may have at a time.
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
        // A snapshot counts only when the state machine has it: a crash before would leave nothing of it.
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
