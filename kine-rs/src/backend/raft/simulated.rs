//! Runs the real state machine and the real row files in the simulator of `raftstore`, on a simulated disk that loses unsynced data.
//!
//! Each write of the simulator becomes real commands: a put of the simulator's register, together with a random put, deletion,
//! lease operation or compaction. The code that a real member runs encodes the batches, checks that they continue the history,
//! and stores, compacts, rewrites, recovers and transfers them. The simulator takes the place of the driver's thread and of the
//! background threads.

mod disk;

use super::rowfiles::{self, Applied, Receiver, RowFiles, RowWriter, WriteSpeed};
use super::transfer::{Incoming, Outgoing};
use crate::apply::{Command, Machine};
use crate::auth::Caller;
use crate::backend::interface::{ReadError, RowReader, Rows};
use crate::backend::pin::Pins;
use crate::backend::summary::Summary;
use crate::batch::{Batch, LEVEL, Link, Location, Version};
use crate::mvcc::range::Values;
use crate::mvcc::{Garbage, State};
use bytes::Bytes;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use raftstore::sim::disk::SimDisk;
use raftstore::sim::random::{Random, mix};
use raftstore::sim::{self, Data, Effect, Plan, REGISTERS, Violation};
use raftstore::snapshot::{SnapshotSink, SnapshotSource};
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;
use tempfile::TempDir;

/// Number of seeds for each kind of simulation: `SEEDS` in `make test`, and `SEEDS_LONG` in `make test-long`.
const SEEDS: u64 = 20;
const SEEDS_LONG: u64 = 1000;

/// State that all members of one simulation share.
#[derive(Default)]
struct Run {
    /// The summary of the store after each log entry, taken from the first member that applied the entry.
    summaries: RefCell<HashMap<u64, Summary>>,
    /// Number of times that row files were rewritten or removed. `installations` counts the installed snapshots.
    rewrites: RefCell<u64>,
    installations: RefCell<u64>,
}

struct Member {
    run: Rc<Run>,
    disk: SimDisk,
    /// A real directory for the lock.
    dir: Rc<TempDir>,
    process: Option<Process>,
}

struct Process {
    writer: RowWriter,
    files: Arc<RowFiles>,
    state: State,
    link: Link,
    /// The state after the writes that were evaluated, and the `Link` (revision, next location and checksum) after those writes.
    newest: (Machine, Link),
    saves: u64,
}

/// A source of values that must never be read, because no command here needs a value.
struct Unread;

impl Values for Unread {
    type Error = ReadError;

    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        assert!(versions.is_empty());
        Ok(Vec::new())
    }
}

fn text(error: impl ToString) -> Violation {
    error.to_string()
}

fn put_register(register: usize, value: u64) -> Command {
    let (key, value) = (format!("register/{register}").into(), value.to_be_bytes().to_vec().into());
    Command::Put(PutRequest { key, value, ..PutRequest::default() })
}

/// Returns a random command that accompanies the put of the simulator's register. The command may fail.
fn other_command(operation: u64, revision: i64) -> Command {
    let mut random = Random::new(mix(operation));
    let (key, id) = (Bytes::from(format!("other/{}", random.below(12))), random.range(1..4) as i64);
    let value = vec![operation as u8; random.below(600) as usize].into();
    match random.below(10) {
        0 => Command::LeaseGrant { id, ttl: 60 },
        1 => Command::LeaseRevoke { id },
        2 => Command::Compact { revision: revision - random.below(5) as i64 },
        3 => Command::DeleteRange(DeleteRangeRequest { key, range_end: "other0".into(), prev_kv: false }),
        4 | 5 => Command::Put(PutRequest { key, value, lease: id, ..PutRequest::default() }),
        _ => Command::Put(PutRequest { key, value, ..PutRequest::default() }),
    }
}

impl Member {
    fn new(run: &Rc<Run>, founding: u64) -> Member {
        let dir = Rc::new(tempfile::tempdir().unwrap());
        let member = Member { run: run.clone(), disk: SimDisk::default(), dir, process: None };
        if founding != 0 {
            let mut machine = Machine::new(State::default());
            machine.apply(&Caller::Server, &put_register(REGISTERS - 1, founding), &mut Unread).unwrap();
            let mut receiver = Receiver::begin(&member.options(), WriteSpeed::Full).unwrap();
            receiver.add(&machine.take_effects().batch).unwrap();
            receiver.finish(Applied::default()).and_then(|()| receiver.replace()).unwrap();
        }
        member
    }

    /// Returns the options of the row files, and switches this thread to the member's disk.
    fn options(&self) -> rowfiles::Options {
        disk::switch_to(&self.disk);
        rowfiles::Options { dir: self.dir.path().join("state.rows"), fsync: true, file_bytes: 3 << 10 }
    }

    fn process(&mut self) -> &mut Process {
        disk::switch_to(&self.disk);
        self.process.as_mut().expect("the member runs")
    }

    /// Reads all rows, and checks that they equal those of every other member at the same log entry.
    fn compare(&self) -> Result<(), Violation> {
        let Process { state, files, .. } = self.process.as_ref().expect("the member runs");
        let summary = Summary::of(state, &**files).map_err(text)?;
        let mut summaries = self.run.summaries.borrow_mut();
        if state.index == 0 {
            Ok(())
        } else {
            summaries.entry(state.index).or_insert(summary).check(&summary).map_err(text)
        }
    }

    fn replace(&mut self, snapshot: &[Bytes]) -> Result<(), Violation> {
        let mut incoming = Incoming::new(Receiver::begin(&self.options(), WriteSpeed::Full).map_err(text)?);
        snapshot
            .iter()
            .try_for_each(|chunk| incoming.write(chunk))
            .and_then(|()| incoming.finish())
            .map_err(text)?;
        self.process = None;
        incoming.replace().map_err(text)
    }
}

impl Data for Member {
    fn open(&mut self, needed: u64) -> Result<raftstore::Applied, Violation> {
        self.process = None;
        let (options, files) = (self.options(), Arc::<RowFiles>::default());
        let lock = rowfiles::lock(&options.dir).map_err(text)?;
        rowfiles::remove_received(&options.dir).map_err(text)?;
        let opened = rowfiles::open(&options, &self.dir.path().join("state.db"), files.clone(), lock, needed);
        let rowfiles::Opened { writer, state, link, .. } = opened.map_err(text)?;
        let applied = raftstore::Applied { index: state.index, term: state.term };
        let newest = (Machine::new(state.clone()), link);
        self.process = Some(Process { writer, files, state, link, newest, saves: 0 });
        self.compare().map(|()| applied)
    }

    fn crash(&mut self, random: &mut Random, power_fails: bool, installing: Option<&[Bytes]>) {
        self.disk.mark_after(random.below(25) as u32);
        match installing {
            Some(snapshot) => self.replace(snapshot).unwrap(),
            None => drop(self.save()),
        }
        self.process = None;
        self.disk.rewind();
        if power_fails {
            self.disk.crash(random);
        }
    }

    fn lose(&mut self) {
        (self.process, self.disk) = (None, SimDisk::default());
    }

    fn copy(&self) -> Box<dyn Data> {
        Box::new(Member {
            run: self.run.clone(),
            disk: self.disk.copy(),
            dir: self.dir.clone(),
            process: None,
        })
    }

    fn evaluate(&mut self, term: u64, effect: Effect) -> Bytes {
        let (machine, link) = &mut self.process().newest;
        machine.state.term = term;
        machine
            .apply(&Caller::Server, &put_register(effect.register.into(), effect.after), &mut Unread)
            .unwrap();
        let other = other_command(effect.operation, machine.state.revision);
        machine.apply(&Caller::Server, &other, &mut Unread).ok();
        let batch = machine.take_effects().batch;
        let encoded = batch.encode_after(LEVEL, Some(*link));
        *link = link.after(&batch, &encoded);
        encoded
    }

    fn roll_back(&mut self) {
        let process = self.process();
        process.newest = (Machine::new(process.state.clone()), process.link);
    }

    fn absorb(
        &mut self,
        raftstore::Applied { index, term }: raftstore::Applied,
        effects: Bytes,
    ) -> Result<(), Violation> {
        let Process { writer, state, link, .. } = self.process();
        let (batch, follows) = Batch::decode_linked(effects.clone(), LEVEL).map_err(text)?;
        link.check(&batch, follows).map_err(|error| format!("entry {index}: {error}"))?;
        *link = link.after(&batch, &effects);
        state.absorb(&batch);
        state.index = index;
        writer.store(&[Arc::new(batch)], Applied { index, term }, link.checksum).map_err(text)?;
        writer.rotate(|| state.records()).map_err(text)?;
        self.compare()
    }

    fn values(&self) -> Result<[u64; REGISTERS], Violation> {
        let Process { state, files, .. } = self.process.as_ref().expect("the member runs");
        let mut values = [0; REGISTERS];
        for (register, value) in values.iter_mut().enumerate() {
            if let Some(version) = state.get(format!("register/{register}").as_bytes()) {
                let bytes = files.load(&[version]).map_err(text)?;
                *value = u64::from_be_bytes(bytes[0][..].try_into().map_err(text)?);
            }
        }
        Ok(values)
    }

    fn save(&mut self) -> u64 {
        let Process { writer, state, files, saves, .. } = self.process();
        let garbage = Garbage { upto: state.compact_revision, covered: Location::MAX, before: Location::MAX };
        state.collect(garbage, usize::MAX, |locations| writer.remove(locations).unwrap());
        writer.wait_for_syncs();
        let before = files.size().allocated;
        *saves += 1;
        if saves.is_multiple_of(4) {
            writer.set_garbage_apart(|| state.records()).and_then(|()| writer.defragment()).unwrap();
        } else {
            writer.release_space().unwrap();
        }
        let (has_shrunk, synced) = (files.size().allocated < before, writer.synced());
        *self.run.rewrites.borrow_mut() += u64::from(has_shrunk);
        synced
    }

    fn snapshot(&self) -> Result<Vec<Bytes>, Violation> {
        let Process { state, files, .. } = self.process.as_ref().expect("the member runs");
        let pin = Pins::default().take(0, Instant::now(), None);
        let mut outgoing = Outgoing::new(Arc::new(state.clone()), pin, files.clone());
        std::iter::from_fn(|| outgoing.next().map_err(text).transpose()).collect()
    }

    fn install(&mut self, snapshot: &[Bytes]) -> Result<(), Violation> {
        *self.run.installations.borrow_mut() += 1;
        self.replace(snapshot).and_then(|()| self.open(0)).map(drop)
    }
}

#[test]
fn real_stores_keep_their_promises_under_trouble() {
    let first = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    let seeds = if std::env::var_os("K0S_TEST_LONG").is_some() { SEEDS_LONG } else { SEEDS };
    let (mut rewrites, mut installations, mut crashes) = (0, 0, 0);
    for seed in first..first + seeds {
        let half_dead = seed.is_multiple_of(5).then(|| Plan::half_dead(seed));
        for plan in [Plan::new(seed), Plan::harsh(seed)].into_iter().chain(half_dead) {
            let run = Rc::<Run>::default();
            let report = sim::run_with(&plan, None, &|founding| Some(Box::new(Member::new(&run, founding))));
            crashes +=
                report.unwrap_or_else(|violation| panic!("{violation}\n{plan}\nreplay: SEED={seed}")).crashes;
            rewrites += *run.rewrites.borrow();
            installations += *run.installations.borrow();
        }
    }
    assert!(
        rewrites > seeds && installations > seeds / 4 && crashes > seeds,
        "{rewrites} {installations} {crashes}"
    );
}
