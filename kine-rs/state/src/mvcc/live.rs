//! Entries of the index for live keys and for leases, in packed form.

use super::Version;
use super::tree::{LeafValue, Summary, put_varint, take_varint};

/// The newest revisions in a subtree of live keys. Counting keys at an older revision skips the subtrees in which no key was
/// created after that revision.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Newest {
    pub(super) create_revision: i64,
    pub(super) mod_revision: i64,
}

impl Summary for Newest {
    fn merge(self, other: Self) -> Self {
        Newest {
            create_revision: self.create_revision.max(other.create_revision),
            mod_revision: self.mod_revision.max(other.mod_revision),
        }
    }
}

impl LeafValue for Version {
    type Summary = Newest;
    const VARINTS: usize = 6;

    fn encode(&self, out: &mut Vec<u8>) {
        put_version(self, out);
    }

    fn decode(mut bytes: &[u8]) -> Self {
        take_version(&mut bytes)
    }

    fn summary(&self) -> Newest {
        Newest { create_revision: self.create_revision, mod_revision: self.mod_revision }
    }
}

/// The time to live a lease was granted, in seconds. Deadlines are not state: they belong to `lease::Lessor`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Granted {
    pub ttl: i64,
    /// Number of the grant, which distinguishes it from a later grant of the same lease id.
    pub grant: u64,
    /// Seconds left at the last checkpoint, or `ttl` if there was no checkpoint.
    pub left: i64,
}

impl LeafValue for Granted {
    type Summary = ();
    const VARINTS: usize = 3;

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.ttl as u64);
        put_varint(out, self.grant);
        put_varint(out, self.left as u64);
    }

    fn decode(mut bytes: &[u8]) -> Self {
        let (ttl, grant) = (take_varint(&mut bytes) as i64, take_varint(&mut bytes));
        Granted { ttl, grant, left: take_varint(&mut bytes) as i64 }
    }

    fn summary(&self) {}
}

pub(super) fn put_version(version: &Version, out: &mut Vec<u8>) {
    put_varint(out, version.mod_revision as u64);
    put_varint(out, (version.mod_revision - version.create_revision) as u64);
    put_varint(out, version.version as u64);
    put_varint(out, version.lease as u64);
    put_varint(out, version.location);
    put_varint(out, u64::from(version.value_len));
}

pub(super) fn take_version(bytes: &mut &[u8]) -> Version {
    let mod_revision = take_varint(bytes) as i64;
    Version {
        mod_revision,
        create_revision: mod_revision.wrapping_sub(take_varint(bytes) as i64),
        version: take_varint(bytes) as i64,
        lease: take_varint(bytes) as i64,
        location: take_varint(bytes),
        value_len: take_varint(bytes) as u32,
    }
}
