//! The digest with which the initial members of a raft group check that they all begin with the same data.

use crate::backend::interface::{ReadError, RowReader};
use crate::backend::kept::{KeptRows, PIECE_BYTES_MAX};
use crate::batch::{Record, RowRef, Version};
use crate::mvcc::State;
use crc32c::crc32c_append;
use raftstore::membership::Lineage;

/// Computes the digest by reading all rows. The digest includes the rows' locations, because batches refer to rows by location.
pub fn digest(state: &State, reader: &dyn RowReader) -> Result<u64, ReadError> {
    let records = |state: &State| -> Vec<Record> {
        state.records().into_iter().filter(|record| !matches!(record, Record::PeerUrls(_))).collect()
    };
    let new = State::default();
    if state.link() == new.link() && records(state) == records(&new) {
        return Ok(Lineage::EMPTY);
    }
    let mut checksum = crc32c::crc32c(&state.next_location.to_be_bytes());
    for stored in records(state).iter().map(Record::to_stored) {
        checksum = crc32c_append(crc32c_append(checksum, &stored.key), &stored.value.unwrap_or_default());
    }
    let mut add = |RowRef { version, key, value, .. }: RowRef<'_>| {
        let Version { location, mod_revision, version, lease, .. } = version;
        let numbers = [location as i64, mod_revision, version, lease, key.len() as i64].map(i64::to_be_bytes);
        checksum = [numbers.as_flattened(), key, value].into_iter().fold(checksum, crc32c_append);
    };
    let mut pass = KeptRows::default();
    while pass.visit(state, reader, PIECE_BYTES_MAX, &mut add)? {}
    // Setting the highest bit keeps a digest distinct from special values such as `Lineage::EMPTY`.
    Ok(1 << 63 | (state.revision as u64) << 32 | u64::from(checksum))
}
