//! The header, checksums and encoding of one log record. docs/internals/formats/raft-log.md lists them byte by byte.
//!
//! Each record has a checksum whose seed belongs to one segment file of one member, and it repeats the checksum of the previous
//! record. So a record left over from an earlier use of the file is never taken for a new record, and a missing record is
//! noticed. This file does no input or output.

use bytes::{Buf, BufMut, Bytes};

/// Size of a record's header in bytes.
pub const HEADER_BYTES: usize = 40;

/// Kind of a record. The numbers are part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// An entry with a payload of the state machine. The first entry of a new leader has an empty payload.
    Entry = 1,
    /// An entry with a membership change.
    Change = 2,
    /// Term, vote and commit index.
    Vote = 3,
    /// The log begins after this index. The records after it stay valid.
    Start = 4,
    /// A snapshot of this index replaced the state: every entry before this record is void.
    Reset = 5,
    /// A snapshot of this index has been received, and the state machine is about to install it.
    Incoming = 6,
    /// Entries up to this index were lost to damage. The member must not vote before it has them again.
    Quarantine = 7,
}

impl Kind {
    fn from_number(number: u8) -> Option<Kind> {
        let kinds = [
            Kind::Entry,
            Kind::Change,
            Kind::Vote,
            Kind::Start,
            Kind::Reset,
            Kind::Incoming,
            Kind::Quarantine,
        ];
        kinds.into_iter().find(|kind| *kind as u8 == number)
    }

    pub fn is_entry(self) -> bool {
        matches!(self, Kind::Entry | Kind::Change)
    }
}

/// Content of a record. The meaning of `term` and `index` depends on the [`Kind`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub kind: Kind,
    pub term: u64,
    pub index: u64,
    pub payload: Bytes,
}

/// Header of a record as it lies in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Checksum of this header, which covers the payload's checksum.
    pub checksum: u32,
    /// Checksum of the header before this one, also across files.
    pub previous: u32,
    pub payload_checksum: u32,
    pub payload_bytes: u32,
    /// Offset in the file at which this record's batch begins. Everything before that offset was durable when the batch was written.
    pub batch: u32,
    pub kind: Kind,
    pub term: u64,
    pub index: u64,
}

impl Header {
    /// Reads the record header at the beginning of `bytes`. Returns `None` if it is not valid for the segment's checksum `seed`.
    pub fn read(seed: u32, bytes: &[u8]) -> Option<Header> {
        let mut rest = bytes.get(..HEADER_BYTES)?;
        let kind = Kind::from_number(rest[20]).filter(|_| rest[21..24] == [0; 3])?;
        let checksum = rest.get_u32_le();
        if checksum != crc32c::crc32c_append(seed, rest) {
            return None;
        }
        let previous = rest.get_u32_le();
        let payload_checksum = rest.get_u32_le();
        let payload_bytes = rest.get_u32_le();
        let batch = rest.get_u32_le();
        rest.advance(4);
        let (term, index) = (rest.get_u64_le(), rest.get_u64_le());
        // Refuse an index above `i64::MAX`. No real log gets that long, and incrementing such an index could overflow.
        let is_reachable = matches!(kind, Kind::Vote | Kind::Quarantine) || index <= i64::MAX as u64;
        is_reachable.then_some(Header {
            checksum,
            previous,
            payload_checksum,
            payload_bytes,
            batch,
            kind,
            term,
            index,
        })
    }

    /// Size of the whole record: header, payload and padding.
    pub fn record_bytes(&self) -> usize {
        record_bytes(self.payload_bytes as usize)
    }
}

/// Size of a record with a payload of this size. Records begin at multiples of eight.
pub fn record_bytes(payload_bytes: usize) -> usize {
    (HEADER_BYTES + payload_bytes).next_multiple_of(8)
}

impl Record {
    /// Appends the record to `buffer` and returns the checksum of its header, which the next record repeats.
    pub fn write(&self, seed: u32, previous: u32, batch: u32, buffer: &mut Vec<u8>) -> u32 {
        let start = buffer.len();
        buffer.reserve(record_bytes(self.payload.len()));
        buffer.put_u32_le(0);
        buffer.put_u32_le(previous);
        buffer.put_u32_le(crc32c::crc32c(&self.payload));
        buffer.put_u32_le(u32::try_from(self.payload.len()).expect("payloads are below ENTRY_BYTES_MAX"));
        buffer.put_u32_le(batch);
        buffer.put_slice(&[self.kind as u8, 0, 0, 0]);
        buffer.put_u64_le(self.term);
        buffer.put_u64_le(self.index);
        let checksum = crc32c::crc32c_append(seed, &buffer[start + 4..]);
        buffer[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
        buffer.put_slice(&self.payload);
        buffer.resize(start + record_bytes(self.payload.len()), 0);
        checksum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_only_with_the_seed_of_its_segment() {
        let record = Record { kind: Kind::Entry, term: 7, index: 300, payload: Bytes::from_static(b"hello") };
        let mut buffer = Vec::new();
        let checksum = record.write(1, 2, 64, &mut buffer);
        assert_eq!(buffer.len(), 48);
        let header = Header::read(1, &buffer).unwrap();
        assert_eq!((header.checksum, header.previous, header.batch), (checksum, 2, 64));
        assert_eq!((header.kind, header.term, header.index, header.payload_bytes), (Kind::Entry, 7, 300, 5));
        assert_eq!(Header::read(2, &buffer), None);
    }
}
