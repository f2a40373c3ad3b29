//! Writes to the index: versions of keys with their leases, and records.
//!
//! Called with the effects of a command while it is evaluated (`txn`, `apply`), and with those of whole batches (`absorb`).

use super::history::{Past, history_key};
use super::{Granted, Location, State, Version};
use crate::batch::Record;
use std::sync::Arc;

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

    /// Ends the life of `key` at `revision` with a tombstone row at `location`; returns the version it deletes.
    pub fn delete(&mut self, key: &[u8], revision: i64, location: Location) -> Option<Version> {
        let old = self.live.remove(key)?;
        self.supersede(key, old, revision);
        self.detach(key, old.lease);
        self.add_tombstone(key, revision, old.create_revision, location);
        Some(old)
    }

    pub(super) fn add_tombstone(
        &mut self,
        key: &[u8],
        revision: i64,
        create_revision: i64,
        location: Location,
    ) {
        let version =
            Version { mod_revision: revision, create_revision, version: 0, lease: 0, location, value_len: 0 };
        self.history.insert(&history_key(key, location), &Past { version, end: revision + 1 });
    }

    fn supersede(&mut self, key: &[u8], old: Version, end: i64) {
        self.history.insert(&history_key(key, old.location), &Past { version: old, end });
    }

    fn detach(&mut self, key: &[u8], lease: i64) {
        if lease != 0 {
            self.attached.remove(&attachment(lease, key));
        }
    }

    /// Everything that the state has beside its keys.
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

    /// Lets a record take effect.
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

pub(super) fn attachment(lease: i64, key: &[u8]) -> Vec<u8> {
    [&lease.to_be_bytes(), key].concat()
}
