//! One simulated member: the production log and machine, a small state machine, and what survives a crash.
//!
//! It does the work of [`crate::store`] and of a datastore's driver in one thread, without waiting. [`super::World`] decides
//! when each step runs.

use super::checker::{Checker, Violation};
use super::data::Data;
use super::disk::{Damaged, SimDisk, SimFile};
use super::random::{Random, mix};
use super::state::{EFFECT_BYTES, Effect, State};
use super::traced;
use crate::event::{CommittedEntry, Event, Install, Leadership, ReadTicket, Role, Ticket};
use crate::log::{Log, OpenError};
use crate::machine::{Applied, Machine, Position, Settings, Write, WriteError, needed};
use crate::membership::{Lineage, Membership};
use crate::rules::{Rule, broken};
use crate::snapshot::SnapshotSink;
use crate::start::{PrepareError, Prepared, Start, begin_anew, prepare, repair};
use crate::wire;
use bytes::Bytes;
use prost::Message as _;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind};

const SEGMENT_BYTES: usize = 8 << 10;
pub const ELECTION_TICKS: usize = 10;
const MESSAGE_BYTES: usize = 400;

/// A client's request to a member.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub client: usize,
    pub operation: u64,
    pub register: u8,
    pub writes: bool,
}

#[derive(Clone, Copy, Debug)]
pub enum Reply {
    /// The operation happened at this index.
    Done { index: u64 },
    /// The operation certainly didn't happen and never will.
    Refused,
}

pub struct Node {
    pub id: u64,
    pub disk: SimDisk,
    pub start: Start,
    /// State in the state machine's own file.
    saved: State,
    pub runs: u64,
    pub run: Option<Run>,
    /// Damage that the member hasn't seen yet.
    damaged: Option<Damaged>,
    /// The state machine's own file was lost.
    state_is_lost: bool,
    /// Value of the last register at the founding.
    pub founding: u64,
    /// The member has stopped because the others have a different history.
    pub has_refused: bool,
    /// True while the state machine hangs.
    pub hangs: bool,
    real: Option<Real>,
    copy: Option<OlderCopy>,
}

struct OlderCopy {
    disk: SimDisk,
    saved: State,
    data: Option<Box<dyn Data>>,
}

struct Real {
    data: Box<dyn Data>,
    /// Every state that the member has had or was about to install. After a restart, the files must hold one of these states.
    states: Vec<State>,
}

impl Real {
    /// Checks that the data has the values of this state.
    fn compare(&mut self, state: &State) -> Result<(), Violation> {
        self.states.push(state.clone());
        match self.data.values()? {
            values if values == state.values => Ok(()),
            values => {
                Err(format!("the files have {values:?} at {:?}, not {:?}", state.applied, state.values))
            }
        }
    }

    fn open(&mut self, needed: u64) -> Result<State, Violation> {
        let (applied, values) = (self.data.open(needed)?, self.data.values()?);
        let state = self.states.iter().rfind(|state| (state.applied, state.values) == (applied, values));
        state
            .cloned()
            .ok_or_else(|| format!("a start has found {values:?} at {applied:?}, which the member never had"))
    }
}

/// State that is lost when the process ends.
pub struct Run {
    pub machine: Machine<SimFile>,
    log: Option<Log<SimDisk>>,
    /// The write that the disk is busy with.
    writing: Option<Write>,
    pub state: State,
    /// State with the effects of appends whose outcome is unknown.
    newest: State,
    leadership: Option<Leadership>,
    appends: VecDeque<(Ticket, Request, Bytes)>,
    pub reads: VecDeque<(ReadTicket, Request)>,
    last_ticket: u64,
    last_read: u64,
    pub membership: Membership,
    /// Members whose addresses this member knows.
    pub contacts: BTreeSet<u64>,
    pub replies: Vec<(Request, Reply)>,
    /// States that were pinned for snapshots, by receiver.
    pub pins: BTreeMap<u64, Received>,
    /// Events that the state machine hasn't read.
    mailbox: VecDeque<Event>,
    /// True while the state machine does not read its mailbox. Clients still reach it, and it answers from its current state.
    pub lags: bool,
    /// The state machine is busy with the snapshot at the front of its mailbox.
    installs: bool,
    pub began_installation: bool,
    pub just_installed: bool,
    /// The state machine can't read all of its data.
    pub is_damaged: bool,
    /// True if a write has begun since `World` last checked.
    pub began_write: bool,
}

/// A snapshot: the sender's state, and its real data.
#[derive(Clone, Debug)]
pub struct Received(pub State, pub Vec<Bytes>);

impl SnapshotSink for Received {
    fn write(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn index(&self) -> u64 {
        self.0.applied.index
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// A snapshot on its way between members.
#[derive(Clone, Debug)]
pub struct Parcel {
    pub to: u64,
    pub from: u64,
    pub term: u64,
    pub at: Position,
    pub content: Received,
}

impl Node {
    pub fn new(id: u64, start: Start, founding: u64, data: Option<Box<dyn Data>>) -> Node {
        let saved = State::founded_on(founding);
        Node {
            id,
            disk: SimDisk::default(),
            start,
            real: data.map(|data| Real { data, states: vec![State::default(), saved.clone()] }),
            saved,
            founding,
            has_refused: false,
            hangs: false,
            copy: None,
            runs: 0,
            run: None,
            damaged: None,
            state_is_lost: false,
        }
    }

    /// Starts the process. It ends again at once if the disk is full.
    pub fn boot(&mut self, checker: &mut Checker) -> Result<(), Violation> {
        self.runs += 1;
        if let Some(real) = &mut self.real {
            let log =
                prepare(self.disk.clone(), &self.start, SEGMENT_BYTES).ok().filter(|_| !self.state_is_lost);
            self.saved = real.open(log.map_or(0, |log| needed(&log.contents.start)))?;
        }
        let mut repaired = self.prepare();
        if let (Some(damaged), Err(PrepareError::Unrepairable { .. } | PrepareError::Alone)) =
            (&self.damaged, &repaired)
        {
            // The member has refused to start because it can't repair the damage. Undo the damage and try again.
            self.disk.restore(damaged);
            repaired = self.prepare();
        }
        let Prepared { log, contents, .. } = match repaired {
            Ok(prepared) => prepared,
            Err(PrepareError::Io(error) | PrepareError::Log(OpenError::Io { error, .. }))
                if error.kind() == ErrorKind::StorageFull =>
            {
                return Ok(());
            }
            Err(error) => return Err(format!("member {} can't start: {error}", self.id)),
        };
        self.damaged = None;
        let settings = Settings {
            id: self.id,
            election_ticks: ELECTION_TICKS,
            run: self.runs,
            log_bytes_kept: 4 << 10,
            purge_bytes: SEGMENT_BYTES,
            message_bytes: MESSAGE_BYTES,
            learners_max: 1,
            connected_ticks: Some(0),
            founding: self.saved.hash.max(Lineage::EMPTY),
        };
        let machine = Machine::new(settings, contents, self.saved.applied)
            .map_err(|error| format!("member {} can't start: {error}", self.id))?;
        self.run = Some(Run {
            machine,
            log: Some(log),
            writing: None,
            state: self.saved.clone(),
            newest: self.saved.clone(),
            leadership: None,
            appends: VecDeque::new(),
            reads: VecDeque::new(),
            last_ticket: 0,
            last_read: 0,
            membership: Membership::default(),
            contacts: BTreeSet::new(),
            replies: Vec::new(),
            pins: BTreeMap::new(),
            mailbox: VecDeque::new(),
            lags: false,
            installs: false,
            began_installation: false,
            just_installed: false,
            is_damaged: false,
            began_write: false,
        });
        self.settle(checker)
    }

    fn prepare(&mut self) -> Result<Prepared<SimDisk>, PrepareError> {
        let prepared = prepare(self.disk.clone(), &self.start, SEGMENT_BYTES)?;
        if prepared.damage(self.saved.applied).is_some() && prepared.has_others() {
            self.remove_state();
            if let Some(real) = &mut self.real {
                real.open(0).map_err(io::Error::other)?;
            }
        }
        if self.state_is_lost && self.saved.applied.index == 0 {
            return begin_anew(self.disk.clone(), prepared);
        }
        repair(self.disk.clone(), prepared, self.saved.applied)
    }

    /// Ends the process, and damages its log.
    pub fn damage(&mut self, random: &mut Random) {
        let last = self.run.as_ref().and_then(|run| run.log.as_ref()).and_then(Log::last_batch);
        self.crash(random, false);
        if let Some((file, offset)) = last {
            self.damaged = self.disk.damage(&file, offset, random);
        }
    }

    /// Ends the process, and removes the state machine's own file.
    pub fn lose_state(&mut self, random: &mut Random) {
        self.crash(random, false);
        self.remove_state();
    }

    fn remove_state(&mut self) {
        (self.saved, self.state_is_lost) = (State::default(), true);
        self.real.iter_mut().for_each(|real| real.data.lose());
    }

    pub fn copy_disks(&mut self) {
        let state = self.run.as_ref().map_or(&self.saved, |run| &run.state);
        let data = self.real.as_ref().map(|real| real.data.copy());
        self.copy = Some(OlderCopy { disk: self.disk.copy(), saved: state.clone(), data });
    }

    /// Rolls the disks back to the copy from `copy_disks`. The process must have ended.
    pub fn put_copy_back(&mut self) {
        let Some(OlderCopy { disk, saved, data }) = self.copy.take() else { return };
        (self.disk, self.saved) = (disk, saved);
        if let (Some(real), Some(data)) = (&mut self.real, data) {
            real.data = data;
        }
    }

    pub fn open_snapshot(&mut self, to: u64) -> Result<(), Violation> {
        let Some(run) = &mut self.run else { return Ok(()) };
        let real = self.real.as_ref().map(|real| real.data.snapshot()).transpose()?;
        run.machine.offer_snapshot(to, Some(run.state.applied.index));
        run.pins.insert(to, Received(run.state.clone(), real.unwrap_or_default()));
        Ok(())
    }

    /// Ends the process. If the power fails too, the disk loses unsynced writes, and the state reverts to its last save.
    pub fn crash(&mut self, random: &mut Random, power_fails: bool) {
        let Some(mut run) = self.run.take() else { return };
        if let (Some(write), Some(log)) = (run.writing.take(), &mut run.log) {
            // The process is in the middle of a write.
            self.disk.fail_after(random.below(4) as u32);
            let _ = log.perform(write);
        }
        drop(run.log);
        if let Some(real) = &mut self.real {
            let installing = match run.mailbox.pop_front() {
                Some(Event::Install(install)) if run.installs => {
                    install.snapshot.into_any().downcast::<Received>().ok()
                }
                _ => None,
            };
            real.states.extend(installing.as_ref().map(|received| received.0.clone()));
            real.data.crash(random, power_fails, installing.as_ref().map(|received| &received.1[..]));
        }
        if power_fails {
            self.disk.crash(random);
        } else {
            self.disk.fail_after(u32::MAX);
            self.saved = run.state;
        }
    }

    /// The state machine syncs its file.
    pub fn save(&mut self, checker: &mut Checker) -> Result<(), Violation> {
        let Some(run) = &mut self.run else { return Ok(()) };
        self.saved = run.state.clone();
        run.machine.durable(self.real.as_mut().map_or(self.saved.applied.index, |real| real.data.save()));
        self.settle(checker)
    }

    pub fn tick(&mut self, checker: &mut Checker) -> Result<(), Violation> {
        let Some(run) = &mut self.run else { return Ok(()) };
        if run.machine.needs_ticks() {
            run.machine.state_machine_works(!self.hangs);
            run.machine.tick();
        }
        self.settle(checker)
    }

    pub fn receive(&mut self, message: wire::Message, checker: &mut Checker) -> Result<(), Violation> {
        let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
        if message.entries.len() > 1 && bytes > MESSAGE_BYTES {
            return Err(format!("member {} got a message that is too long", self.id));
        }
        let Some(run) = &mut self.run else { return Ok(()) };
        if !run.contacts.contains(&message.from) {
            run.machine.connected(message.from, String::new());
            run.note_contacts();
        }
        run.machine.receive(message);
        self.settle(checker)
    }

    /// The disk has finished its write.
    pub fn finish_write(&mut self, checker: &mut Checker) -> Result<(), Violation> {
        let Some(run) = &mut self.run else { return Ok(()) };
        let (Some(write), Some(log)) = (run.writing.take(), &mut run.log) else { return Ok(()) };
        if let Some(preparation) = log.preparation() {
            log.prepared(preparation()).map_err(|error| error.to_string())?;
        }
        match log.perform(write) {
            Ok(written) => {
                run.machine.set_full(false);
                run.machine.written(written);
            }
            // Retry the write later.
            Err(WriteError { again: Some(write), .. }) => {
                run.machine.set_full(true);
                (run.writing, run.began_write) = (Some(write), true);
            }
            Err(error) => return Err(error.to_string()),
        }
        self.settle(checker)
    }

    pub fn request(&mut self, request: Request, checker: &mut Checker) -> Result<(), Violation> {
        let Some(run) = &mut self.run else { return Ok(()) };
        if request.writes {
            run.write(request, self.real.as_mut());
        } else if broken(Rule::AskBeforeReading) {
            run.replies.push((request, Reply::Done { index: run.state.revision }));
        } else {
            run.last_read += 1;
            let ticket = ReadTicket(run.last_read);
            run.reads.push_back((ticket, request));
            run.machine.read(ticket);
        }
        run.machine.turn();
        self.settle(checker)
    }

    pub fn receive_snapshot(&mut self, parcel: Parcel, checker: &mut Checker) -> Result<(), Violation> {
        let Some(run) = &mut self.run else { return Ok(()) };
        let Position { index, term, membership } = parcel.at;
        let install = Install { index, term, membership, snapshot: Box::new(parcel.content) };
        run.machine.receive_snapshot(parcel.from, parcel.term, install);
        self.settle(checker)
    }

    /// Lets the state machine read its mailbox again.
    pub fn catch_up(&mut self, checker: &mut Checker) -> Result<(), Violation> {
        let Some(run) = &mut self.run else { return Ok(()) };
        run.lags = false;
        self.settle(checker)
    }

    /// Processes the events, and begins the next write.
    pub fn settle(&mut self, checker: &mut Checker) -> Result<(), Violation> {
        let Some(run) = &mut self.run else { return Ok(()) };
        loop {
            if run.machine.has_events() {
                run.note_contacts();
            }
            for event in run.machine.take_events() {
                match event {
                    Event::Readable { index, .. } if index <= run.state.applied.index => {
                        run.take(self.id, event, self.real.as_mut(), checker)?;
                    }
                    event => run.mailbox.push_back(event),
                }
            }
            while let Some(event) = run.mailbox.pop_front_if(|_| !run.lags && !self.hangs) {
                if let Event::Install(install) = event {
                    run.installs = !run.installs;
                    if run.installs {
                        run.mailbox.push_front(Event::Install(install));
                        (run.lags, run.began_installation) = (true, true);
                        break;
                    }
                    let Ok(received) = install.snapshot.into_any().downcast::<Received>() else {
                        return Err("a snapshot has changed its type".to_owned());
                    };
                    if let Some(real) = &mut self.real {
                        real.data.install(&received.1)?;
                        real.compare(&received.0)?;
                    }
                    run.install(received.0);
                    self.saved = run.state.clone();
                    checker.members(self.id, install.index, hash(&install.membership))?;
                    run.membership = (*install.membership).clone();
                    run.machine.installed();
                    (run.just_installed, run.is_damaged) = (true, false);
                } else {
                    run.take(self.id, event, self.real.as_mut(), checker)?;
                }
            }
            run.machine.applied(run.state.applied.index);
            run.machine.turn();
            if run.writing.is_none() && run.log.is_some() {
                run.writing = run.machine.take_write();
                run.began_write |= run.writing.is_some();
            }
            if !run.machine.has_events() {
                return Ok(());
            }
        }
    }
}

impl Run {
    pub fn note_contacts(&mut self) {
        self.contacts = self.machine.contacts().into_keys().collect();
    }

    fn write(&mut self, request: Request, real: Option<&mut Real>) {
        let Some(leadership) = self.leadership else {
            self.replies.push((request, Reply::Refused));
            return;
        };
        let effect = self.newest.evaluate(request.operation, request.register);
        self.newest.values[effect.register as usize] = effect.after;
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        let entry = effect.encode(real.map(|real| real.data.evaluate(leadership.term, effect)));
        self.appends.push_back((ticket, request, entry.clone()));
        self.machine.append(leadership, ticket, entry);
        if broken(Rule::AcknowledgeAfterCommit) {
            self.replies.push((request, Reply::Done { index: self.machine.status().last }));
        }
    }

    fn install(&mut self, state: State) {
        self.state = state;
        self.newest = self.state.clone();
    }

    fn take(
        &mut self,
        id: u64,
        event: Event,
        real: Option<&mut Real>,
        checker: &mut Checker,
    ) -> Result<(), Violation> {
        if traced() {
            println!("  member {id}: {}, {:?}", describe(&event), self.machine.status());
        }
        match event {
            Event::Committed { index, term, entry } => {
                let at = Applied { index, term };
                match entry {
                    CommittedEntry::Own(ticket) => {
                        let (expected, request, entry) =
                            self.appends.pop_front().ok_or("an append came back twice")?;
                        if expected != ticket {
                            return Err(format!("member {id} got append {ticket:?} instead of {expected:?}"));
                        }
                        self.absorb(id, at, &entry, real, checker)?;
                        if !broken(Rule::AcknowledgeAfterCommit) {
                            self.replies.push((request, Reply::Done { index }));
                        }
                    }
                    CommittedEntry::Other(bytes) => self.absorb(id, at, &bytes, real, checker)?,
                }
            }
            Event::Lost(ticket) => {
                let at = self
                    .appends
                    .iter()
                    .position(|(one, ..)| *one == ticket)
                    .ok_or("a lost append is unknown")?;
                if let Some((_, request, _)) = self.appends.remove(at) {
                    checker.refused(request.operation)?;
                    self.replies.push((request, Reply::Refused));
                }
            }
            // The client gets no answer.
            Event::Unresolved(ticket) => self.appends.retain(|(one, ..)| *one != ticket),
            Event::Role(Role::Leader(leadership)) => {
                checker.leads(id, leadership.term, &self.state)?;
                self.leadership = Some(leadership);
                real.into_iter().for_each(|real| real.data.roll_back());
                self.newest = self.state.clone();
            }
            Event::Role(_) => self.leadership = None,
            Event::Membership { index, membership } => {
                checker.members(id, index, hash(&membership))?;
                self.membership = (*membership).clone();
            }
            Event::Readable { ticket: up_to, .. } => {
                while let Some((_, request)) = self.reads.pop_front_if(|(ticket, _)| *ticket <= up_to) {
                    self.replies.push((request, Reply::Done { index: self.state.revision }));
                }
            }
            Event::Removed => {}
            Event::Install(_) => unreachable!("the node handles installations"),
        }
        Ok(())
    }

    fn absorb(
        &mut self,
        id: u64,
        at: Applied,
        entry: &Bytes,
        real: Option<&mut Real>,
        checker: &mut Checker,
    ) -> Result<(), Violation> {
        let effect = Effect::decode(entry);
        if at.index <= self.state.applied.index {
            return Err(format!(
                "member {id} got entry {} after entry {}",
                at.index, self.state.applied.index
            ));
        }
        if self.state.values[effect.register as usize] != effect.before {
            return Err(format!("entry {} was evaluated on a state other than the one before it", at.index));
        }
        self.state.absorb(at, effect);
        if let Some(real) = real {
            real.data.absorb(at, entry.slice(EFFECT_BYTES..))?;
            real.compare(&self.state)?;
        }
        checker.applied(id, effect, &self.state)
    }
}

fn describe(event: &Event) -> String {
    match event {
        Event::Committed { index, term, .. } => format!("entry {index} of term {term}"),
        Event::Lost(ticket) => format!("lost {ticket:?}"),
        Event::Unresolved(ticket) => format!("unresolved {ticket:?}"),
        Event::Role(role) => format!("{role:?}"),
        Event::Membership { index, membership } => {
            let members: Vec<_> =
                membership.members.iter().map(|member| (member.id, member.learner)).collect();
            format!("members from {index} on, with learners: {members:?}")
        }
        Event::Removed => "removed".to_owned(),
        Event::Readable { ticket, index } => format!("readable {ticket:?} at {index}"),
        Event::Install(install) => format!("snapshot of {}", install.index),
    }
}

fn hash(membership: &Membership) -> u64 {
    let bytes = membership.encode_to_vec();
    bytes.iter().fold(0, |hash, byte| mix(hash ^ u64::from(*byte)))
}

/// Members by id.
pub type Nodes = BTreeMap<u64, Node>;
