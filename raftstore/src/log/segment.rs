//! One segment file of the log: its name, its header, and the scan that finds its records again after a restart.
//!
//! The scan distinguishes a torn tail from damage. The log syncs one batch before it writes the next, and every record says where
//! its batch begins. So if a later batch follows a bad record, that record had been durable and is damaged. Otherwise it belongs
//! to the last batch, which a crash may have torn, and which was never acknowledged.
//! This file works on bytes in memory and does no input or output.

use super::record::{HEADER_BYTES, Header, Kind};
use crate::rules::{Rule, broken};
use bytes::BufMut;

const MAGIC: &[u8; 8] = b"raftlog1";

/// Size of the file's header; the first record follows it.
pub const SEGMENT_HEADER_BYTES: usize = 64;

/// The member whose log this is. Both numbers are part of every checksum, so files of another member don't verify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub cluster: u64,
    pub member: u64,
}

pub fn name(sequence: u64) -> String {
    format!("{sequence:016x}.log")
}

/// Sequence number of the segment with this file name.
pub fn sequence(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".log").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

pub fn header(owner: Owner, sequence: u64) -> [u8; SEGMENT_HEADER_BYTES] {
    let mut header = Vec::with_capacity(SEGMENT_HEADER_BYTES);
    header.put_slice(MAGIC);
    header.put_u64_le(sequence);
    header.put_u64_le(owner.cluster);
    header.put_u64_le(owner.member);
    header.put_u32_le(crc32c::crc32c(&header));
    header.resize(SEGMENT_HEADER_BYTES, 0);
    header.try_into().expect("the header was resized to its length")
}

/// Returns the sequence number and the owner from a segment's header, or `None` if the bytes are not a valid header.
pub fn read_header(bytes: &[u8]) -> Option<(u64, Owner)> {
    let number =
        |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("a slice of eight bytes"));
    let intact = bytes.len() >= SEGMENT_HEADER_BYTES
        && &bytes[..8] == MAGIC
        && bytes[32..36] == crc32c::crc32c(&bytes[..32]).to_le_bytes();
    intact.then(|| (number(8), Owner { cluster: number(16), member: number(24) }))
}

/// Value that the checksums of this segment's records start from.
pub fn seed(owner: Owner, sequence: u64) -> u32 {
    crc32c::crc32c(&header(owner, sequence)[..32])
}

/// A valid record and its offset in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    pub offset: usize,
    pub header: Header,
}

/// A damaged range: its bytes were synced to disk, but no longer match their checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub offset: usize,
    pub bytes: usize,
    /// Number of valid records before the damage.
    pub after: usize,
    /// If only the payload of an entry is damaged, the index of that entry.
    pub entry: Option<u64>,
}

/// Records of one segment in their order.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Scan {
    pub records: Vec<Found>,
    /// Damage before a valid record. Damage at the end of a segment shows only as a broken checksum chain in the next segment.
    pub gaps: Vec<Gap>,
    /// First byte after the last valid record.
    pub end: usize,
    /// True if a part of a record follows `end`, which means that a crash has torn the last batch.
    pub torn: bool,
}

pub fn scan(seed: u32, bytes: &[u8]) -> Scan {
    let mut scan = Scan { end: SEGMENT_HEADER_BYTES, ..Scan::default() };
    let mut expected = None;
    loop {
        let here = record_at(seed, bytes, scan.end);
        let follows = |header: &Header| expected.is_none_or(|previous| header.previous == previous);
        match here.filter(|header| follows(header) || broken(Rule::CheckChain)) {
            Some(header) => {
                scan.records.push(Found { offset: scan.end, header });
                scan.end += header.record_bytes();
                expected = Some(header.checksum);
            }
            None if was_durable(seed, bytes, scan.end) => {
                let (offset, after) = (scan.end, scan.records.len());
                scan.end = next_record(seed, bytes, offset + 8).expect("a later record proved the damage");
                let bytes_lost = scan.end - offset;
                let only = Header::read(seed, &bytes[offset..]).filter(|header| {
                    header.kind == Kind::Entry && follows(header) && header.record_bytes() == bytes_lost
                });
                let entry = only.map(|header| header.index);
                scan.gaps.push(Gap { offset, bytes: bytes_lost, after, entry });
                expected = None;
            }
            None => {
                scan.torn = Header::read(seed, &bytes[scan.end.min(bytes.len())..]).is_some_and(|header| {
                    header.batch as usize <= scan.end
                        && expected.is_none_or(|previous| header.previous == previous)
                });
                return scan;
            }
        }
    }
}

/// The record at this offset, if its header and its payload have valid checksums.
pub fn record_at(seed: u32, bytes: &[u8], offset: usize) -> Option<Header> {
    let header = Header::read(seed, bytes.get(offset..)?)?;
    let payload = bytes.get(offset + HEADER_BYTES..offset + HEADER_BYTES + header.payload_bytes as usize)?;
    (crc32c::crc32c(payload) == header.payload_checksum).then_some(header)
}

/// Returns true if a later batch proves that the bytes at `offset` had been synced.
fn was_durable(seed: u32, bytes: &[u8], offset: usize) -> bool {
    places(bytes, offset + 8).any(|place| {
        let batch =
            u32::from_le_bytes(bytes[place + 16..place + 20].try_into().expect("a slice of four bytes"))
                as usize;
        batch > offset && batch <= place && record_at(seed, bytes, place).is_some()
    })
}

fn next_record(seed: u32, bytes: &[u8], offset: usize) -> Option<usize> {
    places(bytes, offset).find(|place| record_at(seed, bytes, *place).is_some())
}

/// Offsets at which a record could begin.
fn places(bytes: &[u8], offset: usize) -> impl Iterator<Item = usize> + '_ {
    let end = bytes.len().saturating_sub(HEADER_BYTES - 1);
    // A header has a kind from 1 to 7 and three zero bytes at offset 20. This cheap check rules out nearly all other offsets.
    (offset..end).step_by(8).filter(|place| matches!(bytes[place + 20..place + 24], [1..=7, 0, 0, 0]))
}
