//! The thread of the store: it owns the raft logic (`machine`) and the connections, and carries out the machine's decisions.
//!
//! The order is always the same: send, write, answer. While there are other members, another thread writes the log, so that
//! heartbeats don't wait for the disk. A member that is alone writes on this thread, which saves two thread switches per batch.

use super::{Shared, View, stop_diverged};
use crate::event::{CommittedEntry, Event, Install};
use crate::log::Log;
use crate::machine::{Machine, ProposeChangeError, Write, WriteError, Written};
use crate::membership::{Change, Member};
use crate::network::transfer::Departure;
use crate::network::{Arrival, Network};
use crate::request::Watch;
use crate::snapshot::SnapshotSource;
use crate::socket::Listener;
use crate::state_machine::{Measured, StateMachine};
use crate::vfs::Disk;
use crate::wire;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior};

/// The outcome of a write: the log, which the writer hands back, the result, and the duration.
type Finished = (Log<Disk>, Result<Written<File>, WriteError>, Duration);
type Opened = (u64, io::Result<Box<dyn SnapshotSource>>);
type Answer = oneshot::Sender<Result<(), ProposeChangeError>>;

/// Maximum number of incoming messages that are processed before the machine's answers are sent.
const ARRIVALS_PER_TURN_MAX: usize = 256;

/// Pause before retrying a write that failed for lack of space or of a file descriptor.
const RETRY_AFTER: Duration = Duration::from_millis(500);

pub struct Task {
    machine: Machine<File>,
    /// `None` while another thread writes to the log.
    log: Option<Log<Disk>>,
    writing: Option<JoinHandle<Finished>>,
    /// A delayed write, and the time at which it is retried. Nothing else is written before it.
    delayed: Option<(Write, Instant)>,
    /// Creation of the log's next file.
    preparing: Option<JoinHandle<io::Result<Arc<File>>>>,
    network: Network,
    /// The last leader that was known.
    leader: u64,
    /// Snapshots that are being opened. The next field holds the opened snapshots until the machine sends them.
    opening: JoinSet<Opened>,
    sources: BTreeMap<u64, Box<dyn SnapshotSource>>,
    transfers: u64,
    /// For each member, when the oldest unanswered heartbeat was sent.
    heartbeats: BTreeMap<u64, Instant>,
    /// The time at which this member starts an election. It is set after a start, and when the leader's process has ended.
    stand_at: Option<Instant>,
    /// The caller that waits for the proposed membership change.
    change: Option<Answer>,
    /// Further changes, which wait until the proposed change is finished.
    changes: Vec<(Change, Answer)>,
    /// Callers that wait until another member leads.
    resignations: Vec<oneshot::Sender<()>>,
    /// The deadline by which the store stops.
    stop_at: Option<Instant>,
    /// Members that have refused this member's connections because this member was removed from the cluster.
    removed_by: BTreeSet<u64>,
    shared: Arc<Shared>,
    state_machine: Arc<dyn StateMachine>,
}

impl Task {
    pub fn new(
        machine: Machine<File>,
        log: Log<Disk>,
        network: Network,
        shared: Arc<Shared>,
        state_machine: Arc<dyn StateMachine>,
    ) -> Task {
        Task {
            machine,
            log: Some(log),
            writing: None,
            delayed: None,
            preparing: None,
            network,
            leader: 0,
            opening: JoinSet::new(),
            sources: BTreeMap::new(),
            heartbeats: BTreeMap::new(),
            // Number the snapshot transfers from the current time, so that a receiver cannot mistake a new transfer for a transfer
            // from an earlier run of this member.
            transfers: std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_nanos() as u64),
            stand_at: None,
            change: None,
            changes: Vec::new(),
            resignations: Vec::new(),
            stop_at: None,
            removed_by: BTreeSet::new(),
            shared,
            state_machine,
        }
    }

    pub async fn run(mut self, heartbeat: Duration, listeners: Vec<Listener>) {
        for listener in listeners {
            if let Err(error) = self.network.listen(listener) {
                stop_process(&format!("the peer listener failed: {error}"));
            }
        }
        let mut ticks = tokio::time::interval_at(Instant::now() + heartbeat, heartbeat);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let shared = Arc::clone(&self.shared);
        while !self.has_stopped() {
            self.carry_out();
            tokio::select! {
                () = shared.wake.notified() => {}
                Some(arrival) = self.network.arrivals.recv() => self.take_arrivals(arrival),
                Some(finished) = join(&mut self.writing) => self.wrote(finished),
                Some(file) = join(&mut self.preparing), if self.log.is_some() => {
                    let log = self.log.as_mut().expect("the condition of this branch says so");
                    or_stop(log.prepared(file));
                    // A delayed write may have been waiting for the log's next file.
                    self.retry();
                }
                () = sleep_until(self.delayed.as_ref().map(|(_, at)| *at)) => self.retry(),
                Some(opened) = self.opening.join_next() => self.opened(opened.ok()),
                () = sleep_until(self.stand_at) => {
                    self.stand_at = self.machine.stand().map(|delay| Instant::now() + delay);
                }
                _ = ticks.tick(), if self.machine.needs_ticks() || self.stop_at.is_some() => self.tick(),
            }
            self.take_inbox(heartbeat);
            self.machine.turn();
        }
        if let Some(finished) = join(&mut self.writing).await {
            self.wrote(finished);
        }
        self.machine.note_commit();
        if let (Some(log), Some(write)) = (self.log.take(), self.machine.take_write())
            && let Err(WriteError { error, again: None }) = perform(log, write).1
        {
            or_stop(Err(error))
        }
    }

    fn tick(&mut self) {
        self.machine.state_machine_works(self.state_machine.works());
        if self.network.entries_arrive() {
            self.machine.entries_arrive();
        }
        self.machine.requests_wait(self.shared.requests.each_ref().map(Watch::is_unanswered));
        self.machine.tick();
        if let Some(stall) = self.machine.take_stall() {
            tracing::error!("this member steps down as leader: {stall}");
        }
        self.report_awaited();
    }

    /// Warns if this member stays inactive because other members have not reported their terms.
    fn report_awaited(&self) {
        let awaited = self.machine.awaited();
        if !awaited.is_empty() {
            let describe = |member: &Member| format!("{:x} ({})", member.id, member.peer_urls.join(", "));
            let members: Vec<String> = awaited.iter().map(describe).collect();
            tracing::warn!(
                members = members.join(", "),
                "damage to the raft log may have erased this member's latest vote: this member stays inactive until the listed members \
                 have answered. Start them, or remove any member that is permanently lost (`etcdctl member remove ID`)"
            );
        }
    }

    /// A leader stops after it has handed over the leadership, or when no member takes over in time.
    fn has_stopped(&self) -> bool {
        let leads = self.machine.status().leader == self.shared.member;
        self.stop_at.is_some_and(|latest| !leads || self.machine.is_alone() || Instant::now() >= latest)
    }

    fn take_arrivals(&mut self, first: Arrival) {
        self.arrive(first);
        for _ in 1..ARRIVALS_PER_TURN_MAX {
            let Ok(arrival) = self.network.arrivals.try_recv() else { break };
            self.arrive(arrival);
        }
    }

    fn arrive(&mut self, arrival: Arrival) {
        match arrival {
            Arrival::Message(message) => {
                if message.is_heartbeat_response()
                    && let Some(sent) = self.heartbeats.remove(&message.from)
                {
                    let (to, time) = (message.from, sent.elapsed());
                    self.state_machine.observe(Measured::RoundTrip { to, time });
                }
                let has_addresses = message.kind == wire::ADDRESSES;
                self.machine.receive(message);
                if has_addresses {
                    self.network.set_contacts(self.machine.contacts());
                }
            }
            Arrival::Unreachable(id) => {
                self.heartbeats.remove(&id);
                self.machine.unreachable(id);
            }
            Arrival::Connected { from, url } => {
                self.machine.connected(from, url);
                self.network.set_contacts(self.machine.contacts());
                self.network.call_back(from);
                let first_call = self.machine.first_call().map(|delay| Instant::now() + delay);
                self.stand_at = self.stand_at.or(first_call);
            }
            Arrival::Disconnected { from, was_closed } => {
                self.machine.connection_ended(from);
                if was_closed && from == self.leader {
                    self.network.check_for_exit(from);
                }
                self.network.set_contacts(self.machine.contacts());
            }
            Arrival::Exited(id) => {
                if let Some(delay) = self.machine.exited(id) {
                    self.stand_at = Some(Instant::now() + delay);
                }
            }
            Arrival::Removed { by, is_certain } => {
                self.removed_by.insert(by);
                // Without certificates, a single report that this member was removed may come from an impostor. So a majority of the other
                // members must report the removal.
                let others = self.machine.membership().members.len().saturating_sub(1);
                if is_certain || self.removed_by.len() > others / 2 {
                    self.state_machine.deliver(vec![Event::Removed]);
                }
            }
            Arrival::Snapshot { from, term, install } => self.machine.receive_snapshot(from, term, install),
            Arrival::SnapshotSent { to, result } => self.machine.snapshot_sent(to, result),
        }
    }

    /// Passes the requests in the inbox to the raft logic (`machine`).
    fn take_inbox(&mut self, heartbeat: Duration) {
        let mut inbox = self.shared.inbox.lock().expect("no holder of the inbox panics");
        let appends = std::mem::take(&mut inbox.appends);
        let questions = std::mem::take(&mut inbox.questions);
        let changes = std::mem::take(&mut inbox.changes);
        let (read, applied, durable) = (inbox.last_read, inbox.applied, inbox.durable);
        let (installed, damage) = (std::mem::take(&mut inbox.installed), inbox.damage.take());
        let (transfer, stop) = (inbox.transfer.take(), inbox.stop);
        let (resignations, is_full) = (std::mem::take(&mut inbox.resignations), inbox.is_full);
        let suggested = inbox.suggested.take();
        drop(inbox);
        if let Some(suggested) = suggested {
            self.machine.suggest(suggested);
            self.network.set_contacts(self.machine.contacts());
        }
        self.machine.set_full(is_full || self.shared.is_stalled.load(Ordering::Relaxed));
        for (leadership, ticket, entry) in appends {
            self.machine.append(leadership, ticket, entry);
        }
        self.machine.read(read);
        self.machine.applied(applied);
        self.machine.durable(durable);
        if installed {
            self.machine.installed();
        }
        if let Some(damage) = damage
            && self.machine.renew_state()
        {
            tracing::error!(%damage, "fetching all data again from another member");
        }
        for (question, is_urgent, to) in questions {
            match to.unwrap_or(self.machine.status().leader) {
                to if to == self.shared.member => self.state_machine.request(question.ask_here(to)),
                to => self.network.request(to, question, is_urgent),
            }
        }
        self.changes.extend(changes);
        for (change, answer) in std::mem::take(&mut self.changes) {
            if !answer.is_closed() {
                self.change(change, answer);
            }
        }
        if let Some(to) = transfer {
            self.machine.transfer(to);
        }
        if !resignations.is_empty() && self.machine.hand_over() {
            self.resignations.extend(resignations);
        }
        if stop && self.stop_at.is_none() {
            // raft allows one election timeout for a leadership transfer. That timeout is at least five heartbeats.
            let patience = if self.machine.hand_over() { 10 * heartbeat } else { Duration::ZERO };
            self.stop_at = Some(Instant::now() + patience);
        }
    }

    /// Proposes a change, or queues it until the previous change is in force.
    fn change(&mut self, change: Change, answer: Answer) {
        let leads = self.machine.status().leader == self.shared.member;
        // A member that is behind doesn't see that its change is in force, and requests the same change again.
        let is_in_force = self.machine.is_in_force(&change);
        let result = match &self.change {
            _ if is_in_force => Ok(()),
            Some(_) if leads => Err(ProposeChangeError::Pending),
            _ => self.machine.change(&change),
        };
        match result {
            Ok(()) if !is_in_force => self.change = Some(answer),
            Err(ProposeChangeError::Pending) => self.changes.push((change, answer)),
            // The caller may have stopped waiting.
            result => drop(answer.send(result)),
        }
    }

    /// Carries out what the raft logic (`machine`) has decided.
    fn carry_out(&mut self) {
        if let Some(divergence) = self.machine.divergence() {
            stop_diverged(&divergence, self.shared.member);
        }
        loop {
            for message in self.machine.take_messages() {
                let (to, is_heartbeat) = (message.to, message.is_heartbeat());
                if is_heartbeat {
                    self.heartbeats.entry(to).or_insert_with(Instant::now);
                }
                if !self.network.send(message) {
                    self.state_machine.observe(Measured::NotSent { to, is_heartbeat });
                    self.machine.unreachable(to);
                }
            }
            self.deliver();
            if self.log.is_none() || self.delayed.is_some() {
                break;
            }
            let Some(write) = self.machine.take_write() else { break };
            self.write(write);
        }
        if let Some(preparation) = self.log.as_mut().and_then(Log::preparation) {
            self.preparing = Some(tokio::task::spawn_blocking(preparation));
        }
        self.send_snapshots();
        let (status, membership) = (self.machine.status(), self.machine.membership());
        if status.leader != self.leader {
            self.network.hang_up(self.leader);
            self.leader = status.leader;
            self.shared.leader.store(status.leader, Ordering::Relaxed);
        }
        if ![0, self.shared.member].contains(&status.leader) {
            self.resignations.clear();
        }
        let view = View { status, membership, followers: self.machine.followers() };
        *self.shared.view.lock().expect("no holder of the view panics") = view;
        // Answer only now, so that the caller already sees the change in the view's membership.
        if let Some(result) = self.machine.take_change_result() {
            // The caller may have stopped waiting.
            let _ = self.change.take().map(|answer| answer.send(result));
        }
    }

    /// Begins a write. No other write may be in progress.
    fn write(&mut self, write: Write) {
        let log = self.log.take().expect("the caller has seen the log");
        if self.machine.is_alone() {
            self.wrote(perform(log, write));
        } else {
            self.writing = Some(tokio::task::spawn_blocking(move || perform(log, write)));
        }
    }

    fn wrote(&mut self, (log, result, time): Finished) {
        let (bytes, sync) = log.last_write();
        let has_checkpoint = log.wrote_checkpoint();
        self.log = Some(log);
        match result {
            Ok(written) => {
                self.stall(None);
                let write = time.saturating_sub(sync);
                self.state_machine.observe(Measured::LogWritten { bytes, write, sync, has_checkpoint });
                self.machine.written(written);
            }
            Err(WriteError { error, again: Some(write) }) => {
                self.delayed = Some((write, Instant::now() + RETRY_AFTER));
                // `WouldBlock` is not a stall, because it means only that the next file is still being created.
                if error.kind() != io::ErrorKind::WouldBlock {
                    self.stall(Some(error));
                }
            }
            Err(WriteError { error, again: None }) => or_stop(Err(error)),
        }
    }

    /// Tries the delayed write again, if there is one.
    fn retry(&mut self) {
        if let Some((write, _)) = self.delayed.take() {
            self.write(write);
        }
    }

    /// Records the reason why the log can't be written now. `None` means that the log is writable again.
    fn stall(&mut self, reason: Option<io::Error>) {
        if self.shared.is_stalled.swap(reason.is_some(), Ordering::Relaxed) == reason.is_some() {
            return;
        }
        match reason {
            Some(error) => {
                tracing::error!(%error, "the raft log cannot grow; this member waits until it can write to the log again")
            }
            None => tracing::warn!("the raft log is writable again"),
        }
        // Wakes the state machine.
        self.state_machine.deliver(Vec::new());
    }

    fn deliver(&mut self) {
        let events = self.machine.take_events();
        if events.is_empty() {
            return;
        }
        let mut resolved = 0;
        for event in &events {
            match event {
                Event::Committed { entry: CommittedEntry::Own(_), .. }
                | Event::Lost(_)
                | Event::Unresolved(_) => resolved += 1,
                Event::Membership { membership, .. } | Event::Install(Install { membership, .. }) => {
                    self.network.set_members(membership);
                    self.network.set_contacts(self.machine.contacts());
                    // Update the view first, because the next event can answer a read, and that read must see this membership.
                    let mut view = self.shared.view.lock().expect("no holder of the view panics");
                    view.membership = Arc::clone(membership);
                }
                _ => {}
            }
        }
        self.shared.in_flight.fetch_sub(resolved, Ordering::Relaxed);
        self.state_machine.deliver(events);
    }

    fn send_snapshots(&mut self) {
        for to in self.machine.take_snapshot_requests() {
            let state_machine = Arc::clone(&self.state_machine);
            self.opening.spawn_blocking(move || (to, state_machine.open_snapshot()));
        }
        for (to, at) in self.machine.take_departures() {
            let Some(source) = self.sources.remove(&to) else { continue };
            self.transfers += 1;
            let leader_term = self.machine.status().term;
            self.network.send_snapshot(to, Departure { transfer: self.transfers, leader_term, at, source });
        }
        if self.machine.status().leader != self.shared.member {
            self.sources.clear();
            self.network.stop_snapshots();
        }
    }

    fn opened(&mut self, opened: Option<Opened>) {
        let Some((to, source)) = opened else { return };
        match source {
            Ok(source) => {
                self.machine.offer_snapshot(to, Some(source.index()));
                self.sources.insert(to, source);
            }
            Err(error) => {
                tracing::warn!(%error, "cannot open a snapshot for another member");
                self.machine.offer_snapshot(to, None);
            }
        }
    }
}

/// Sleeps until `at`, or for ever if `at` is `None`.
async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// Waits for work on another thread. Returns `None` at once if there is no work.
async fn join<T>(work: &mut Option<JoinHandle<T>>) -> Option<T> {
    let finished = work.as_mut()?.await;
    *work = None;
    Some(finished.unwrap_or_else(|error| stop_process(&format!("the raft log's writer failed: {error}"))))
}

fn perform(mut log: Log<Disk>, write: Write) -> Finished {
    let begin = Instant::now();
    let result = log.perform(write);
    (log, result, begin.elapsed())
}

fn or_stop<T>(result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| stop_process(&format!("the raft log could not be written: {error}")))
}

/// Ends the process after a fatal error. The content of the disk may then be unknown, and only a restart reads the log again.
fn stop_process(reason: &str) -> ! {
    console::stop_process("stopping: the raft store can no longer guarantee durability", reason)
}
