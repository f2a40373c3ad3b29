//! Writes to the index: versions of keys with their leases, and records.
//!
//! Called with the effects of a command while it is evaluated (`txn`, `apply`), and with the effects of whole batches (`absorb`).

use super::history::{Past, history_key, put_history_key};
use super::{Granted, Location, State, Version};
use crate::batch::{Record, Row};
use crate::threshold::Threshold;
use std::sync::Arc;

/// A deletion of at least `DELETED_TOGETHER_MIN` keys rebuilds the affected leaves in bulk, for at most `DELETED_TOGETHER_MAX`
/// keys at a time.
const DELETED_TOGETHER_MIN: Threshold = Threshold::new(32, 3);
const DELETED_TOGETHER_MAX: usize = 4096;

impl State {
    /// Makes `version` the newest of `key`; returns the version it replaces.
    pub fn put(&mut self, key: &[u8], version: &Version) -> Option<Version> {
        let old = self.live.insert(key, version);
        if let Some(old) = old {
            self.supersede(key, old, version.mod_revision);
        }
        let old_lease = old.map_or(0, |old| old.lease);
        if old_lease != version.lease {
            self.detach(key, old_lease);
            if version.lease != 0 {
                self.attached.insert(&attachment(version.lease, key), &());
            }
        }
        old
    }

    /// Deletes `key` at `revision` with a tombstone row at `location`. Returns the deleted version.
    pub fn delete(&mut self, key: &[u8], revision: i64, location: Location) -> Option<Version> {
        let old = self.live.remove(key)?;
        self.supersede(key, old, revision);
        self.detach(key, old.lease);
        self.history.insert(&history_key(key, location), &tombstone(revision, location, Some(old)));
        Some(old)
    }

    /// Like `delete`, for tombstones whose keys strictly ascend. Calls `each` with every tombstone and the deleted version.
    pub fn delete_all(&mut self, tombstones: &[Row], mut each: impl FnMut(&Row, Option<Version>)) {
        for rows in tombstones.chunks(DELETED_TOGETHER_MAX) {
            if DELETED_TOGETHER_MIN.is_reached(rows.len()) {
                rows.iter().zip(self.delete_together(rows)).for_each(|(row, old)| each(row, old));
                continue;
            }
            for row in rows {
                let Version { mod_revision, location, .. } = row.version;
                let old = self.delete(&row.key, mod_revision, location);
                if old.is_none() {
                    self.history
                        .insert(&history_key(&row.key, location), &tombstone(mod_revision, location, None));
                }
                each(row, old);
            }
        }
    }

    fn delete_together(&mut self, rows: &[Row]) -> Vec<Option<Version>> {
        let deleted = self.live.remove_all(&rows.iter().map(|row| &row.key[..]).collect::<Vec<_>>());
        // The keys for `history` and for `attached` are all stored as ranges of one buffer.
        let (mut buffer, mut past, mut attachments) =
            (Vec::new(), Vec::with_capacity(2 * rows.len()), Vec::new());
        for (Row { key, version, .. }, old) in rows.iter().zip(&deleted) {
            let ended = old.map(|old| Past { version: old, end: version.mod_revision });
            for entry in ended.into_iter().chain([tombstone(version.mod_revision, version.location, *old)]) {
                let start = buffer.len();
                put_history_key(&mut buffer, key, entry.version.location);
                past.push((start..buffer.len(), entry));
            }
            if let Some(old) = old.filter(|old| old.lease != 0) {
                let start = buffer.len();
                buffer.extend_from_slice(&old.lease.to_be_bytes());
                buffer.extend_from_slice(key);
                attachments.push(start..buffer.len());
            }
        }
        self.history
            .insert_all(&past.into_iter().map(|(key, entry)| (&buffer[key], entry)).collect::<Vec<_>>());
        let mut attachments: Vec<&[u8]> = attachments.into_iter().map(|key| &buffer[key]).collect();
        attachments.sort_unstable();
        self.attached.remove_all(&attachments);
        deleted
    }

    fn supersede(&mut self, key: &[u8], old: Version, end: i64) {
        self.history.insert(&history_key(key, old.location), &Past { version: old, end });
    }

    fn detach(&mut self, key: &[u8], lease: i64) {
        if lease != 0 {
            self.attached.remove(&attachment(lease, key));
        }
    }

    /// Returns the records that describe everything in the state except its keys.
    pub fn records(&self) -> Vec<Record> {
        let mut all = vec![Record::RevisionFloor(self.revision)];
        if self.compact_revision >= 0 {
            all.push(Record::CompactRevision(self.compact_revision));
        }
        all.extend(self.lease_ids().into_iter().map(|(id, Granted { ttl, left, .. })| {
            if left == ttl {
                Record::LeaseGranted { id, ttl_seconds: ttl }
            } else {
                Record::LeaseCheckpoint { id, ttl_seconds: ttl, left_seconds: left }
            }
        }));
        let alarms = self.alarms.iter();
        all.extend(alarms.map(|&(member_id, alarm)| Record::AlarmRaised { member_id, alarm }));
        all.extend([Record::AuthEnabled(self.auth.enabled), Record::AuthRevision(self.auth.revision)]);
        let name = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
        all.extend(self.auth.users().map(|user| Record::User(name(&user.name), Some(user.clone()))));
        all.extend(self.auth.roles().map(|role| Record::Role(name(&role.name), Some(role.clone()))));
        all.extend(self.downgrade.map(|target| Record::Downgrade(Some(target))));
        all.extend(self.peer_urls.clone().map(Record::PeerUrls));
        all
    }

    /// Applies a record to the state.
    pub fn assign(&mut self, record: &Record) {
        match record {
            Record::CompactRevision(revision) => {
                self.compact_revision = self.compact_revision.max(*revision);
            }
            Record::RevisionFloor(revision) => self.revision = self.revision.max(*revision),
            Record::LeaseGranted { id, ttl_seconds } => {
                self.grants += 1;
                let granted = Granted { ttl: *ttl_seconds, grant: self.grants, left: *ttl_seconds };
                self.leases.insert(&id.to_be_bytes(), &granted);
            }
            Record::LeaseCheckpoint { id, ttl_seconds, left_seconds } => {
                let grant = self.lease(*id).map_or(self.grants + 1, |granted| granted.grant);
                self.grants = self.grants.max(grant);
                let granted = Granted { ttl: *ttl_seconds, grant, left: *left_seconds };
                self.leases.insert(&id.to_be_bytes(), &granted);
            }
            Record::LeaseRevoked { id } => {
                self.leases.remove(&id.to_be_bytes());
            }
            Record::AlarmRaised { member_id, alarm } => {
                Arc::make_mut(&mut self.alarms).insert((*member_id, *alarm));
            }
            Record::AlarmCleared { member_id, alarm } => {
                Arc::make_mut(&mut self.alarms).remove(&(*member_id, *alarm));
            }
            Record::AuthEnabled(_) | Record::AuthRevision(_) | Record::User(..) | Record::Role(..) => {
                Arc::make_mut(&mut self.auth).assign(record);
            }
            Record::Downgrade(target) => self.downgrade = *target,
            Record::PeerUrls(urls) => self.peer_urls = Some(urls.clone()),
        }
    }
}

/// `deleted` is the version that was deleted, or `None` if compaction has dropped that version.
fn tombstone(revision: i64, location: Location, deleted: Option<Version>) -> Past {
    let create_revision = deleted.map_or(revision, |deleted| deleted.create_revision);
    let version = Version { mod_revision: revision, create_revision, location, ..Version::default() };
    Past { version, end: revision + 1 }
}

pub(super) fn attachment(lease: i64, key: &[u8]) -> Vec<u8> {
    [&lease.to_be_bytes(), key].concat()
}
