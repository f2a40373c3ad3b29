//! Exact model of a store: every version of every key since the last compaction, and the leases.
//!
//! Invariant: `changes` lists all versions from the compact revision on, in the order of their events. The model has no I/O and
//! no randomness. It uses plain vectors, so that it cannot share a bug with the store's trees.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use proto::etcdserverpb::response_op::Response as Reply;
use proto::etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse, ResponseOp, TxnResponse};
use proto::mvccpb::event::EventType;
use proto::mvccpb::{Event, KeyValue};

use super::data::{Data, Key, Span, Value};
use super::write::{NO_LEASE, Operation, Write};

/// A revision after all others.
const LATEST: i64 = i64::MAX;

/// One version of a key, or its deletion.
#[derive(Clone, Copy, Default)]
pub struct Row {
    create_revision: i64,
    pub mod_revision: i64,
    /// 0 for a deletion.
    version: i64,
    lease: i64,
    pub value: Value,
}

#[derive(Clone, Copy)]
pub struct Change {
    pub revision: i64,
    pub key: Key,
}

#[derive(Clone)]
pub struct Lease {
    pub ttl_seconds: i64,
    pub keys: BTreeSet<Key>,
}

/// The first change that a write makes. The test looks for this change to find out whether a store has applied the write.
#[derive(Clone, Copy)]
pub enum Witness {
    Put(Key),
    Deleted(Key),
}

#[derive(Clone)]
pub struct Model {
    data: Data,
    /// Rows of each key, oldest first.
    rows: Vec<Vec<Row>>,
    changes: Vec<Change>,
    pub leases: BTreeMap<i64, Lease>,
    pub revision: i64,
    /// 0 before the first compaction.
    pub compact_revision: i64,
    /// Number of keys that exist, and the size of their values.
    pub keys: usize,
    pub bytes: u64,
}

impl Model {
    pub fn new(data: Data) -> Self {
        Self {
            rows: vec![Vec::new(); data.all().len()],
            data,
            changes: Vec::new(),
            leases: BTreeMap::new(),
            revision: 1,
            compact_revision: 0,
            keys: 0,
            bytes: 0,
        }
    }

    /// The oldest revision that can be read.
    pub fn oldest(&self) -> i64 {
        self.compact_revision.max(1)
    }

    pub fn latest(&self, key: Key) -> Option<Row> {
        self.at(key, LATEST)
    }

    pub fn at(&self, key: Key, revision: i64) -> Option<Row> {
        let rows = &self.rows[key];
        let row = match rows.last() {
            Some(last) if last.mod_revision <= revision => *last,
            _ => rows[rows.partition_point(|row| row.mod_revision <= revision).checked_sub(1)?],
        };
        (row.version > 0).then_some(row)
    }

    /// The keys of a span that exist at a revision.
    pub fn range(&self, span: Span, revision: i64) -> Vec<(Key, Row)> {
        span.filter_map(|key| Some((key, self.at(key, revision)?))).collect()
    }

    pub fn key_value(&self, key: Key, row: Row) -> KeyValue {
        let Row { create_revision, mod_revision, version, lease, value } = row;
        let (key, value) = (self.data.name(key), self.data.bytes(value));
        KeyValue { key, create_revision, mod_revision, version, value, lease }
    }

    pub fn changes_from(&self, revision: i64) -> &[Change] {
        &self.changes[self.changes.partition_point(|change| change.revision < revision)..]
    }

    /// Returns the event of a change. As in etcd, an event at the compact revision has no previous key-value.
    pub fn event(&self, Change { revision, key }: Change) -> Event {
        let (kind, row) = match self.at(key, revision) {
            Some(row) => (EventType::Put, row),
            None => (EventType::Delete, Row { mod_revision: revision, ..Row::default() }),
        };
        let previous = self.at(key, revision - 1).filter(|_| revision > self.compact_revision);
        Event {
            r#type: kind.into(),
            kv: Some(self.key_value(key, row)),
            prev_kv: previous.map(|row| self.key_value(key, row)),
        }
    }

    /// Returns the first change that a write would make, or `None` if it would change nothing.
    pub fn witness(&self, write: &Write) -> Option<Witness> {
        let operations = if self.guard_holds(write) { &write.success } else { &write.failure };
        operations.iter().find_map(|operation| match operation {
            Operation::Put { key, .. } => Some(Witness::Put(*key)),
            Operation::Delete(span) => {
                span.clone().find(|key| self.latest(*key).is_some()).map(Witness::Deleted)
            }
            Operation::Get(_) => None,
        })
    }

    /// Carries out a write, and returns its reply without headers.
    pub fn apply(&mut self, write: &Write) -> TxnResponse {
        let succeeded = self.guard_holds(write);
        let mut responses = Vec::new();
        for operation in if succeeded { &write.success } else { &write.failure } {
            let reply = match operation {
                &Operation::Put { key, value, lease } => {
                    let previous = self.put(key, value, lease).filter(|_| write.prev_kv);
                    let prev_kv = previous.map(|row| self.key_value(key, row));
                    Reply::ResponsePut(PutResponse { header: None, prev_kv })
                }
                Operation::Delete(span) => {
                    let found = self.range(span.clone(), LATEST);
                    found.iter().for_each(|(key, _)| self.record(*key, Row::default()));
                    let prev_kvs = if write.prev_kv { self.key_values(&found) } else { Vec::new() };
                    let deleted = found.len() as i64;
                    Reply::ResponseDeleteRange(DeleteRangeResponse { header: None, deleted, prev_kvs })
                }
                Operation::Get(span) => {
                    let kvs = self.key_values(&self.range(span.clone(), LATEST));
                    let count = kvs.len() as i64;
                    Reply::ResponseRange(RangeResponse { header: None, count, kvs, more: false })
                }
            };
            responses.push(ResponseOp { response: Some(reply) });
        }
        self.end_revision();
        TxnResponse { header: None, succeeded, responses }
    }

    /// Revokes a lease, deletes its keys in key order, and returns the number of these keys.
    pub fn revoke(&mut self, lease: i64) -> usize {
        let keys = self.leases.remove(&lease).expect("only leases of the model are revoked").keys;
        keys.iter().for_each(|key| self.record(*key, Row::default()));
        self.end_revision();
        keys.len()
    }

    pub fn compact(&mut self, revision: i64) {
        for change in self.changes.iter().take_while(|change| change.revision <= revision) {
            let rows = &mut self.rows[change.key];
            rows.drain(..rows.partition_point(|row| row.mod_revision <= revision) - 1);
        }
        self.changes.drain(..self.changes.partition_point(|change| change.revision < revision));
        self.compact_revision = revision;
    }

    pub fn key_values(&self, found: &[(Key, Row)]) -> Vec<KeyValue> {
        found.iter().map(|(key, row)| self.key_value(*key, *row)).collect()
    }

    fn guard_holds(&self, write: &Write) -> bool {
        write
            .guard
            .is_none_or(|(key, revision)| self.latest(key).unwrap_or_default().mod_revision == revision)
    }

    /// Returns the previous row.
    fn put(&mut self, key: Key, value: Value, lease: i64) -> Option<Row> {
        let previous = self.latest(key);
        let before = previous.unwrap_or(Row { create_revision: self.revision + 1, ..Row::default() });
        self.record(key, Row { version: before.version + 1, lease, value, ..before });
        previous
    }

    /// Adds a row to the next revision.
    fn record(&mut self, key: Key, row: Row) {
        let revision = self.revision + 1;
        if let Some(previous) = self.latest(key) {
            assert!(previous.mod_revision < revision, "a write changes key {key} twice");
            self.keys -= 1;
            self.bytes -= u64::from(previous.value.length);
            if let Some(lease) = self.leases.get_mut(&previous.lease) {
                lease.keys.remove(&key);
            }
        }
        if row.version > 0 {
            self.keys += 1;
            self.bytes += u64::from(row.value.length);
        }
        if row.lease != NO_LEASE {
            self.leases.get_mut(&row.lease).expect("puts name leases of the model").keys.insert(key);
        }
        self.rows[key].push(Row { mod_revision: revision, ..row });
        self.changes.push(Change { revision, key });
    }

    /// A write that changes nothing gets no revision.
    fn end_revision(&mut self) {
        self.revision = self.revision.max(self.changes.last().map_or(0, |change| change.revision));
    }
}

impl fmt::Display for Model {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { keys, revision, compact_revision, .. } = self;
        write!(
            out,
            "{keys} keys, {} MB, {} leases, revision {revision}, {} changes since the compaction at {compact_revision}",
            self.bytes / 1_000_000,
            self.leases.len(),
            self.changes.len()
        )
    }
}
