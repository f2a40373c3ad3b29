//! A cluster of three members for tests of the machine. Messages arrive at once, but snapshots only when the test delivers them.

use super::{Applied, Machine, Position, Settings, Stall, Write};
use crate::event::{Event, Install};
use crate::log::Log;
use crate::membership::Member;
use crate::sim::disk::{SimDisk, SimFile};
use crate::snapshot::SnapshotSink;
use crate::start::{Prepared, Start, prepare};
use bytes::Bytes;
use raft::eraftpb::EntryType;
use std::any::Any;
use std::collections::BTreeMap;
use std::io;

pub fn member(id: u64) -> Member {
    Member { id, name: id.to_string(), peer_urls: vec![id.to_string()], ..Member::default() }
}

pub fn settings(id: u64) -> Settings {
    Settings {
        id,
        election_ticks: 10,
        run: 1,
        log_bytes_kept: 10 * ENTRY_BYTES,
        purge_bytes: ENTRY_BYTES,
        message_bytes: 1 << 20,
        learners_max: 1,
        connected_ticks: None,
        founding: 0,
    }
}

const ENTRY_BYTES: usize = 1000;

/// A test cluster. After [`Cluster::new`], member 1 is the leader.
pub struct Cluster {
    pub members: Vec<(Machine<SimFile>, Log<SimDisk>)>,
    pub disks: Vec<SimDisk>,
    /// For each stalled member, the part that is stalled. With [`Stall::Links`], the member's large messages are lost.
    pub stalls: BTreeMap<u64, Stall>,
    /// Writes that wait for a disk that hangs.
    hanging: BTreeMap<u64, Write>,
    /// The member that can't be reached.
    pub away: u64,
    /// Snapshots that were sent and have not arrived, with their receivers.
    pub snapshots: Vec<(u64, Position)>,
}

fn start(settings: Settings, disk: &SimDisk) -> (Machine<SimFile>, Log<SimDisk>) {
    let start = Start::Found { id: settings.id, members: (1..=3).map(member).collect() };
    let Prepared { log, contents, .. } = prepare(disk.clone(), &start, 8 << 10).unwrap();
    (Machine::new(settings, contents, Applied::default()).unwrap(), log)
}

impl Cluster {
    pub fn without_leader(connected_ticks: Option<u64>) -> Cluster {
        Cluster::with(|id| Settings { connected_ticks, ..settings(id) })
    }

    /// Creates a cluster without a leader. `founding` has the digests of the members' initial states. Each value of `run` gives
    /// the cluster's history a different name (see `Lineage`).
    pub fn founded_on(founding: [u64; 3], run: u64) -> Cluster {
        Cluster::with(|id| Settings { founding: founding[id as usize - 1], run, ..settings(id) })
    }

    fn with(settings: impl Fn(u64) -> Settings) -> Cluster {
        let disks: Vec<SimDisk> = (1..=3).map(|_| SimDisk::default()).collect();
        let members = (1..).zip(&disks).map(|(id, disk)| start(settings(id), disk)).collect();
        let (stalls, hanging) = Default::default();
        Cluster { members, disks, stalls, hanging, away: 0, snapshots: Vec::new() }
    }

    /// Starts a member anew on this disk, with a state that has applied nothing.
    pub fn restart(&mut self, id: u64, disk: &SimDisk) {
        self.members[id as usize - 1] = start(Settings { run: 9, ..settings(id) }, disk);
    }

    pub fn new(connected_ticks: Option<u64>) -> Cluster {
        let mut cluster = Cluster::without_leader(connected_ticks);
        cluster.machine(1).campaign();
        cluster.settle();
        cluster.machine(1).connected(2, String::new());
        cluster.machine(1).connected(3, String::new());
        cluster
    }

    pub fn machine(&mut self, id: u64) -> &mut Machine<SimFile> {
        &mut self.members[id as usize - 1].0
    }

    pub fn settle(&mut self) {
        loop {
            let mut messages = Vec::new();
            for (id, (machine, log)) in (1..).zip(&mut self.members) {
                machine.turn();
                while let Some(write) = self.hanging.remove(&id).or_else(|| machine.take_write()) {
                    if self.stalls.get(&id) == Some(&Stall::Disk) {
                        self.hanging.insert(id, write);
                        break;
                    }
                    machine.written(log.perform(write).unwrap());
                }
                messages.extend(machine.take_messages());
                for to in machine.take_snapshot_requests() {
                    machine.offer_snapshot(to, Some(machine.status().delivered));
                }
                self.snapshots.extend(machine.take_departures());
            }
            if messages.is_empty() {
                break;
            }
            messages.retain(|message| ![message.from, message.to].contains(&self.away));
            messages.retain(|message| {
                let is_large = message.context.len() >= ENTRY_BYTES
                    || message.entries.iter().any(|entry| entry.data.len() >= ENTRY_BYTES);
                !is_large || self.stalls.get(&message.from) != Some(&Stall::Links)
            });
            for message in messages {
                if let Some((machine, _)) = self.members.get_mut(message.to as usize - 1) {
                    machine.receive(message);
                }
            }
        }
    }

    pub fn pass(&mut self, ticks: u64) {
        for _ in 0..ticks {
            for (id, (machine, _)) in (1..).zip(&mut self.members) {
                machine.state_machine_works(self.stalls.get(&id) != Some(&Stall::StateMachine));
                machine.tick();
            }
            self.settle();
        }
    }

    /// Makes the leader append entries, and reports them as durable. The log keeps only about ten of them.
    pub fn write(&mut self, leader: u64, entries: usize) {
        for _ in 0..entries {
            let entry = Bytes::from_static(&[7; ENTRY_BYTES]);
            self.machine(leader).propose(EntryType::EntryNormal, entry).expect("the member leads");
            self.settle();
            let delivered = self.machine(leader).status().delivered;
            self.machine(leader).durable(delivered);
        }
        self.settle();
    }

    /// Delivers a snapshot. The receiver keeps installing it until the test calls [`Machine::installed`].
    pub fn arrive(&mut self, from: u64, (to, at): (u64, Position)) {
        let Position { index, term, membership } = at;
        let leader_term = self.machine(from).status().term;
        let install = Install { index, term, membership, snapshot: Box::new(Nothing(index)) };
        self.machine(to).receive_snapshot(from, leader_term, install);
        self.settle();
    }

    /// Index of the snapshot that a member has begun to install since the last call, if any.
    pub fn installs(&mut self, id: u64) -> Option<u64> {
        let installs = |event| if let Event::Install(install) = event { Some(install.index) } else { None };
        self.machine(id).take_events().into_iter().find_map(installs)
    }
}

/// An empty snapshot that has only its index.
struct Nothing(u64);

impl SnapshotSink for Nothing {
    fn write(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn index(&self) -> u64 {
        self.0
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
