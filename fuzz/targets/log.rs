//! Fuzzes a file of the raft log. It must open or be refused with a reason, and all entries of an opened log must be readable.
//! Nothing may panic.
//!
//! An input of even length gets correct checksums, as `docs/internals/formats/raft-log.md` defines them. An input of odd length
//! is left as it is, to represent a damaged file.

#![no_main]

use std::fs;
use std::sync::Arc;

use conformance::command::Command;
use crc32c::{crc32c, crc32c_append};
use libfuzzer_sys::fuzz_target;
use raftstore::log::{Condition, Kind, Log, Owner, Record, Vote};
use raftstore::machine::{History, Position, checkpoint, quarantine_record, vote_record};
use raftstore::membership::{Member, Membership};
use raftstore::vfs::Disk;

const SEEDS: u64 = 6;
const OWNER: Owner = Owner { cluster: 1, member: 2 };
const FILE: &str = "0000000000000001.log";
const SEGMENT_BYTES: usize = 64 << 10;
const FILE_HEADER: usize = 64;
const RECORD_HEADER: usize = 40;

fuzz_target!(init: fuzz::write(SEEDS, segment), |data: &[u8]| {
    let mut bytes = data.to_vec();
    if bytes.len().is_multiple_of(2) {
        mend(&mut bytes);
    }
    bytes.resize(bytes.len().max(SEGMENT_BYTES), 0);
    let dir = fuzz::directory();
    fs::write(dir.path().join(FILE), bytes).expect("space for a small file");
    match Log::open_with(Disk::open(dir.path()).expect("it exists"), OWNER, SEGMENT_BYTES) {
        Err(error) => assert!(!error.to_string().is_empty()),
        Ok((_, contents)) => {
            for slot in &contents.entries {
                slot.place.read().expect("an entry that was found can be read");
            }
            History::read(&contents, contents.start.index).ok();
        }
    }
});

fn mend(bytes: &mut [u8]) {
    let Some((header, mut rest)) = bytes.split_at_mut_checked(FILE_HEADER) else { return };
    let seed = crc32c(&header[..32]);
    header[32..36].copy_from_slice(&seed.to_le_bytes());
    let mut previous = None;
    while rest.len() >= RECORD_HEADER && rest[20] != 0 {
        let length = u32::from_le_bytes([rest[12], rest[13], rest[14], rest[15]]) as usize;
        let Some((record, after)) = rest.split_at_mut_checked((RECORD_HEADER + length).next_multiple_of(8))
        else {
            return;
        };
        let of_payload = crc32c(&record[RECORD_HEADER..][..length]);
        record[8..12].copy_from_slice(&of_payload.to_le_bytes());
        if let Some(previous) = previous {
            record[4..8].copy_from_slice(&u32::to_le_bytes(previous));
        }
        let checksum = crc32c_append(seed, &record[4..RECORD_HEADER]);
        record[..4].copy_from_slice(&checksum.to_le_bytes());
        (previous, rest) = (Some(checksum), after);
    }
}

/// Returns a log file with every kind of record, and with one entry for each row that these commands write.
fn segment(program: &[Command]) -> Vec<u8> {
    let dir = fuzz::directory();
    let (mut log, _) =
        Log::open_with(Disk::open(dir.path()).expect("it exists"), OWNER, SEGMENT_BYTES).expect("a new log");
    let membership = Arc::new(Membership::new(vec![Member { id: OWNER.member, ..Member::default() }]));
    let at = |kind, index| {
        checkpoint(kind, &Position { index, term: 1, membership: membership.clone() }, Condition::default())
    };
    let mut write = |records: &[Record]| drop(log.write(records).expect("space for a small file"));
    write(&[at(Kind::Reset, 1), vote_record(Vote { term: 1, member: 2, commit: 1 })]);
    write(&[Record { kind: Kind::Entry, term: 1, index: 2, payload: Default::default() }]);
    for (index, row) in (3..).zip(fuzz::batch(program).rows) {
        write(&[Record { kind: Kind::Entry, term: 1, index, payload: row.key }]);
    }
    write(&[at(Kind::Start, 2), quarantine_record(2), at(Kind::Incoming, 20)]);
    let mut bytes = fs::read(dir.path().join(FILE)).expect("it was written");
    bytes
        .truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| (last + 1).next_multiple_of(8)));
    bytes
}
