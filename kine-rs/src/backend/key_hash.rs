//! HashKV: etcd's checksum of the key space. Equal histories have equal checksums, whether etcd or this server stores them.
//!
//! The checksum is a CRC-32C over the bucket's name and then every row up to a revision, encoded as etcd would store it: a
//! revision key and the record in protobuf. Rows that compaction has made invisible are skipped, even if they are still stored.

use super::interface::ReadError;
use super::kept::Tally;
use crate::batch::RowRef;
use crate::bbolt::etcd::{KeyValueLen, RECORD_KEY_BYTES_MAX, RecordKey};
use crate::mvcc::tree::Span;
use crate::mvcc::{State, Version};
use bytes::BufMut;

/// etcd's bucket of revisions.
const BUCKET: &[u8] = b"key";

pub struct Hasher<'a> {
    state: &'a State,
    upto: i64,
    /// True if no key exists at revision `upto`, so that compaction would keep nothing. In that case etcd hashes all rows that it
    /// still stores.
    empty: bool,
    crc: u32,
    buffer: Vec<u8>,
    /// The count and hash of the rows that were added so far. Only rows that the index also lists are included.
    taken: Tally,
}

impl<'a> Hasher<'a> {
    /// Hashes what `state` has up to and including revision `upto`.
    pub fn new(state: &'a State, upto: i64) -> Self {
        Hasher { empty: state.count(Span::ALL, upto) == 0, ..Hasher::compacting(state, upto) }
    }

    /// Creates a hasher for the hash that etcd computes while it compacts `state` to revision `upto`. Unlike in `new`, the field
    /// `empty` is always false: even if no key is live, the compaction keeps at least the tombstones of revision `upto`.
    pub fn compacting(state: &'a State, upto: i64) -> Self {
        Hasher {
            state,
            upto,
            empty: false,
            crc: crc32c::crc32c(BUCKET),
            buffer: Vec::new(),
            taken: Tally::default(),
        }
    }

    /// Adds the next row, in order of location. Returns false once the rows are past `upto`.
    pub fn row(&mut self, row: &RowRef<'_>) -> bool {
        let revision = row.version.mod_revision;
        if revision > self.upto {
            return false;
        }
        if row.version.location < self.state.next_location && self.state.keeps(row.key, &row.version) {
            self.taken.add_row(row);
        }
        if revision <= self.state.compact_revision && !self.survives_compaction(row) {
            return true;
        }
        let key = record_key(&row.version, row.sub);
        self.crc = crc32c::crc32c_append(self.crc, key.encode(&mut [0; RECORD_KEY_BYTES_MAX]));
        self.buffer.clear();
        encode(row, &mut self.buffer);
        self.crc = crc32c::crc32c_append(self.crc, &self.buffer);
        true
    }

    /// True if etcd would still store this row, which is at or below the compact revision, and would include it in the hash.
    fn survives_compaction(&self, row: &RowRef<'_>) -> bool {
        let is_visible_at = |revision| {
            self.state
                .get_at(row.key, revision)
                .is_some_and(|version| version.location == row.version.location)
        };
        is_visible_at(self.upto) || (self.empty && is_visible_at(self.state.compact_revision))
    }

    /// Fails unless the rows that were added are exactly those that the index lists.
    pub fn check(&self) -> Result<(), ReadError> {
        self.taken.compare(self.state, self.upto)
    }

    pub fn finish(self) -> u32 {
        self.crc
    }
}

/// Key under which etcd stores a row.
pub fn record_key(version: &Version, sub: i64) -> RecordKey {
    RecordKey { main: version.mod_revision, sub, tombstone: version.is_tombstone() }
}

/// The fields of etcd's record for a row, without the bytes of its key and value. A tombstone's record has only the key.
pub fn record(key_len: usize, version: &Version) -> KeyValueLen {
    if version.is_tombstone() {
        return KeyValueLen { key_len, ..KeyValueLen::default() };
    }
    KeyValueLen {
        key_len,
        create_revision: version.create_revision,
        mod_revision: version.mod_revision,
        version: version.version,
        value_len: version.value_len as usize,
        lease: version.lease,
    }
}

/// Appends etcd's record of a row.
pub fn encode(row: &RowRef<'_>, out: &mut Vec<u8>) {
    record(row.key.len(), &row.version).encode(row.key, out, |out| out.put_slice(row.value));
}
