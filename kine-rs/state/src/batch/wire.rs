//! The encoding of a batch for logs and other members: protobuf, so that a newer release can add fields.
//!
//! Records travel in the encoding they are stored in. A release that does not know a kind of record refuses the whole batch;
//! new kinds are written only when every member knows them.
//!
//! A batch of many rows has *short keys*: each key omits the prefix that it shares with the previous key. This lets the
//! tombstones of a million keys fit into one log entry.

use super::{
    Answered, Batch, Bucket, Link, MalformedRecord, Record, RequestId, Row, SessionChange, StoredRecord,
    Version,
};
use crate::threshold::Threshold;
use bytes::Bytes;
use prost::Message;

/// A batch with at least this many rows has short keys. Only a command that changes many keys at once writes so many rows.
const SHORT_KEYS_ROWS: Threshold = Threshold::new(10_000, 50);
/// `LEVEL` of the first release that can read short keys.
const SHORT_KEYS_LEVEL: u32 = 3;
/// Name of the marker record at the end of a batch with short keys. Releases that can't read short keys don't know this record
/// either, so they refuse the batch.
const SHORT_KEYS: &[u8] = b"short_keys";

/// Upper bound for the encoded size of a tombstone without its key: the tags, lengths and numbers.
const ROW_BYTES: usize = 28;
/// Protobuf tag of `WireBatch::rows`.
const ROWS_TAG: u32 = 3;

#[derive(Debug, thiserror::Error)]
pub enum MalformedBatch {
    #[error("the batch is not valid protobuf: {0}")]
    Protobuf(#[from] prost::DecodeError),
    #[error(transparent)]
    Record(#[from] MalformedRecord),
    #[error("bucket {bucket} has a record that this release does not know; update this member")]
    UnknownRecord { bucket: i64 },
    #[error("a prefix-compressed key is invalid: its shared prefix is longer than the previous key")]
    ShortKey,
    #[error("the first row of the batch has the number {0}, which is too high to be valid")]
    Location(u64),
}

#[derive(Clone, PartialEq, Message)]
struct WireBatch {
    #[prost(uint64, tag = "1")]
    term: u64,
    /// Location of the first row; the others follow without a gap.
    #[prost(uint64, tag = "2")]
    first_location: u64,
    #[prost(message, repeated, tag = "3")]
    rows: Vec<WireRow>,
    #[prost(message, repeated, tag = "4")]
    records: Vec<WireRecord>,
    #[prost(message, repeated, tag = "5")]
    sessions: Vec<WireSession>,
    #[prost(message, repeated, tag = "6")]
    answered: Vec<WireAnswered>,
    #[prost(message, optional, tag = "7")]
    follows: Option<Link>,
}

#[derive(Clone, PartialEq, Message)]
struct WireAnswered {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(uint64, tag = "2")]
    number: u64,
    #[prost(bytes = "bytes", tag = "3")]
    reply: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct WireRow {
    #[prost(int64, tag = "1")]
    mod_revision: i64,
    #[prost(int64, tag = "2")]
    create_revision: i64,
    #[prost(int64, tag = "3")]
    version: i64,
    #[prost(int64, tag = "4")]
    lease: i64,
    #[prost(int64, tag = "5")]
    sub: i64,
    #[prost(bytes = "bytes", tag = "6")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "7")]
    value: Bytes,
    /// Length of the prefix that the key shares with the previous key, and that `key` omits.
    #[prost(uint32, tag = "8")]
    shared: u32,
}

#[derive(Clone, PartialEq, Message)]
struct WireRecord {
    #[prost(int64, tag = "1")]
    bucket: i64,
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
    #[prost(bytes = "vec", optional, tag = "3")]
    value: Option<Vec<u8>>,
}

fn short_keys() -> WireRecord {
    WireRecord { bucket: Bucket::Meta as i64, key: SHORT_KEYS.to_vec(), value: None }
}

/// A change of login sessions. With a token, it starts a session. Without a token, it ends the sessions of `user`, or those of
/// all users if `user` is `None`.
#[derive(Clone, PartialEq, Message)]
struct WireSession {
    #[prost(string, optional, tag = "1")]
    token: Option<String>,
    #[prost(string, optional, tag = "2")]
    user: Option<String>,
}

fn shared_bytes(before: &[u8], key: &[u8]) -> usize {
    before.iter().zip(key).take_while(|(one, other)| one == other).count()
}

/// Restores the omitted prefixes of short keys.
fn lengthen(rows: &mut [WireRow]) -> Result<(), MalformedBatch> {
    let mut before = Bytes::new();
    for row in rows {
        let shared = before.get(..row.shared as usize).ok_or(MalformedBatch::ShortKey)?;
        row.key = [shared, &row.key].concat().into();
        before = row.key.clone();
    }
    Ok(())
}

impl Batch {
    /// Upper bound for the size of the tombstones of these keys, when they are encoded for `level`.
    pub fn tombstones_bytes(keys: &[Bytes], level: u32) -> usize {
        let are_short = level >= SHORT_KEYS_LEVEL && keys.len() >= SHORT_KEYS_ROWS.get();
        let pairs = keys.windows(2).filter(|_| are_short);
        let shared: usize = pairs.map(|pair| shared_bytes(&pair[0], &pair[1])).sum();
        keys.iter().map(|key| ROW_BYTES + key.len()).sum::<usize>() - shared
    }

    /// The encoding that every release can read.
    pub fn encode(&self) -> Bytes {
        self.encode_for(1)
    }

    /// The encoding for members that know the kinds of records up to `level`.
    pub fn encode_for(&self, level: u32) -> Bytes {
        self.encode_after(level, None)
    }

    /// Like `encode_for`, but includes the link to the history that the batch continues. Older releases ignore the link.
    pub fn encode_after(&self, level: u32, follows: Option<Link>) -> Bytes {
        let record = |record: &Record| {
            let StoredRecord { bucket, key, value } = record.to_stored();
            WireRecord { bucket, key, value }
        };
        let session = |session: &SessionChange| match session.clone() {
            SessionChange::Begin { token, user } => WireSession { token: Some(token), user: Some(user) },
            SessionChange::End { user } => WireSession { token: None, user: Some(user) },
            SessionChange::EndAll => WireSession::default(),
        };
        let answered = |Answered { request, reply }: &Answered| WireAnswered {
            member: request.member,
            number: request.number,
            reply: reply.clone(),
        };
        let head = WireBatch {
            term: self.term,
            first_location: self.rows.first().map_or(0, |row| row.version.location),
            ..WireBatch::default()
        };
        let mut tail = WireBatch {
            records: self.records.iter().map(record).collect(),
            sessions: self.sessions.iter().map(session).collect(),
            answered: self.answered.iter().map(answered).collect(),
            follows,
            ..WireBatch::default()
        };
        let are_short = level >= SHORT_KEYS_LEVEL && SHORT_KEYS_ROWS.is_reached(self.rows.len());
        tail.records.extend(are_short.then(short_keys));
        // Concatenated protobuf messages decode as one, so the rows need not be gathered in one message first.
        let rows_bytes: usize = self.rows.iter().map(|row| ROW_BYTES + row.key.len() + row.value.len()).sum();
        let mut out = Vec::with_capacity(head.encoded_len() + rows_bytes + tail.encoded_len());
        head.encode_raw(&mut out);
        let mut before = &[][..];
        for Row { sub, key, version, value } in &self.rows {
            let shared = if are_short { shared_bytes(std::mem::replace(&mut before, key), key) } else { 0 };
            let row = WireRow {
                mod_revision: version.mod_revision,
                create_revision: version.create_revision,
                version: version.version,
                lease: version.lease,
                sub: *sub,
                key: key.slice(shared..),
                value: value.clone(),
                shared: shared as u32,
            };
            prost::encoding::message::encode(ROWS_TAG, &row, &mut out);
        }
        tail.encode_raw(&mut out);
        out.shrink_to_fit();
        out.into()
    }

    /// Decodes a batch with records up to `level`. The level is `LEVEL`, unless this member imitates an older release.
    /// The keys and values of the batch are slices of `bytes`.
    pub fn decode(bytes: Bytes, level: u32) -> Result<Batch, MalformedBatch> {
        Batch::decode_linked(bytes, level).map(|(batch, _)| batch)
    }

    /// Like `decode`, but also returns the link to the history that the batch continues, if the batch has a link.
    pub fn decode_linked(bytes: Bytes, level: u32) -> Result<(Batch, Option<Link>), MalformedBatch> {
        let batch = WireBatch::decode(bytes)?;
        let WireBatch { term, first_location, mut rows, mut records, sessions, answered, follows } = batch;
        if first_location.checked_add(rows.len() as u64 + 1).is_none() {
            return Err(MalformedBatch::Location(first_location));
        }
        if level >= SHORT_KEYS_LEVEL && records.last() == Some(&short_keys()) {
            records.pop();
            lengthen(&mut rows)?;
        }
        let row = |(location, row): (u64, WireRow)| Row {
            sub: row.sub,
            version: Version {
                mod_revision: row.mod_revision,
                create_revision: row.create_revision,
                version: row.version,
                lease: row.lease,
                location,
                value_len: row.value.len() as u32,
            },
            key: row.key,
            value: row.value,
        };
        let record = |WireRecord { bucket, key, value }| {
            Record::from_stored(&StoredRecord { bucket, key, value })?
                .filter(|record| record.level() <= level)
                .ok_or(MalformedBatch::UnknownRecord { bucket })
        };
        let session = |session| match session {
            WireSession { token: Some(token), user } => {
                SessionChange::Begin { token, user: user.unwrap_or_default() }
            }
            WireSession { token: None, user: Some(user) } => SessionChange::End { user },
            WireSession { token: None, user: None } => SessionChange::EndAll,
        };
        let answer = |WireAnswered { member, number, reply }| Answered {
            request: RequestId { member, number },
            reply,
        };
        let batch = Batch {
            term,
            rows: (first_location..).zip(rows).map(row).collect(),
            records: records.into_iter().map(record).collect::<Result<_, _>>()?,
            sessions: sessions.into_iter().map(session).collect(),
            answered: answered.into_iter().map(answer).collect(),
        };
        Ok((batch, follows))
    }
}

#[cfg(test)]
mod tests {
    use super::super::LEVEL;
    use super::*;

    fn batch() -> Batch {
        let row = |location, key: &'static str, value: &'static str, version| Row {
            sub: location as i64 - 10,
            key: key.into(),
            version: Version {
                mod_revision: 8,
                create_revision: 3,
                version,
                lease: -4,
                location,
                value_len: value.len() as u32,
            },
            value: value.into(),
        };
        Batch {
            term: 5,
            rows: vec![row(10, "a", "one", 1), row(11, "b", "", 0)],
            records: vec![Record::LeaseGranted { id: -4, ttl_seconds: 60 }, Record::Downgrade(None)],
            sessions: vec![
                SessionChange::Begin { token: "t".into(), user: "alice".into() },
                SessionChange::End { user: "bob".into() },
                SessionChange::EndAll,
            ],
            answered: vec![Answered { request: RequestId { member: 3, number: 9 }, reply: "reply".into() }],
        }
    }

    #[test]
    fn a_batch_is_decoded_as_it_was_encoded() {
        assert_eq!(Batch::decode(batch().encode(), LEVEL).unwrap(), batch());
        assert_eq!(Batch::decode(Batch::default().encode(), LEVEL).unwrap(), Batch::default());
    }

    #[test]
    fn a_batch_with_an_unknown_record_is_refused_as_a_whole() {
        let unknown = WireRecord { bucket: 0, key: b"from the future".to_vec(), value: None };
        let bytes = WireBatch { records: vec![unknown], ..WireBatch::default() }.encode_to_vec();
        assert!(matches!(
            Batch::decode(bytes.into(), LEVEL),
            Err(MalformedBatch::UnknownRecord { bucket: 0 })
        ));
        let checkpoint = Record::LeaseCheckpoint { id: 1, ttl_seconds: 9, left_seconds: 8 };
        let newer = Batch { records: vec![checkpoint], ..Batch::default() }.encode();
        assert!(matches!(Batch::decode(newer, 1), Err(MalformedBatch::UnknownRecord { bucket: 1 })));
    }

    #[test]
    fn the_tombstones_of_a_million_keys_fit_into_an_entry_of_the_log() {
        const PART: usize = 10;
        let tombstone = |n: usize| {
            // The keys have a random suffix, like the names of Kubernetes events.
            let end = (n as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let key = format!("/registry/events/default/nginx-7d8b49557c-{:05}.{end:016x}", n / 10);
            let version = Version { mod_revision: 1 << 30, location: 1 + n as u64, ..Version::default() };
            Row { sub: n as i64, key: key.into(), version, value: Bytes::new() }
        };
        let rows = (0..1_000_000 / PART).map(tombstone).collect();
        let records = vec![Record::LeaseRevoked { id: 7 }];
        let batch = Batch { rows, records, ..Batch::default() };
        let bytes = batch.encode_for(LEVEL);
        let keys: Vec<Bytes> = batch.rows.iter().map(|row| row.key.clone()).collect();
        let at_most = Batch::tombstones_bytes(&keys, LEVEL);
        assert!(
            bytes.len() <= at_most && at_most * PART < raftstore::log::ENTRY_BYTES_MAX,
            "{at_most} bytes"
        );
        assert!(Batch::decode(bytes.clone(), LEVEL).unwrap() == batch);
        // Members of earlier releases get unshortened keys, and they refuse a batch with short keys.
        assert!(matches!(Batch::decode(bytes, 2), Err(MalformedBatch::UnknownRecord { bucket: 0 })));
        assert!(Batch::decode(batch.encode_for(2), 2).unwrap() == batch);
    }

    #[test]
    fn no_bytes_make_decoding_panic() {
        let bytes = batch().encode();
        for at in 0..bytes.len() {
            let mut damaged = bytes.to_vec();
            damaged[at] ^= 0xff;
            drop(Batch::decode(damaged.into(), LEVEL));
            drop(Batch::decode(bytes.slice(..at), LEVEL));
        }
    }
}
