//! A batch holds the rows and records that one turn of the driver makes durable, either all of them or none.
//!
//! Evaluating commands produces batches (`apply`, `txn`); `mvcc::State::absorb` takes in a batch that was evaluated elsewhere:
//! by another member, or by this process before its last restart. A batch contains changes, not the requests that led to them.
//! So absorbing it needs none of the API's rules, and has the same result everywhere.
//!
//! This module does not depend on the state, on storage or on requests.

mod link;
mod record;
mod wire;

pub use link::{Discontinuity, Link};
pub use record::{Bucket, LEVEL, MalformedRecord, Record, Release, StoredRecord, TTL_MAX_SECONDS};
pub use wire::MalformedBatch;

use bytes::Bytes;
use std::sync::Arc;

/// The place of a row in the order of all rows. Rows are appended with ascending locations.
pub type Location = u64;

/// One stored version of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Version {
    pub mod_revision: i64,
    pub create_revision: i64,
    /// Number of puts since the key was created, starting at 1. The value 0 marks a tombstone.
    pub version: i64,
    pub lease: i64,
    pub location: Location,
    pub value_len: u32,
}

impl Version {
    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }
}

/// One change of a key as it is stored. A tombstone has `version.version == 0` and no value.
#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    /// Position among the changes of the same revision, counted from 0.
    pub sub: i64,
    pub key: Bytes,
    pub version: Version,
    pub value: Bytes,
}

impl Row {
    /// Memory that the row takes.
    pub fn bytes(&self) -> usize {
        size_of::<Row>() + self.key.len() + self.value.len()
    }
}

/// A row whose key and value are borrowed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RowRef<'a> {
    pub sub: i64,
    pub version: Version,
    pub key: &'a [u8],
    pub value: &'a [u8],
}

impl RowRef<'_> {
    /// Returns a copy without the value. `version.value_len` still has the value's length.
    pub fn head(&self) -> Row {
        Row {
            sub: self.sub,
            key: Bytes::copy_from_slice(self.key),
            version: self.version,
            value: Bytes::new(),
        }
    }

    pub fn to_row(&self) -> Row {
        Row { value: Bytes::copy_from_slice(self.value), ..self.head() }
    }
}

impl<'a> From<&'a Row> for RowRef<'a> {
    fn from(row: &'a Row) -> Self {
        RowRef { sub: row.sub, version: row.version, key: &row.key, value: &row.value }
    }
}

/// One change as watchers see it.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyChange {
    pub key: Bytes,
    /// `version.version == 0`: the key was deleted.
    pub version: Version,
    pub value: Bytes,
    /// The version before this revision, if the key existed then.
    pub old: Option<Version>,
}

/// All changes of one revision, in order.
#[derive(Clone, Debug, PartialEq)]
pub struct Changeset {
    pub revision: i64,
    pub changes: Vec<KeyChange>,
}

impl Changeset {
    /// Adds a change that replaced `old`. If `old` was itself written in this revision, watchers get the version from before the
    /// revision as the previous value.
    pub fn push(&mut self, row: &Row, old: Option<Version>) {
        let old = match old {
            Some(old) if old.mod_revision == self.revision => {
                let replaced = |change: &KeyChange| change.version.location.cmp(&old.location);
                self.changes.binary_search_by(replaced).ok().and_then(|at| self.changes[at].old)
            }
            old => old,
        };
        self.changes.push(KeyChange {
            key: row.key.clone(),
            version: row.version,
            value: row.value.clone(),
            old,
        });
    }
}

/// An effect on the logins with simple tokens. Logins live in the memory of every member and are never stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionChange {
    Begin {
        token: String,
        user: String,
    },
    /// Ends the logins of one user.
    End {
        user: String,
    },
    EndAll,
}

/// Identifies a client's request that a member forwards to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestId {
    pub member: u64,
    pub number: u64,
}

/// The reply to a forwarded request. It is replicated with the effects, so that a new leader can send the same reply again.
#[derive(Clone, Debug, PartialEq)]
pub struct Answered {
    pub request: RequestId,
    /// An encoded `apply::Reply`.
    pub reply: Bytes,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    /// The term in which the batch was evaluated.
    pub term: u64,
    /// In the order of their locations, which are consecutive.
    pub rows: Vec<Row>,
    /// In the order in which they take effect.
    pub records: Vec<Record>,
    pub sessions: Vec<SessionChange>,
    pub answered: Vec<Answered>,
}

impl Batch {
    /// True if the batch changes nothing that is stored or replicated.
    pub fn is_empty(&self) -> bool {
        self.changes() == 0
    }

    /// Number of rows, records and session changes in the batch.
    pub fn changes(&self) -> usize {
        self.rows.len() + self.records.len() + self.sessions.len()
    }

    /// True if the batch puts keys. Batches without puts need little space, and most of them help to free space.
    pub fn has_values(&self) -> bool {
        self.rows.iter().any(|row| !row.version.is_tombstone())
    }
}

/// The changes that batches have made visible, with one changeset for each revision.
pub type Changesets = Vec<Arc<Changeset>>;
