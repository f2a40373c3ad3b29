//! Creates a store on any backend from a snapshot file, written by etcd or by us. The store is created completely or not at
//! all.
//!
//! A restore keeps the same things as etcdutl's restore: keys with their history, revisions, leases (with their full TTL),
//! alarms, users and roles. As with etcdutl, the cluster and its member get new ids. Called by `kine snapshot restore`.

use super::fields::Fields;
use crate::backend::{Endpoint, Filler, OpenError, SqliteError};
use crate::batch::{Record, RowRef, TTL_MAX_SECONDS, Version};
use crate::bbolt::etcd::{
    Auth, Image, RecordKey, RevisionRecord, SnapshotReadError, SnapshotReader, TrailerPolicy,
};
use crate::bbolt::{ReadAt, verify_trailer};
use crate::mvcc::FOREIGN_REVISION_MAX;
use crate::store::lease::TTL_MIN_SECONDS;
use prost::Message;
use proto::etcdserverpb::AlarmMember;
use proto::mvccpb::Event;
use proto::mvccpb::event::EventType;
use std::collections::BTreeMap;
use std::{io, thread};

/// Options of a restore, as etcdutl has them.
#[derive(Clone, Copy, Debug)]
pub struct Restore {
    /// Use `Skipped` for a file that was copied from a data directory, because it has no digest.
    pub trailer: TrailerPolicy,
    /// Raises the revision by this much and marks all earlier revisions as compacted, so that no client mistakes the restored store
    /// for the original store. With 0, the revision and the compact revision stay as they are.
    pub bump_revision: u64,
    /// Keep the snapshot's alarms, as etcdutl does. These alarms belong to members that the new store does not have, and must be
    /// disarmed by hand.
    pub keeps_alarms: bool,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the revision {revision} plus the requested increase of {by} is above the limit of {FOREIGN_REVISION_MAX}"
)]
pub struct RevisionTooHigh {
    revision: i64,
    by: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Snapshot(#[from] SnapshotReadError),
    #[error(transparent)]
    Database(#[from] OpenError),
    #[error("record {main}/{sub}: not a KeyValue")]
    Value { main: i64, sub: i64 },
    #[error(
        "record {main}/{sub} has inconsistent values: mod revision {found}, create revision {create}, version {version}"
    )]
    Revisions { main: i64, sub: i64, found: i64, create: i64, version: i64 },
    #[error(transparent)]
    Revision(#[from] RevisionTooHigh),
    #[error(transparent)]
    Later(io::Error),
}

impl From<SqliteError> for RestoreError {
    fn from(error: SqliteError) -> Self {
        RestoreError::Database(error.into())
    }
}

/// Summary of a restore, for the user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    pub rows: u64,
    pub revision: i64,
    pub leases: usize,
    /// Buckets and settings that this release does not know and has left out, named as `bucket` or `bucket/key`.
    pub unknown: Vec<String>,
}

/// Reads `source` into a new database at `endpoint`, which must not exist or be empty.
///
/// # Errors
/// The snapshot is damaged or not etcd's, the database exists, or it could not be written. No partial database is left
/// behind.
pub fn restore(
    source: impl ReadAt + Sync,
    endpoint: &Endpoint,
    how: Restore,
) -> Result<Restored, RestoreError> {
    restore_with(source, endpoint, how, &mut std::iter::empty())
}

/// A revision that is newer than the snapshot, with the events that a watch of all keys has reported for it.
pub struct Later {
    pub events: Vec<Event>,
    /// The granted TTL in seconds of each lease that the events refer to, by lease id.
    pub leases: BTreeMap<i64, i64>,
}

/// Like [`restore`], but also applies the revisions after the snapshot. `later` must yield them in order.
pub fn restore_with(
    source: impl ReadAt + Sync,
    endpoint: &Endpoint,
    how: Restore,
    later: &mut dyn Iterator<Item = io::Result<Later>>,
) -> Result<Restored, RestoreError> {
    thread::scope(|scope| {
        // Verify the digest in parallel, because verifying takes as long as writing the database. The database is discarded if
        // the digest is wrong.
        let checking = scope.spawn(|| match how.trailer {
            TrailerPolicy::Required => verify_trailer(&source).map(drop),
            TrailerPolicy::Skipped => Ok(()),
        });
        endpoint.create(|filler| {
            let filled = SnapshotReader::open(&source, TrailerPolicy::Skipped)
                .map_err(RestoreError::from)
                .and_then(|snapshot| fill(filler, &snapshot, how, later));
            let checked = checking.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            checked.map_err(SnapshotReadError::from)?;
            filled
        })
    })
}

fn fill(
    filler: &mut Filler,
    snapshot: &SnapshotReader<impl ReadAt>,
    how: Restore,
    later: &mut dyn Iterator<Item = io::Result<Later>>,
) -> Result<Restored, RestoreError> {
    let image = snapshot.image();
    let mut restored =
        Restored { rows: 0, revision: 1, leases: image.leases.len(), unknown: image.unknown.clone() };
    let mut records = snapshot.records();
    while let Some(record) = records.next()? {
        restored.revision = record.key.main.max(1);
        // A record without a value is not a row. It only shows that the store had reached the record's revision.
        if !record.value.is_empty() {
            filler.row(row(record)?)?;
            restored.rows += 1;
        }
    }
    let mut compacted = image.meta.scheduled_compact.max(image.meta.finished_compact);
    restored.revision = restored.revision.max(compacted.unwrap_or(1));
    let mut leases: BTreeMap<i64, i64> = image.leases.iter().map(|lease| (lease.id, lease.ttl)).collect();
    for revision in later {
        let revision = revision.map_err(RestoreError::Later)?;
        leases.extend(revision.leases);
        add(filler, &revision.events, &mut restored)?;
    }
    restored.leases = leases.len();
    restored.revision = raised(restored.revision, how.bump_revision)?;
    if how.bump_revision > 0 {
        compacted = Some(restored.revision);
    }
    for record in records_of(image, leases, compacted, restored.revision) {
        if how.keeps_alarms || !matches!(record, Record::AlarmRaised { .. }) {
            filler.record(record)?;
        }
    }
    Ok(restored)
}

/// Adds the events of one revision.
fn add(filler: &mut Filler, events: &[Event], restored: &mut Restored) -> Result<(), RestoreError> {
    let before = restored.revision;
    for (sub, event) in (0..).zip(events) {
        let pair = event.kv.as_ref().filter(|pair| pair.mod_revision > before);
        let pair = pair.ok_or(RestoreError::Value { main: before + 1, sub })?;
        let key = RecordKey { main: pair.mod_revision, sub, tombstone: event.r#type() == EventType::Delete };
        filler.row(row(RevisionRecord { key, value: &pair.encode_to_vec() })?)?;
        (restored.revision, restored.rows) = (pair.mod_revision, restored.rows + 1);
    }
    Ok(())
}

/// Adds `by` to a revision. Fails if too few revisions would be left for future writes.
pub(crate) fn raised(revision: i64, by: u64) -> Result<i64, RevisionTooHigh> {
    let raised = revision.checked_add_unsigned(by).filter(|raised| *raised <= FOREIGN_REVISION_MAX);
    raised.ok_or(RevisionTooHigh { revision, by })
}

/// Decodes a protobuf `KeyValue` into a row. The filler assigns the row's location later.
fn row(record: RevisionRecord<'_>) -> Result<RowRef<'_>, RestoreError> {
    let RecordKey { main, sub, tombstone } = record.key;
    let mut row = RowRef { sub, version: Version::default(), key: &[], value: &[] };
    for field in Fields(record.value) {
        let Some((field, number, bytes)) = field else { return Err(RestoreError::Value { main, sub }) };
        match field {
            1 => row.key = bytes,
            2 => row.version.create_revision = number as i64,
            3 => row.version.mod_revision = number as i64,
            4 => row.version.version = number as i64,
            5 => (row.value, row.version.value_len) = (bytes, bytes.len() as u32),
            6 => row.version.lease = number as i64,
            _ => {}
        }
    }
    let Version { mod_revision: found, create_revision: create, version, .. } = row.version;
    if row.key.is_empty() {
        Err(RestoreError::Value { main, sub })
    } else if tombstone {
        Ok(RowRef { version: Version { mod_revision: main, ..Version::default() }, value: &[], ..row })
    } else if found == main && (1..=main).contains(&create) && version > 0 {
        Ok(row)
    } else {
        Err(RestoreError::Revisions { main, sub, found, create, version })
    }
}

fn records_of(
    image: &Image,
    leases: BTreeMap<i64, i64>,
    compacted: Option<i64>,
    revision: i64,
) -> Vec<Record> {
    let mut all = vec![Record::RevisionFloor(revision)];
    all.extend(compacted.map(Record::CompactRevision));
    for (id, ttl) in leases {
        // etcd clamps TTLs in the same way when it starts.
        let ttl_seconds = ttl.clamp(TTL_MIN_SECONDS, TTL_MAX_SECONDS);
        all.push(Record::LeaseGranted { id, ttl_seconds });
    }
    let raised = |alarm: &AlarmMember| Record::AlarmRaised { member_id: alarm.member_id, alarm: alarm.alarm };
    all.extend(image.alarms.iter().map(raised));
    let Auth { enabled, revision } = image.auth;
    all.extend(enabled.map(Record::AuthEnabled));
    if revision > 0 {
        all.push(Record::AuthRevision(revision));
    }
    let name = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
    all.extend(image.users.iter().map(|user| Record::User(name(&user.name), Some(user.clone()))));
    all.extend(image.roles.iter().map(|role| Record::Role(name(&role.name), Some(role.clone()))));
    all
}
