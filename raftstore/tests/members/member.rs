//! A member for tests: its state is the list of all entries, and it applies events as a datastore's driver does.

use bytes::Bytes;
use raftstore::snapshot::{SnapshotSink, SnapshotSource};
use raftstore::{
    Applied, CommittedEntry, Config, Event, Handle, Leadership, ReadTicket, Request, Role, StateMachine,
    Ticket,
};
use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// No condition in these tests takes this long unless something is broken.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub struct State {
    pub applied: Applied,
    pub entries: Vec<Bytes>,
    pub leadership: Option<Leadership>,
    pub leader: u64,
    /// Entries that were appended here and have no outcome yet.
    appended: BTreeMap<Ticket, Bytes>,
    pub committed: Vec<Ticket>,
    pub lost: Vec<Ticket>,
    pub readable: ReadTicket,
    /// Number of snapshots that began to arrive. The next field counts the installed snapshots.
    pub transfers: usize,
    pub snapshots: usize,
    pub removed: bool,
    pub ended: bool,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

pub struct Member {
    pub handle: Handle,
    shared: Arc<Shared>,
}

struct Mailbox {
    sender: Mutex<Sender<Vec<Event>>>,
    shared: Arc<Shared>,
}

impl StateMachine for Mailbox {
    fn deliver(&self, events: Vec<Event>) {
        self.sender.lock().unwrap().send(events).unwrap();
    }

    /// Answers with the request and the number of entries.
    fn request(&self, request: Request) {
        let count = self.shared.state().entries.len();
        if request.body != "no answer" {
            request.reply.send(Bytes::from(format!("{}: {count}", String::from_utf8_lossy(&request.body))));
        }
    }

    fn open_snapshot(&self) -> io::Result<Box<dyn SnapshotSource>> {
        let state = self.shared.state();
        let index = state.applied.index;
        // The first piece is the index of the last applied entry.
        let pieces = [Bytes::copy_from_slice(&index.to_be_bytes())].into_iter().chain(state.entries.clone());
        Ok(Box::new(Source { index, pieces: pieces.collect() }))
    }

    fn receive_snapshot(&self) -> io::Result<Box<dyn SnapshotSink>> {
        self.shared.state().transfers += 1;
        Ok(Box::new(Sink(Vec::new())))
    }
}

struct Source {
    index: u64,
    pieces: VecDeque<Bytes>,
}

impl SnapshotSource for Source {
    fn index(&self) -> u64 {
        self.index
    }

    fn next(&mut self) -> io::Result<Option<Bytes>> {
        Ok(self.pieces.pop_front())
    }
}

struct Sink(Vec<Bytes>);

impl SnapshotSink for Sink {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.0.push(Bytes::copy_from_slice(chunk));
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn index(&self) -> u64 {
        u64::from_be_bytes(self.0[0][..].try_into().unwrap())
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

impl Member {
    /// Starts the member with the state that it had before.
    pub fn start(config: Config, state: State) -> Member {
        let applied = state.applied;
        let fresh = State { applied, entries: state.entries, ..State::default() };
        let shared = Arc::new(Shared { state: Mutex::new(fresh), changed: Condvar::new() });
        let (sender, mailbox) = channel();
        let mailbox_of_store = Arc::new(Mailbox { sender: Mutex::new(sender), shared: Arc::clone(&shared) });
        let handle = raftstore::open(config).unwrap().start(Some(applied), mailbox_of_store).unwrap();
        let member = Member { handle: handle.clone(), shared: Arc::clone(&shared) };
        std::thread::spawn(move || apply(&handle, &shared, &mailbox));
        member
    }

    /// Waits until the state fulfils the condition, and returns the state.
    pub fn wait(&self, what: &str, condition: impl Fn(&State) -> bool) -> State {
        let state = self.shared.state();
        let (state, result) =
            self.shared.changed.wait_timeout_while(state, PATIENCE, |state| !condition(state)).unwrap();
        assert!(
            !result.timed_out(),
            "member {:x} waits in vain: {what}; {:?}",
            self.handle.member_id(),
            self.handle.status()
        );
        state.clone()
    }

    pub fn state(&self) -> State {
        self.shared.state().clone()
    }

    pub fn id(&self) -> u64 {
        self.handle.member_id()
    }

    /// Appends an entry and waits for its outcome. Returns true if it was committed.
    pub fn write(&self, leadership: Leadership, entry: impl Into<Bytes>) -> bool {
        let entry = entry.into();
        let mut state = self.shared.state();
        let ticket = self.handle.append(leadership, entry.clone()).unwrap();
        state.appended.insert(ticket, entry);
        drop(state);
        let resolved = |state: &State| state.committed.contains(&ticket) || state.lost.contains(&ticket);
        self.wait("the outcome of an append", resolved).committed.contains(&ticket)
    }

    /// Stops the member and returns its state.
    pub fn stop(self) -> State {
        self.handle.stop();
        self.wait("the end of the store", |state| state.ended)
    }
}

fn apply(handle: &Handle, shared: &Shared, mailbox: &Receiver<Vec<Event>>) {
    while let Ok(events) = mailbox.recv() {
        let mut state = shared.state();
        for event in events {
            take(handle, &mut state, event);
        }
        handle.applied(state.applied.index);
        drop(state);
        shared.changed.notify_all();
    }
    shared.state().ended = true;
    shared.changed.notify_all();
}

fn take(handle: &Handle, state: &mut State, event: Event) {
    match event {
        Event::Committed { index, term, entry } => {
            state.applied = Applied { index, term };
            match entry {
                CommittedEntry::Own(ticket) => {
                    let entry = state.appended.remove(&ticket).unwrap();
                    state.entries.push(entry);
                    state.committed.push(ticket);
                }
                CommittedEntry::Other(bytes) => state.entries.push(bytes),
            }
        }
        Event::Lost(ticket) | Event::Unresolved(ticket) => state.lost.push(ticket),
        Event::Role(role) => {
            state.leadership = None;
            match role {
                Role::Leader(leadership) => {
                    state.leadership = Some(leadership);
                    state.leader = handle.member_id();
                }
                Role::Follower { leader, .. } => state.leader = leader,
                Role::NoLeader { .. } => state.leader = 0,
            }
        }
        Event::Membership { .. } => {}
        Event::Removed => state.removed = true,
        Event::Readable { ticket, .. } => state.readable = ticket,
        Event::Install(install) => {
            let sink = install.snapshot.into_any().downcast::<Sink>().unwrap();
            state.applied = Applied { index: sink.index(), term: install.term };
            state.entries = sink.0[1..].to_vec();
            state.snapshots += 1;
            handle.installed();
        }
    }
}
