//! Records, which hold all stored state other than keys, and the encoding in which they are both stored and sent.
//!
//! A record is an assignment: only the last record with a given name counts, so applying a record twice does no harm.

use prost::Message;
use proto::authpb::{Role, User};
use proto::etcdserverpb::Member;
use std::sync::Arc;

/// Longest lease: etcd's `MaxLeaseTTL`.
pub const TTL_MAX_SECONDS: i64 = 9_000_000_000;

/// The format level of this release, which grows with every new kind of record. A new kind is written only when all members
/// know it, so that the members can be upgraded one after the other. Level 3 adds no record, only prefix compression of keys
/// (*short keys*, see `wire`).
pub const LEVEL: u32 = 3;

/// Names of the records of `Bucket::Meta`. Numbers are 8 bytes, big endian.
const COMPACT_REVISION: &[u8] = b"compact_revision";
const REVISION_FLOOR: &[u8] = b"revision_floor";
/// The target release of an enabled downgrade: etcd's major and minor number, 4 bytes big endian each.
const DOWNGRADE: &[u8] = b"downgrade";
/// Protobuf `etcdserverpb.Member` with its peer URLs only.
const PEER_URLS: &[u8] = b"peer_urls";
/// Names of the records of `Bucket::Auth`.
const ENABLED: &[u8] = b"enabled";
const REVISION: &[u8] = b"revision";

#[derive(Clone, Debug, PartialEq)]
pub enum Record {
    /// Reads below this revision are refused.
    CompactRevision(i64),
    /// The store's revision at its last compaction. Compaction may remove the newest rows, but the revision must not decrease.
    RevisionFloor(i64),
    LeaseGranted {
        id: i64,
        ttl_seconds: i64,
    },
    /// The remaining time of a lease. A new leader does not give the lease more time than this.
    LeaseCheckpoint {
        id: i64,
        ttl_seconds: i64,
        left_seconds: i64,
    },
    LeaseRevoked {
        id: i64,
    },
    AlarmRaised {
        member_id: u64,
        alarm: i32,
    },
    AlarmCleared {
        member_id: u64,
        alarm: i32,
    },
    AuthEnabled(bool),
    AuthRevision(u64),
    /// `None`: the user was deleted.
    User(String, Option<User>),
    /// `None`: the role was deleted.
    Role(String, Option<Role>),
    /// `None`: no downgrade is enabled.
    Downgrade(Option<Release>),
    /// The peer URLs of a store that has only one member.
    PeerUrls(Arc<[String]>),
}

/// A minor release of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    pub major: u32,
    pub minor: u32,
}

impl std::fmt::Display for Release {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}.{}", self.major, self.minor)
    }
}

/// Groups of records; the discriminant is what is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i64)]
pub enum Bucket {
    /// Single values of the store.
    Meta = 0,
    /// Lease id, 8 bytes big endian -> time to live in seconds, 8 bytes big endian; then the time left, if there is a checkpoint.
    Lease = 1,
    /// Member id, 8 bytes big endian, alarm type, 4 bytes big endian -> nothing.
    Alarm = 2,
    /// `enabled` -> 1 byte, 0 or 1; `revision` -> 8 bytes big endian.
    Auth = 3,
    /// User name -> protobuf `authpb.User`.
    User = 4,
    /// Role name -> protobuf `authpb.Role`.
    Role = 5,
}

/// A record as it is stored: its bucket and key, and its content (`None` removes it).
#[derive(Clone, Debug, PartialEq)]
pub struct StoredRecord {
    pub bucket: i64,
    pub key: Vec<u8>,
    pub value: Option<Vec<u8>>,
}

#[derive(Debug, thiserror::Error)]
#[error("record {key:?} of bucket {bucket} cannot be read")]
pub struct MalformedRecord {
    bucket: i64,
    key: String,
}

impl Record {
    /// The first `LEVEL` that had records of this kind.
    pub fn level(&self) -> u32 {
        match self {
            Record::LeaseCheckpoint { .. } => 2,
            _ => 1,
        }
    }

    pub fn to_stored(&self) -> StoredRecord {
        let number = |number: i64| Some(number.to_be_bytes().to_vec());
        let (bucket, key, value) = match self {
            Record::CompactRevision(revision) => (Bucket::Meta, COMPACT_REVISION.to_vec(), number(*revision)),
            Record::RevisionFloor(revision) => (Bucket::Meta, REVISION_FLOOR.to_vec(), number(*revision)),
            Record::LeaseGranted { id, ttl_seconds } => {
                (Bucket::Lease, id.to_be_bytes().to_vec(), number(*ttl_seconds))
            }
            Record::LeaseCheckpoint { id, ttl_seconds, left_seconds } => {
                let both = [ttl_seconds.to_be_bytes(), left_seconds.to_be_bytes()].concat();
                (Bucket::Lease, id.to_be_bytes().to_vec(), Some(both))
            }
            Record::LeaseRevoked { id } => (Bucket::Lease, id.to_be_bytes().to_vec(), None),
            Record::AlarmRaised { member_id, alarm } => {
                (Bucket::Alarm, alarm_key(*member_id, *alarm), Some(Vec::new()))
            }
            Record::AlarmCleared { member_id, alarm } => (Bucket::Alarm, alarm_key(*member_id, *alarm), None),
            Record::AuthEnabled(enabled) => (Bucket::Auth, ENABLED.to_vec(), Some(vec![u8::from(*enabled)])),
            Record::AuthRevision(revision) => {
                (Bucket::Auth, REVISION.to_vec(), Some(revision.to_be_bytes().to_vec()))
            }
            Record::User(name, user) => {
                (Bucket::User, name.clone().into_bytes(), user.as_ref().map(Message::encode_to_vec))
            }
            Record::Role(name, role) => {
                (Bucket::Role, name.clone().into_bytes(), role.as_ref().map(Message::encode_to_vec))
            }
            Record::Downgrade(target) => {
                let both = |release: &Release| i64::from(release.major) << 32 | i64::from(release.minor);
                (Bucket::Meta, DOWNGRADE.to_vec(), target.as_ref().and_then(|release| number(both(release))))
            }
            Record::PeerUrls(urls) => {
                let member = Member { peer_ur_ls: urls.to_vec(), ..Member::default() };
                (Bucket::Meta, PEER_URLS.to_vec(), Some(member.encode_to_vec()))
            }
        };
        StoredRecord { bucket: bucket as i64, key, value }
    }

    /// Reads a stored record. Returns `Ok(None)` for a record that belongs to the backend, such as the ids of the store.
    pub fn from_stored(stored: &StoredRecord) -> Result<Option<Record>, MalformedRecord> {
        let StoredRecord { bucket, key, value } = stored;
        parse(*bucket, key, value.as_deref()).ok_or_else(|| MalformedRecord {
            bucket: *bucket,
            key: String::from_utf8_lossy(key).into_owned(),
        })
    }
}

/// Returns `None` if the record is malformed, and `Some(None)` if it belongs to the backend and not to the state.
fn parse(bucket: i64, key: &[u8], value: Option<&[u8]>) -> Option<Option<Record>> {
    let number = |bytes: &[u8]| Some(i64::from_be_bytes(bytes.try_into().ok()?));
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
    let is_ttl = |ttl: &i64| (1..=TTL_MAX_SECONDS).contains(ttl);
    let record = if bucket == Bucket::Meta as i64 {
        match key {
            COMPACT_REVISION => Record::CompactRevision(number(value?)?),
            REVISION_FLOOR => Record::RevisionFloor(number(value?)?),
            DOWNGRADE => Record::Downgrade(match value {
                Some(value) => {
                    let both = number(value)? as u64;
                    Some(Release { major: (both >> 32) as u32, minor: both as u32 })
                }
                None => None,
            }),
            PEER_URLS => Record::PeerUrls(Member::decode(value?).ok()?.peer_ur_ls.into()),
            _ => return Some(None),
        }
    } else if bucket == Bucket::Lease as i64 {
        match value {
            Some(value) => {
                let (ttl, left) = value.split_at_checked(8)?;
                let (id, ttl_seconds) = (number(key)?, number(ttl).filter(is_ttl)?);
                if left.is_empty() {
                    Record::LeaseGranted { id, ttl_seconds }
                } else {
                    let is_left = |left: &i64| (0..=ttl_seconds).contains(left);
                    Record::LeaseCheckpoint { id, ttl_seconds, left_seconds: number(left).filter(is_left)? }
                }
            }
            None => Record::LeaseRevoked { id: number(key)? },
        }
    } else if bucket == Bucket::Alarm as i64 {
        let (member_id, alarm) = key.split_at_checked(8)?;
        let member_id = u64::from_be_bytes(member_id.try_into().ok()?);
        let alarm = i32::from_be_bytes(alarm.try_into().ok()?);
        match value {
            Some(_) => Record::AlarmRaised { member_id, alarm },
            None => Record::AlarmCleared { member_id, alarm },
        }
    } else if bucket == Bucket::Auth as i64 {
        match key {
            ENABLED => Record::AuthEnabled(value? == [1]),
            REVISION => Record::AuthRevision(number(value?)? as u64),
            _ => return None,
        }
    } else if bucket == Bucket::User as i64 {
        Record::User(text(key)?, value.map(User::decode).transpose().ok()?)
    } else if bucket == Bucket::Role as i64 {
        Record::Role(text(key)?, value.map(Role::decode).transpose().ok()?)
    } else {
        return None;
    };
    Some(Some(record))
}

fn alarm_key(member_id: u64, alarm: i32) -> Vec<u8> {
    [member_id.to_be_bytes().as_slice(), &alarm.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_record_is_read_back_as_it_was_stored() {
        let user =
            proto::authpb::User { name: "alice".into(), roles: vec!["reader".into()], ..Default::default() };
        let role = proto::authpb::Role { name: "reader".into(), ..Default::default() };
        for record in [
            Record::CompactRevision(7),
            Record::RevisionFloor(i64::MAX),
            Record::LeaseGranted { id: -1, ttl_seconds: 60 },
            Record::LeaseCheckpoint { id: 5, ttl_seconds: 60, left_seconds: 0 },
            Record::LeaseRevoked { id: 5 },
            Record::AlarmRaised { member_id: u64::MAX, alarm: 1 },
            Record::AlarmCleared { member_id: 1, alarm: 2 },
            Record::AuthEnabled(true),
            Record::AuthEnabled(false),
            Record::AuthRevision(9),
            Record::User("alice".into(), Some(user)),
            Record::User("alice".into(), None),
            Record::Role("reader".into(), Some(role)),
            Record::Role("reader".into(), None),
            Record::Downgrade(Some(Release { major: 3, minor: 6 })),
            Record::Downgrade(None),
            Record::PeerUrls(["http://10.0.0.1:2380".to_owned()].into()),
        ] {
            assert_eq!(Record::from_stored(&record.to_stored()).unwrap(), Some(record));
        }
    }

    #[test]
    fn damaged_records_are_refused_and_those_of_the_backend_are_skipped() {
        let stored = |bucket, key: &[u8], value: &[u8]| StoredRecord {
            bucket,
            key: key.to_vec(),
            value: Some(value.to_vec()),
        };
        for damaged in [
            stored(0, b"compact_revision", b"short"),
            stored(1, b"short", &60i64.to_be_bytes()),
            stored(1, &7i64.to_be_bytes(), &(-60i64).to_be_bytes()),
            stored(1, &7i64.to_be_bytes(), &[60i64.to_be_bytes(), 61i64.to_be_bytes()].concat()),
            stored(2, b"short", b""),
            stored(3, b"unknown", b""),
            stored(4, b"\xff", b""),
            stored(6, b"", b""),
        ] {
            assert!(Record::from_stored(&damaged).is_err(), "{damaged:?}");
        }
        assert_eq!(Record::from_stored(&stored(0, b"cluster_id", b"")).unwrap(), None);
    }
}
