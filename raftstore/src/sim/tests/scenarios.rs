//! Situations that random runs rarely reach. Each function says whether its rule holds.

use crate::event::{CommittedEntry, Event, Install, Leadership, Role, Ticket};
use crate::log::{Kind, Log, Owner, Record};
use crate::machine::{Applied, Machine, Settings, Write, quarantine_record};
use crate::membership::{Member, Membership};
use crate::sim::disk::{SimDisk, SimFile};
use crate::sim::node::Received;
use crate::sim::random::Random;
use crate::sim::state::State;
use crate::start::{Prepared, Start, begin_anew, prepare};
use crate::vfs::{Vfs, VfsFile};
use crate::wire;
use bytes::Bytes;
use prost::Message as _;

fn start(disk: &SimDisk, members: Vec<Member>) -> (Machine<SimFile>, Log<SimDisk>) {
    let start = Start::Found { id: 1, members };
    let mut prepared = prepare(disk.clone(), &start, 8 << 10).unwrap();
    if prepared.damage(Applied::default()).is_some() {
        prepared = begin_anew(disk.clone(), prepared).unwrap();
    }
    let Prepared { log, contents, .. } = prepared;
    let settings = Settings {
        id: 1,
        election_ticks: 10,
        run: 1,
        log_bytes_kept: 0,
        purge_bytes: 1 << 20,
        message_bytes: 1 << 20,
        learners_max: 1,
        connected_ticks: Some(0),
        founding: 0,
    };
    (Machine::new(settings, contents, Applied::default()).unwrap(), log)
}

/// Lets the machine work until it has nothing to write, and returns its messages and events.
fn settle(machine: &mut Machine<SimFile>, log: &mut Log<SimDisk>) -> (Vec<wire::Message>, Vec<Event>) {
    machine.turn();
    while let Some(write) = machine.take_write() {
        machine.written(log.perform(write).unwrap());
    }
    (machine.take_messages(), machine.take_events())
}

fn start_of_three(disk: &SimDisk) -> (Machine<SimFile>, Log<SimDisk>) {
    start(disk, (1..=3).map(|id| Member { id, ..Member::default() }).collect())
}

/// Starts a member and asks it for its vote in term 9. Returns whether the candidate gets it.
fn votes_for(candidate: u64, disk: &SimDisk) -> bool {
    let (mut machine, mut log) = start_of_three(disk);
    // MsgRequestVote
    let request = wire::Message {
        kind: 3,
        to: 1,
        from: candidate,
        term: 9,
        index: 5,
        log_term: 8,
        ..Default::default()
    };
    machine.receive(request);
    let (answers, _) = settle(&mut machine, &mut log);
    answers.iter().any(|answer| answer.is_vote() && !answer.reject)
}

/// A member that was restarted doesn't vote for a second candidate of the same term.
pub fn votes_once() -> bool {
    let disk = SimDisk::default();
    votes_for(2, &disk) && !votes_for(3, &disk)
}

/// A member that has lost entries doesn't vote.
pub fn votes_with_complete_log() -> bool {
    let disk = SimDisk::default();
    start_of_three(&disk).1.write(&[quarantine_record(5)]).unwrap();
    !votes_for(2, &disk)
}

/// Gives a member uncommitted entries, and crashes it while the next leader replaces them. Returns true if the old entries are
/// still uncommitted after a restart.
fn keeps_commit_index(crash: fn(Machine<SimFile>, Log<SimDisk>, wire::Message)) -> bool {
    let append = |term, commit| {
        let entry = |index| wire::Entry { term, index, change: false, data: Bytes::from_static(b"entry") };
        // MsgAppend
        let message =
            wire::Message { kind: 1, to: 1, from: term, term, log_term: 1, index: 1, ..Default::default() };
        wire::Message { entries: (2..5).map(entry).collect(), commit, ..message }
    };
    let disk = SimDisk::default();
    let (mut machine, mut log) = start_of_three(&disk);
    machine.receive(append(2, 1));
    settle(&mut machine, &mut log);
    crash(machine, log, append(3, 4));
    let status = start_of_three(&disk).0.status();
    (status.last, status.committed) == (4, 1)
}

/// The commit index does not advance if only the beginning of the replacing batch is on disk.
pub fn commits_no_entries_instead_of_torn_ones() -> bool {
    keeps_commit_index(|mut machine, mut log, replacement| {
        machine.receive(replacement);
        machine.turn();
        log.write(&machine.take_write().unwrap().records[..1]).unwrap();
    })
}

/// The commit index does not advance if the state machine has not yet installed the snapshot that replaces the entries.
pub fn commits_no_entries_instead_of_a_snapshot() -> bool {
    keeps_commit_index(|mut machine, mut log, _| {
        let membership = machine.membership();
        let applied = Applied { index: 9, term: 3 };
        let snapshot = Box::new(Received(State { applied, ..State::default() }, Vec::new()));
        machine.receive_snapshot(3, 3, Install { index: 9, term: 3, membership, snapshot });
        let write = machine.take_write().unwrap();
        machine.written(log.perform(write).unwrap());
    })
}

/// A member that has voted in a term, and lost that vote to damage, acknowledges nothing in an earlier term.
pub fn follows_no_earlier_leader() -> bool {
    const TERM: u64 = 0x0909;
    let disk = SimDisk::default();
    let members: Vec<Member> = (1..=3).map(|id| Member { id, ..Member::default() }).collect();
    let (mut machine, mut log) = start(&disk, members.clone());
    let message = wire::Message { to: 1, from: 2, term: TERM, ..Default::default() };
    machine.receive(wire::Message { kind: 3, index: 5, log_term: 8, ..message.clone() });
    settle(&mut machine, &mut log);
    log.write(&[quarantine_record(0)]).unwrap();
    let file = disk.open("0000000000000001.log").unwrap();
    let mut bytes = vec![0; 8 << 10];
    file.read_at(0, &mut bytes).unwrap();
    let vote = bytes.windows(8).position(|bytes| bytes == TERM.to_le_bytes()).unwrap();
    file.write_at(vote as u64 - 1, &[7; 9]).unwrap();

    let (mut machine, mut log) = start(&disk, members.clone());
    machine.tick();
    for from in [2, 3] {
        let context = Membership::new(members.clone()).encode_to_vec().into();
        machine.receive(wire::Message { kind: wire::TERM, index: 1, from, context, ..message.clone() });
    }
    // A heartbeat
    machine.receive(wire::Message { kind: 5, from: 3, term: TERM - 1, ..message });
    let (answers, _) = settle(&mut machine, &mut log);
    answers.iter().all(|answer| answer.term != TERM - 1)
}

/// An append that was evaluated under the leadership of an earlier term is reported as lost.
pub fn refuses_old_leadership() -> bool {
    let disk = SimDisk::default();
    let (mut machine, mut log) = start(&disk, vec![Member { id: 1, ..Member::default() }]);
    let (_, events) = settle(&mut machine, &mut log);
    let leads = events.iter().any(|event| matches!(event, Event::Role(Role::Leader(_))));
    assert!(leads, "a member that is alone leads at once");
    machine.append(Leadership { term: 1, number: 0 }, Ticket(1), Bytes::from_static(b"old"));
    let (_, events) = settle(&mut machine, &mut log);
    events.iter().any(|event| matches!(event, Event::Lost(Ticket(1))))
}

/// A learner that doesn't answer does not delay writes.
pub fn commits_without_learners() -> bool {
    let disk = SimDisk::default();
    let learner = Member { id: 2, learner: true, ..Member::default() };
    let (mut machine, mut log) = start(&disk, vec![Member { id: 1, ..Member::default() }, learner]);
    let mut leadership = None;
    for _ in 0..40 {
        machine.tick();
        let (_, events) = settle(&mut machine, &mut log);
        for event in events {
            if let Event::Role(Role::Leader(now)) = event {
                leadership = Some(now);
            }
        }
    }
    let Some(leadership) = leadership else { return false };
    machine.append(leadership, Ticket(1), Bytes::from_static(b"alone"));
    let (_, events) = settle(&mut machine, &mut log);
    events.iter().any(|event| matches!(event, Event::Committed { entry: CommittedEntry::Own(Ticket(1)), .. }))
}

/// A record of a torn batch does not come back, even if the next batch ends exactly where that record begins.
pub fn keeps_torn_records_dead() -> bool {
    let disk = SimDisk::default();
    let owner = Owner { cluster: 1, member: 1 };
    let entry =
        |index, payload: &'static [u8]| Record { kind: Kind::Entry, term: 1, index, payload: payload.into() };
    let (mut log, _) = Log::open_with(disk.clone(), owner, 8 << 10).unwrap();
    log.write(&[entry(1, b"torn one"), entry(2, b"torn two")]).unwrap();
    // The sector with the first record never reached the disk.
    let file = disk.open(&disk.names().unwrap()[0]).unwrap();
    file.write_at(64, &[0; 48]).unwrap();
    let (mut log, contents) = Log::open_with(disk.clone(), owner, 8 << 10).unwrap();
    assert!(contents.entries.is_empty());
    log.write(&[entry(1, b"new one!")]).unwrap();
    Log::open_with(disk, owner, 8 << 10).unwrap().1.entries.len() == 1
}

/// After a power failure at any step of a purge, the log opens undamaged, from either its old start or its new start.
pub fn survives_a_crash_during_a_purge() -> bool {
    const ENTRIES: u64 = 40;
    let owner = Owner { cluster: 1, member: 1 };
    let record = |kind, index, bytes| Record { kind, term: 1, index, payload: vec![0; bytes].into() };
    (0..20).all(|operations| {
        let disk = SimDisk::default();
        let (mut log, _) = Log::open_with(disk.clone(), owner, 8 << 10).unwrap();
        for index in 1..=ENTRIES {
            log.write(&[record(Kind::Entry, index, 1_000)]).unwrap();
        }
        let mut purge = Write::default();
        purge.records.push(record(Kind::Start, ENTRIES - 1, 0));
        purge.release = Some(ENTRIES - 1);
        disk.fail_after(operations);
        drop(log.perform(purge));
        disk.crash(&mut Random::new(operations.into()));
        Log::open_with(disk, owner, 8 << 10)
            .is_ok_and(|(_, contents)| contents.hole.is_none() && contents.term_at(ENTRIES) == Some(1))
    })
}
