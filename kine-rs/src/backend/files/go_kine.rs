//! Converts the rows of the Go kine's table to our rows when a database is taken over. The backends do all the I/O.
//!
//! Revisions, keys, values, create revisions and the history since the last compaction stay as they are, so clients resume their
//! watches. kine does not store a key's version counter, so the counter is derived from what is left of the key's history. In
//! kine, a lease is only a number of seconds stored with a key. That number becomes both the time to live and the id of a lease.

use crate::about::TTL_MIN_SECONDS;
use crate::batch::{Record, Row, TTL_MAX_SECONDS, Version};
use crate::mvcc::FOREIGN_REVISION_MAX;
use bytes::Bytes;
use std::collections::{BTreeSet, HashMap};

/// Name of kine's table. The takeover renames it to `KEPT`.
pub const TABLE: &str = "kine";
pub const KEPT: &str = "kine_before_takeover";
/// Statement that creates a table with the name of kine's table, but with columns that no Go kine can use. Without that table, a
/// Go kine that is started by mistake would create its own table and serve an empty store, and kubelets would kill all pods. The
/// statement is valid in all supported databases.
pub const RESERVE: &str = "CREATE TABLE IF NOT EXISTS kine (reserved INTEGER PRIMARY KEY)";
/// Name of the row whose `prev_revision` is kine's compact revision. The row is not a client's key.
const COMPACT_ROW: &[u8] = b"compact_rev_key";
/// Name under which kine stores the key that kube-apiserver calls `compact_rev_key`. The stored value is `version|value`.
const APISERVER_KEY: &[u8] = b"compact_rev_key_apiserver";

/// The reason why this table is not a valid table of the Go kine.
#[derive(Debug, thiserror::Error)]
pub enum Unsound {
    #[error("row {0} of table kine has no name or is out of order")]
    Row(i64),
    #[error("table kine is at revision {0}, which is too close to the highest possible revision")]
    Revision(i64),
}

/// A row of kine's table.
pub struct KineRow {
    pub revision: i64,
    pub name: Vec<u8>,
    pub created: bool,
    pub deleted: bool,
    pub create_revision: i64,
    pub prev_revision: i64,
    pub lease: i64,
    pub value: Vec<u8>,
}

impl KineRow {
    /// True for a row that kine has written in place of a missing id. It changes no key.
    fn is_gap(&self) -> bool {
        self.deleted && !self.created && self.name == format!("gap-{}", self.revision).as_bytes()
    }
}

/// The state of a key that currently exists.
struct Life {
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: i64,
}

/// All keys that exist after the changes so far.
pub struct Lives {
    keys: HashMap<Vec<u8>, Life>,
    /// The history is complete from this revision on. It is the compact revision or a later one, because kine 0.11 and 0.12
    /// delete rows for a client's compaction without recording that compaction.
    whole_since: i64,
    /// Revision of the last change.
    last: i64,
}

impl Lives {
    /// Starts the conversion of a table that is compacted up to the given revision.
    pub fn since(compacted: i64) -> Self {
        Lives { keys: HashMap::new(), whole_since: compacted, last: 0 }
    }

    /// Applies the next change. Returns the converted row, or `None` for one of kine's bookkeeping rows.
    pub fn apply(&mut self, mut change: KineRow) -> Result<Option<Row>, Unsound> {
        if change.revision <= self.last || change.name.is_empty() {
            return Err(Unsound::Row(change.revision));
        }
        self.last = change.revision;
        if change.name == COMPACT_ROW || change.is_gap() {
            return Ok(None);
        }
        let mut told = None;
        if change.name == APISERVER_KEY {
            change.name = COMPACT_ROW.to_vec();
            let (version, value) = split(&change.value);
            (told, change.value) = (Some(version), value);
        }
        self.miss(&change);
        let version = if change.deleted {
            self.keys.remove(&change.name);
            Version::default()
        } else {
            let life = self.put(&change, told);
            Version {
                create_revision: life.create_revision,
                version: life.version,
                lease: life.lease,
                value_len: change.value.len() as u32,
                ..Version::default()
            }
        };
        let value = if change.deleted { Bytes::new() } else { change.value.into() };
        Ok(Some(Row {
            sub: 0,
            key: change.name.into(),
            version: Version { mod_revision: change.revision, ..version },
            value,
        }))
    }

    /// Notes that history is missing. This change replaces an earlier row of its key. That row is not in the table, although
    /// compaction should have kept it.
    fn miss(&mut self, change: &KineRow) {
        let before = self.keys.get(&change.name).map_or(0, |life| life.mod_revision);
        if !change.created && change.prev_revision > before.max(self.whole_since) {
            self.whole_since = change.revision;
        }
    }

    fn put(&mut self, change: &KineRow, told: Option<i64>) -> &Life {
        let revision = change.revision;
        let life = self.keys.entry(change.name.clone()).or_insert_with(|| {
            let is_update = !change.created && (1..revision).contains(&change.create_revision);
            // The key's earlier rows are gone, so give this update the version number 2.
            let (create_revision, before) =
                if is_update { (change.create_revision, 1) } else { (revision, 0) };
            Life { create_revision, mod_revision: 0, version: before, lease: 0 }
        });
        life.mod_revision = revision;
        life.version = told.filter(|version| (1..=revision).contains(version)).unwrap_or(life.version + 1);
        life.lease = change.lease.max(0);
        life
    }

    /// Returns all records and the store's revision. That revision is at least `highest`, the highest one that kine has used.
    pub fn finish(self, highest: i64) -> Result<(Vec<Record>, i64), Unsound> {
        let compacted = self.whole_since;
        let revision = self.last.max(highest).max(compacted).max(1);
        if revision > FOREIGN_REVISION_MAX {
            return Err(Unsound::Revision(revision));
        }
        let mut records = vec![Record::RevisionFloor(revision)];
        records.extend((compacted > 0).then_some(Record::CompactRevision(compacted)));
        records.extend(self.leases().into_iter().map(|id| {
            let ttl_seconds = id.clamp(TTL_MIN_SECONDS, TTL_MAX_SECONDS);
            Record::LeaseGranted { id, ttl_seconds }
        }));
        Ok((records, revision))
    }

    fn leases(&self) -> BTreeSet<i64> {
        self.keys.values().map(|life| life.lease).filter(|lease| *lease > 0).collect()
    }
}

/// Splits `version|value`. Older releases of kine store only the version number, which implies the value "0".
fn split(stored: &[u8]) -> (i64, Vec<u8>) {
    let (version, value) = match stored.iter().position(|byte| *byte == b'|') {
        Some(at) => (&stored[..at], &stored[at + 1..]),
        None => (stored, &b"0"[..]),
    };
    let version = std::str::from_utf8(version).ok().and_then(|text| text.parse().ok());
    (version.unwrap_or(0), value.to_vec())
}
