//! The driver: one thread that evaluates all commands in order and makes their effects durable, whatever the backend.
//!
//! It works in turns. A turn handles the log's events, evaluates the waiting commands against the newest state, and appends
//! their effects as one batch, so one fsync (or quorum round, or database round trip) serves all of the commands. When a batch
//! is durable, its state is published, watchers get its changes, and then its commands are answered.
//!
//! Invariants: `published` is the state after the last durable batch. `machine.state` is the state after the last batch in
//! flight. A command is answered only when its batch, and every batch before it, is durable. A batch that is lost has no effect on
//! any member. Its commands, and the commands of all later batches, are evaluated again.

pub(crate) mod answers;
mod check;
pub(crate) mod hashes;
pub(crate) mod indexer;
mod proposal;
mod signals;
mod sweep;
mod upkeep;

pub use proposal::{AnswerAt, Proposal, QueuedBytes, Waiting, WriteReply};
pub use signals::{Gauges, Signals};

use super::budget::{Budget, UNCOUNTED_BYTES_MAX};
use super::cache::ValueCache;
use super::lease::{CONFIRMED_FOR, Lessor};
use super::watch::Publisher;
use crate::apply::{ApplyError, Command, Effects, Machine, Reply};
use crate::auth::sessions::Sessions;
use crate::backend::interface::{
    Appended, CommitError, Event, NotNow, ReadError, Size, Storage, Ticket, load_before,
};
use crate::backend::pin::Pins;
use crate::batch::{Location, Record, RequestId, Version};
use crate::invariant::enforce_in_tests;
use crate::metrics::requests::Applied;
use crate::mvcc::State;
use crate::mvcc::range::Values;
use crate::os::fatal::stop_process;
use crate::os::heap::Heap;
use crate::os::park::block_on;
use crate::threshold::Threshold;
use crate::txn::REPLY_BYTES_MAX;
use answers::{Answers, Forwarded};
use arc_swap::ArcSwap;
use bytes::Bytes;
use hashes::{Before, HASHED_KEYS_MAX, Hashing};
use indexer::Indexer;
use proposal::{Outcome, answer};
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use sweep::Sweep;
use tokio::sync::{mpsc, oneshot};

/// Most commands in one batch. Further commands wait for the next batch.
const BATCH_COMMANDS_MAX: Threshold = Threshold::new(4096, 2);
/// Size at which a batch takes no more commands. This bounds the duration and the memory of a commit. Each command counts with
/// the size of its reply, plus its own size or the size of its rows, whichever is larger.
const BATCH_BYTES_MAX: Threshold = Threshold::new(8 << 20, 16 << 10);
/// Time without a new batch after which the driver assumes that no command is on its way.
const QUIET_AFTER: Duration = Duration::from_millis(1);
/// Time limit for batches in flight when the store stops.
const STOP_MAX: Duration = Duration::from_secs(5);

/// Load of the driver after a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Load {
    /// Commands were evaluated, and more may wait.
    Busy,
    /// Commands may be waiting, but the log accepts no further batch until an earlier batch is durable.
    Blocked,
    /// No command waits, but clients were answered a moment ago, so new commands may arrive soon.
    Lull,
    /// No command waits, and none is expected.
    Idle,
}

/// A request that the driver serves even while the log accepts no batch, for example on a leader that has lost its network.
pub enum Request {
    Defragment { reply: oneshot::Sender<Result<(), ApplyError>> },
    Size { reply: oneshot::Sender<Size> },
    SweptSize { reply: oneshot::Sender<Size> },
}

pub struct Driver {
    pub machine: Machine,
    pub storage: Box<dyn Storage>,
    pub cache: Arc<ValueCache>,
    pub published: Arc<ArcSwap<State>>,
    pub publisher: Publisher,
    pub lessor: Arc<Lessor>,
    pub sessions: Arc<Sessions>,
    pub mailbox: mpsc::Receiver<Proposal>,
    /// Requests other than commands. A sender must also wake the driver through `signals`.
    pub requests: mpsc::Receiver<Request>,
    pub signals: Arc<Signals>,
    pub gauges: Arc<Gauges>,
    pub member_id: u64,
    /// The quota, for the log message when an alarm is raised. 0 means no quota.
    pub quota_bytes: u64,
    pub pins: Pins,
    /// Saves copies of the key index, which make the next start faster. `None` if the store does not outlive the process.
    pub indexer: Option<Indexer>,
    pub hashing: Hashing,
    /// The memory budget for replies to writes.
    pub replies: Arc<Budget>,
    pub applied: Applied,
    /// The runtime on which clients wait for their answers, if the store was opened within a runtime.
    pub runtime: Option<tokio::runtime::Handle>,
    pub work: Work,
}

/// The driver's own bookkeeping.
pub struct Work {
    /// Commands that wait to be evaluated. They were taken from the mailbox, or from a batch that was lost.
    next: VecDeque<Proposal>,
    in_flight: VecDeque<Flight>,
    sweep: Sweep,
    answers: Answers,
    /// Requests of other members whose effects are not durable yet.
    underway: HashSet<RequestId>,
    /// Most commands that the next batch may have. Halved when a batch was too large for the log, and doubled
    /// when a batch fitted.
    commands_max: usize,
    /// True if the storage may have unused space to release.
    has_space: bool,
    /// Compactions that wait for the removal of their rows.
    waiting: Vec<(oneshot::Sender<Outcome>, WriteReply)>,
    /// Defragmentations that wait until all compacted rows are removed.
    defragmentations: Vec<oneshot::Sender<Result<(), ApplyError>>>,
    /// Requests for the size that wait until all compacted rows are removed.
    swept_sizes: Vec<oneshot::Sender<Size>>,
    /// The time of the compaction whose rows are being removed.
    compacted_at: Option<Instant>,
    /// The value of `next_location` at each of the last three compactions, the oldest first. Initially, all three entries have the
    /// value that `next_location` had at the driver's start.
    compactions: [Location; 3],
    /// Time until which the clients of the last batch are expected to send their next commands.
    quiet_at: Instant,
    heap: Heap,
    /// Time of the next test write to a full disk. `None` if the last write fitted on the disk.
    probe_at: Option<Instant>,
    /// The last term in which this process was the leader.
    led_in: Option<u64>,
}

impl Default for Work {
    fn default() -> Self {
        Work {
            next: VecDeque::new(),
            in_flight: VecDeque::new(),
            sweep: Sweep::new(),
            answers: Answers::default(),
            underway: HashSet::new(),
            commands_max: BATCH_COMMANDS_MAX.get(),
            has_space: false,
            waiting: Vec::new(),
            defragmentations: Vec::new(),
            swept_sizes: Vec::new(),
            compacted_at: None,
            compactions: [0; 3],
            quiet_at: Instant::now(),
            heap: Heap::default(),
            probe_at: None,
            led_in: None,
        }
    }
}

/// A batch that was appended to the log, with the actions to take when it is durable.
struct Flight {
    /// `None` once the batch is durable.
    ticket: Option<Ticket>,
    state: State,
    effects: Effects,
    round: Round,
}

/// Commands that share a batch.
#[derive(Default)]
struct Round {
    answers: Vec<(Proposal, Outcome)>,
    hashes: Vec<Before>,
    /// The size of these commands, counted as described at `BATCH_BYTES_MAX`.
    bytes: usize,
}

impl Driver {
    /// Runs until it is stopped.
    pub fn run(mut self) {
        self.work.answers = Answers::after(self.machine.state.index);
        self.work.compactions = [self.machine.state.next_location; 3];
        let mut stop_at = None;
        loop {
            let load = self.turn();
            let more = self.tidy(load);
            if self.signals.is_stopping() || self.mailbox.is_closed() {
                let stop_at = *stop_at.get_or_insert_with(|| Instant::now() + STOP_MAX);
                let idle = matches!(load, Load::Lull | Load::Idle)
                    && self.work.next.is_empty()
                    && self.work.in_flight.is_empty();
                if idle || Instant::now() >= stop_at {
                    return self.leave_image();
                }
            }
            match load {
                Load::Busy => {}
                Load::Idle if more => {}
                // Continue the upkeep at once, because no event may come to wake the driver for its next step.
                Load::Blocked if more && self.needs_space() => {}
                Load::Lull if more => self.wait(Some(self.work.quiet_at)),
                Load::Blocked | Load::Lull | Load::Idle => self.wait(stop_at),
            }
        }
    }

    /// Handles the log's events, then evaluates the waiting commands and appends their effects.
    fn turn(&mut self) -> Load {
        let may_append = self.take_news();
        self.lead(may_append.is_ok());
        self.serve();
        if !self.may_take() {
            return Load::Blocked;
        }
        match (self.next_command(), may_append) {
            (None, _) if Instant::now() < self.work.quiet_at => return Load::Lull,
            (None, _) => return Load::Idle,
            (Some(first), Ok(())) => {
                let round = self.evaluate(first);
                self.append(round);
            }
            // This process cannot append: another process leads, or there is no leader at the moment.
            (Some(proposal), Err(not_now)) => {
                answer([(proposal.reply, Err(ApplyError::NotNow(not_now)))]);
            }
        }
        Load::Busy
    }

    fn serve(&mut self) {
        while let Ok(request) = self.requests.try_recv() {
            match request {
                Request::Size { reply } => drop(reply.send(self.storage.size())),
                Request::SweptSize { reply } => self.work.swept_sizes.push(reply),
                Request::Defragment { reply } => self.work.defragmentations.push(reply),
            }
        }
    }

    /// Records whether this process leads. Only the leader expires leases. When this process becomes the leader, each lease
    /// restarts with the remaining time that is stored in the state.
    fn lead(&mut self, leads: bool) {
        let term = self.storage.term().filter(|_| leads);
        if let Some(term) = term {
            self.machine.state.term = term;
        }
        // Compare the terms, because another member may have been the leader between two turns of the driver.
        let is_new = term.is_some() && std::mem::replace(&mut self.work.led_in, term) != term;
        match (self.signals.leads.swap(leads, Ordering::Relaxed), leads) {
            _ if is_new => self.lessor.keep(true, Instant::now() + CONFIRMED_FOR),
            (false, true) => self.lessor.resume(Instant::now()),
            (true, false) => self.lessor.keep(false, Instant::now()),
            _ => {}
        }
    }

    /// False while the log already has enough batches in flight. Commands then wait in the mailbox, and share the next batch.
    fn may_take(&self) -> bool {
        self.work.in_flight.len() < self.storage.in_flight_max()
    }

    /// Takes the next command, and skips commands whose client no longer waits. Evaluating such a command could apply its request
    /// twice: the request may have been sent again and executed, and the stored reply that would reveal this may be gone by now.
    fn next_command(&mut self) -> Option<Proposal> {
        std::iter::from_fn(|| self.work.next.pop_front().or_else(|| self.mailbox.try_recv().ok()))
            .find(|proposal| !proposal.reply.as_ref().is_some_and(oneshot::Sender::is_closed))
    }

    /// Blocks until there is a command or a signal, or until the time `until`.
    fn wait(&mut self, until: Option<Instant>) {
        let may_take = self.may_take();
        let (wake, mailbox) = (&self.signals.wake, &mut self.mailbox);
        let event = async {
            tokio::select! {
                biased;
                command = mailbox.recv(), if may_take => command,
                () = wake.notified() => None,
            }
        };
        let until = [self.work.probe_at, until].into_iter().flatten().min();
        let timeout = until.map(|at| at.saturating_duration_since(Instant::now()));
        self.work.next.extend(block_on(event, timeout).flatten());
    }

    fn take_news(&mut self) -> Result<(), NotNow> {
        let mut events = Vec::new();
        let may_append = self.storage.begin(&mut |event| events.push(event));
        for event in events {
            match event {
                Event::Durable { index, ticket } => self.complete(ticket, index),
                Event::Lost(ticket) => self.evaluate_again(ticket),
                Event::Unresolved(ticket) => self.give_up(ticket),
                Event::Absorb { index, batch } => {
                    debug_assert!(
                        self.work.in_flight.is_empty(),
                        "no other process appends while a batch is in flight"
                    );
                    let compactions = batch.records.iter().filter_map(|record| match record {
                        Record::CompactRevision(revision) => self.before_compaction(*revision),
                        _ => None,
                    });
                    let compactions: Vec<Before> = compactions.collect();
                    let changesets = self.machine.state.absorb(&batch);
                    self.machine.state.index = index;
                    // Start the hashes before publishing, because clients ask for a hash as soon as they see the compaction.
                    compactions.into_iter().for_each(|before| self.hashing.start(before));
                    let effects = Effects { batch, changesets };
                    self.publish(&effects, self.machine.state.clone());
                    self.signals.absorbed.send_replace(index);
                }
                Event::Readable(number) => self.signals.answer(number),
                Event::Replaced(state) => self.replace(*state),
                Event::Full => self.note_space(false),
            }
        }
        may_append
    }

    /// Evaluates `first` and the commands that wait behind it, until the batch reaches its limits.
    fn evaluate(&mut self, first: Proposal) -> Round {
        let mut round = Round::default();
        let (mut next, bytes_max) = (Some(first), self.storage.round_bytes_max().unwrap_or(usize::MAX));
        while let Some(proposal) = next {
            let written = self.machine.row_bytes();
            let outcome = self.evaluate_one(&proposal, &mut round);
            // A small request can write large rows: a put that keeps the key's existing value, or a deletion of many keys.
            round.bytes += proposal.weight.bytes.max(self.machine.row_bytes() - written);
            let unreadable = match &outcome {
                Err(ApplyError::Read(error)) => Some(error.to_string()),
                _ => None,
            };
            round.answers.push((proposal, outcome));
            if let Some(detail) = unreadable {
                // The command may be half applied, so all commands of this batch are undone.
                self.roll_back();
                fail(&mut round, || ApplyError::Read(ReadError::Io(detail.clone())));
                break;
            }
            BATCH_COMMANDS_MAX.note(round.answers.len());
            if round.answers.len() >= self.work.commands_max
                || BATCH_BYTES_MAX.is_reached(round.bytes)
                || round.bytes >= bytes_max
            {
                break;
            }
            next = self.next_command();
        }
        round
    }

    fn evaluate_one(&mut self, proposal: &Proposal, round: &mut Round) -> Outcome {
        let Proposal { caller, command, forwarded, .. } = proposal;
        // Check even a request that was sent for the first time, because it can arrive after a retry of the same request.
        if let Some(forwarded) = forwarded
            && let Some(reply) = self.earlier_reply(forwarded)?
        {
            return Ok(WriteReply { reply, held: None });
        }
        if let Command::LeaseExpire { id, .. } = command
            && !self.lessor.has_expired(*id)
        {
            // The lease must not expire: while this command waited, another member was the leader, and the lease got a new deadline.
            return Err(ApplyError::LeaseNotFound(*id));
        }
        if command.level() > self.storage.level() {
            return Err(ApplyError::OldMember);
        }
        // If the unread replies to earlier writes exceed their memory budget, only small replies are allowed.
        let crowded = self.replies.is_overdrawn()
            || forwarded.as_ref().is_some_and(|forwarded| forwarded.wants_small_reply);
        self.machine.reply_bytes_max = if crowded { UNCOUNTED_BYTES_MAX } else { REPLY_BYTES_MAX };
        self.machine.encoding =
            self.storage.batch_bytes_max().map(|bytes_max| (self.storage.level(), bytes_max));
        let before = match command {
            Command::Compact { revision } => self.before_compaction(*revision),
            _ => None,
        };
        let mut stored = AppendedValues {
            in_flight: &self.work.in_flight,
            cache: &self.cache,
            storage: self.storage.as_mut(),
        };
        let started = Instant::now();
        let result = self.machine.apply(caller, command, &mut stored);
        self.applied.observe(command, &result, started.elapsed());
        let reply = result.map_err(|error| match error {
            ApplyError::ReplyTooLarge if crowded => ApplyError::Busy,
            error => error,
        })?;
        // Store the reply in case the request is sent again. A command without effects can simply be evaluated again, so its reply is
        // stored only if this request is already a retry. In that case, another attempt of the request may still arrive after the
        // client has received this reply.
        if let Some(forwarded) = forwarded
            && (self.machine.has_changed() || forwarded.is_repeated)
            && !command.is_unfinished(&self.machine.state)
        {
            self.machine.answered(forwarded.request, &reply);
            self.work.underway.insert(forwarded.request);
        }
        round.hashes.extend(before);
        let bytes = reply.value_bytes();
        round.bytes += bytes;
        let held = (bytes > UNCOUNTED_BYTES_MAX).then(|| self.replies.owe(bytes));
        Ok(WriteReply { reply, held })
    }

    /// Returns the stored reply if the request has taken effect before, and `None` if it has not.
    fn earlier_reply(&self, forwarded: &Forwarded) -> Result<Option<Reply>, ApplyError> {
        if self.work.underway.contains(&forwarded.request) {
            // The request's batch is not durable yet. The sender tries again, and gets the reply once the batch is durable.
            return Err(ApplyError::NotNow(NotNow::NoLeader));
        }
        match self.work.answers.outcome(forwarded) {
            answers::Outcome::New => Ok(None),
            answers::Outcome::Answered(reply) => Ok(Some(reply)),
            answers::Outcome::Unknown => Err(ApplyError::Unresolved),
        }
    }

    /// The state before a compaction, which is kept so that its hash can be computed.
    fn before_compaction(&self, revision: i64) -> Option<Before> {
        // Decide by the number of keys and not by the size of this member's files, because all members must decide alike.
        (!HASHED_KEYS_MAX.is_exceeded(self.machine.state.keys())).then(|| {
            let state = self.machine.state.clone();
            let pin = self.hashing.pins.take(state.compact_revision, Instant::now(), None);
            Before { state, pin, revision }
        })
    }

    /// Rolls the state machine back to the last state that was appended.
    fn roll_back(&mut self) {
        let state = match self.work.in_flight.back() {
            Some(flight) => flight.state.clone(),
            None => State::clone(&self.published.load()),
        };
        self.machine.roll_back(state);
        let answered = self.work.in_flight.iter().flat_map(|flight| &flight.effects.batch.answered);
        self.work.underway = answered.map(|answered| answered.request).collect();
    }

    fn append(&mut self, round: Round) {
        let effects = self.machine.take_effects();
        let appended = self.storage.append(&effects.batch);
        if matches!(appended, Err(CommitError::Full)) {
            self.note_space(false);
        }
        match appended {
            Ok(appended) => {
                let ticket = match appended {
                    Appended::Durable => None,
                    Appended::Pending(ticket) => Some(ticket),
                };
                let state = self.machine.state.clone();
                self.work.in_flight.push_back(Flight { ticket, state, effects, round });
                self.work.commands_max = BATCH_COMMANDS_MAX.get().min(2 * self.work.commands_max);
                self.complete_durable();
            }
            Err(CommitError::Full | CommitError::TooLarge) if round.answers.len() > 1 => {
                // Halve the batch until the command that does not fit is alone, so that only this command is refused. The other
                // commands may succeed, because a full disk still has space for deletions.
                self.work.commands_max = round.answers.len() / 2;
                self.roll_back();
                self.order_again(round);
            }
            Err(CommitError::Full) => self.refuse(round, || ApplyError::NoSpace),
            Err(CommitError::TooLarge) => self.refuse(round, || ApplyError::TooLarge),
            // The clients learn that the server has stopped.
            Err(CommitError::Stopping) => self.roll_back(),
            Err(CommitError::Fatal(error)) => stop_process(&error),
        }
    }

    /// Answers the commands of a batch that could not be appended.
    fn refuse(&mut self, mut round: Round, error: impl Fn() -> ApplyError) {
        self.roll_back();
        fail(&mut round, error);
        answer(round.answers.into_iter().map(|(proposal, outcome)| (proposal.reply, outcome)));
    }

    /// Marks the batch of `ticket` and all earlier batches as durable, and finishes them.
    fn complete(&mut self, ticket: Ticket, index: u64) {
        for flight in &mut self.work.in_flight {
            if flight.ticket.is_some_and(|waiting| waiting <= ticket) {
                flight.ticket = None;
                flight.state.index = index;
            }
        }
        self.complete_durable();
    }

    /// Answers the commands of a batch with an error, because it cannot be determined whether the batch was stored.
    fn give_up(&mut self, ticket: Ticket) {
        let first = self.work.in_flight.partition_point(|flight| flight.ticket.is_none_or(|at| at < ticket));
        let unresolved = self.work.in_flight.split_off(first);
        self.roll_back();
        let answers = unresolved.into_iter().flat_map(|flight| flight.round.answers);
        answer(answers.map(|(proposal, _)| (proposal.reply, Err(ApplyError::Unresolved))));
    }

    /// Replaces the state with a newer state from another member.
    fn replace(&mut self, state: State) {
        assert!(self.work.in_flight.is_empty(), "the log has reported the outcome of every batch");
        if state.compact_revision > self.machine.state.revision {
            // The rows of earlier views are gone, or other rows now have their locations.
            self.pins.end_all();
        }
        self.machine = Machine::new(state.clone());
        // Always clear the cache, because a leader of an older release does not say whether its store has the same history as ours.
        self.cache.clear();
        self.work.sweep = Sweep::new();
        self.work.answers = Answers::after(state.index);
        self.work.underway.clear();
        if let Some(indexer) = &mut self.indexer {
            indexer.reset();
        }
        self.lessor.replace(state.lease_ids(), Instant::now());
        self.sessions.enforce(state.auth.enabled);
        self.measure();
        let (revision, index) = (state.revision, state.index);
        self.published.store(Arc::new(state));
        self.signals.absorbed.send_replace(index);
        self.publisher.skip_to(revision);
    }

    fn complete_durable(&mut self) {
        while self.work.in_flight.front().is_some_and(|flight| flight.ticket.is_none()) {
            let flight = self.work.in_flight.pop_front().expect("there is a first one");
            self.finish(flight);
        }
    }

    /// Publishes the effects of a durable batch, then answers its commands.
    fn finish(&mut self, flight: Flight) {
        let Flight { state, effects, round, .. } = flight;
        for answered in &effects.batch.answered {
            self.work.underway.remove(&answered.request);
        }
        if !effects.batch.is_empty() {
            self.look_for_space();
        }
        // An empty batch also has a log index. Publish that index, because a snapshot for a new member must not have a lower index.
        if !effects.batch.is_empty() || state.index > self.published.load().index {
            self.publish(&effects, state);
        }
        // Start the hashes before the compactions are answered, because clients ask for the hash right afterwards.
        for before in round.hashes {
            self.hashing.start(before);
        }
        let mut answers = Vec::with_capacity(round.answers.len());
        for (proposal, outcome) in round.answers {
            match (outcome, proposal) {
                // The command has more steps to do. Queue its next step behind the commands that have arrived since this step was evaluated.
                (Ok(_), proposal) if proposal.command.is_unfinished(&self.published.load()) => {
                    self.work.next.extend(
                        std::iter::from_fn(|| self.mailbox.try_recv().ok()).take(BATCH_COMMANDS_MAX.get()),
                    );
                    self.work.next.push_back(proposal);
                }
                (Ok(reply), Proposal { answer: AnswerAt::Removal, reply: Some(waiter), .. }) => {
                    self.work.waiting.push((waiter, reply))
                }
                (outcome, proposal) => answers.push((proposal.reply, outcome)),
            }
        }
        match &self.runtime {
            // Send all answers from one task, so that the runtime is woken only once for the whole batch.
            Some(runtime) if answers.len() > 1 => drop(runtime.spawn(async move { answer(answers) })),
            _ => answer(answers),
        }
    }

    /// Queues commands again, because their batches will never take effect. This applies to the batch of `ticket` and to all later
    /// batches.
    fn evaluate_again(&mut self, ticket: Ticket) {
        let first = self.work.in_flight.partition_point(|flight| flight.ticket.is_none_or(|at| at < ticket));
        let lost = self.work.in_flight.split_off(first);
        self.roll_back();
        for mut flight in lost.into_iter().rev() {
            for (proposal, _) in &mut flight.round.answers {
                if let Some(forwarded) = &mut proposal.forwarded {
                    // The member that forwarded the request may have got an answer from another leader since then.
                    forwarded.is_repeated = true;
                }
            }
            self.order_again(flight.round);
        }
    }

    /// Puts the commands of a batch back at the front of the queue.
    fn order_again(&mut self, round: Round) {
        let proposals = round.answers.into_iter().rev().map(|(proposal, _)| proposal);
        proposals.for_each(|proposal| self.work.next.push_front(proposal));
    }

    fn publish(&mut self, effects: &Effects, state: State) {
        let batch = &effects.batch;
        self.work.answers.add(state.index, &batch.answered);
        for row in &batch.rows {
            self.cache.insert(row.version.location, row.value.clone());
        }
        self.measure();
        let now = Instant::now();
        self.work.quiet_at = now + QUIET_AFTER;
        for record in &batch.records {
            match record {
                Record::LeaseGranted { id, .. } => {
                    // The lease is missing if a later record of the same batch has revoked it.
                    if let Some(granted) = state.lease(*id) {
                        self.lessor.grant(*id, granted, now);
                    }
                }
                Record::LeaseCheckpoint { id, .. } => {
                    if let Some(granted) = state.lease(*id) {
                        self.lessor.checkpointed(*id, granted);
                    }
                }
                Record::LeaseRevoked { id } => self.lessor.revoke(*id),
                Record::CompactRevision(_) => {
                    let [_, earlier, last] = self.work.compactions;
                    self.work.compactions = [earlier, last, state.next_location];
                    self.work.compacted_at.get_or_insert(now);
                }
                _ => {}
            }
        }
        for change in &batch.sessions {
            self.sessions.apply(change, now);
        }
        let (revision, enforced) = (state.revision, state.auth.enabled);
        if let Some(indexer) = &mut self.indexer {
            indexer.consider(&state);
        }
        self.log_alarms(&state);
        self.published.store(Arc::new(state));
        enforce_in_tests(|| self.check_leases());
        self.sessions.enforce(enforced);
        self.publisher.publish(revision, &effects.changesets);
    }

    fn log_alarms(&self, state: &State) {
        let before = self.published.load();
        if Arc::ptr_eq(&state.alarms, &before.alarms) {
            return;
        }
        for (member, alarm) in state.alarms.difference(&before.alarms) {
            tracing::warn!(
                alarm = crate::about::alarm_name(*alarm),
                from = format!("{member:x}"),
                size_bytes = self.gauges.allocated.load(Ordering::Relaxed),
                quota_size_bytes = self.quota_bytes,
                "alarm raised"
            );
        }
    }

    fn measure(&self) {
        self.gauges.allocated.store(self.storage.size().allocated, Ordering::Relaxed);
    }
}

/// Replaces the successful replies in a batch with an error, because the batch could not be stored.
fn fail(round: &mut Round, error: impl Fn() -> ApplyError) {
    round.hashes.clear();
    for (_, outcome) in &mut round.answers {
        if outcome.is_ok() {
            *outcome = Err(error());
        }
    }
}

/// Loads the values of appended rows from the batches in flight, the cache or the storage, in this order.
struct AppendedValues<'a> {
    in_flight: &'a VecDeque<Flight>,
    cache: &'a ValueCache,
    storage: &'a mut dyn Storage,
}

/// The value of a row that is in flight.
fn value_in_flight(in_flight: &VecDeque<Flight>, location: Location) -> Bytes {
    let mut batches = in_flight.iter().rev().map(|flight| &flight.effects.batch.rows);
    let rows = batches.find(|rows| rows.first().is_some_and(|first| first.version.location <= location));
    let rows = rows.expect("the row is not older than the first in flight");
    rows[(location - rows[0].version.location) as usize].value.clone()
}

impl Values for AppendedValues<'_> {
    type Error = ReadError;

    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        let AppendedValues { in_flight, cache, storage } = self;
        let first = in_flight.iter().find_map(|flight| flight.effects.batch.rows.first());
        let first = first.map_or(Location::MAX, |row| row.version.location);
        load_before(
            first,
            versions,
            |location| value_in_flight(in_flight, location),
            |stored| cache.load(stored, |missing| storage.load(missing)),
        )
    }
}
