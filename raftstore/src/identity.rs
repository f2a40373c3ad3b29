//! Identity of a member: how the ids of the member and its cluster are computed, and the file that stores these ids.
//!
//! The file also marks a directory as belonging to a cluster. It is written before the member does anything else, so a machine
//! that was interrupted after it got a join token resumes joining, and never founds a cluster of its own. Ids are computed as
//! etcd computes them, so the same flags lead to the same ids.

use crate::log::{self, Owner};
use crate::membership::Member;
use crate::vfs::{Vfs, VfsFile};
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use std::io;

const FILE: &str = "identity";
const NEW_FILE: &str = "identity.new";
const FIRST_LINE: &str = "raft member, version 1";

/// Content of the directory's identity file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity {
    /// The member has asked to join a cluster and has no ids yet.
    Joining,
    Member(Owner),
}

/// Computes a member's id from its peer URLs, the cluster's token, and the time when it was added (`None` for a founder).
pub fn member_id(peer_urls: &[String], token: &str, added_unix_seconds: Option<u64>) -> u64 {
    let mut urls = peer_urls.to_vec();
    urls.sort_unstable();
    hash(
        &[urls.concat(), token.to_owned(), added_unix_seconds.map_or(String::new(), |time| time.to_string())]
            .concat(),
    )
}

/// Computes a cluster's id from the ids of its founders.
pub fn cluster_id(founders: &[Member]) -> u64 {
    let mut ids: Vec<u64> = founders.iter().map(|member| member.id).collect();
    ids.sort_unstable();
    let bytes: Vec<u8> = ids.into_iter().flat_map(u64::to_be_bytes).collect();
    hash_bytes(&bytes)
}

fn hash(text: &str) -> u64 {
    hash_bytes(text.as_bytes())
}

fn hash_bytes(bytes: &[u8]) -> u64 {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
    u64::from_be_bytes(hash.as_ref()[..8].try_into().expect("SHA-1 has twenty bytes"))
}

impl Identity {
    /// Reads the identity. Returns `None` if the directory never belonged to a cluster. A damaged file is rewritten with the ids
    /// from the log's headers.
    pub fn read(vfs: &impl Vfs) -> io::Result<Option<Identity>> {
        if !vfs.names()?.iter().any(|name| name == FILE) {
            return Ok(None);
        }
        let mut bytes = [0; 256];
        let count = vfs.open(FILE)?.read_at(0, &mut bytes)?;
        let text = String::from_utf8_lossy(&bytes[..count]);
        let invalid = || {
            let text = format!(
                "{} is damaged: restore it from a backup, or empty the data directory and join the cluster again",
                vfs.describe(FILE)
            );
            io::Error::new(io::ErrorKind::InvalidData, text)
        };
        if let Some(identity) = parse(&text) {
            return Ok(Some(identity));
        }
        let identity = Identity::Member(log::owner(vfs)?.ok_or_else(invalid)?);
        tracing::warn!("{} was damaged; rewriting it", vfs.describe(FILE));
        identity.write(vfs)?;
        Ok(Some(identity))
    }

    /// Writes the identity durably and atomically.
    pub fn write(self, vfs: &impl Vfs) -> io::Result<()> {
        if vfs.names()?.iter().any(|name| name == NEW_FILE) {
            vfs.remove(NEW_FILE)?;
        }
        let file = vfs.create(NEW_FILE, 0)?;
        file.write_at(0, self.text().as_bytes())?;
        file.sync()?;
        vfs.rename(NEW_FILE, FILE)?;
        vfs.sync_names()
    }

    fn text(self) -> String {
        let body = match self {
            Identity::Joining => format!("{FIRST_LINE}\njoining\n"),
            Identity::Member(owner) => {
                format!("{FIRST_LINE}\ncluster {:016x}\nmember {:016x}\n", owner.cluster, owner.member)
            }
        };
        format!("{body}checksum {:08x}\n", crc32c::crc32c(body.as_bytes()))
    }
}

fn parse(text: &str) -> Option<Identity> {
    let number = |line: Option<&str>, name| u64::from_str_radix(line?.strip_prefix(name)?, 16).ok();
    let mut lines = text.lines().skip(1);
    let identity = match lines.next()? {
        "joining" => Identity::Joining,
        line => Identity::Member(Owner {
            cluster: number(Some(line), "cluster ")?,
            member: number(lines.next(), "member ")?,
        }),
    };
    (identity.text() == text).then_some(identity)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vfs::Disk;

    #[test]
    fn ids_are_those_that_etcd_computes() {
        let id = member_id(&["http://localhost:2380".to_owned()], "etcd-cluster", None);
        assert_eq!(format!("{id:x}"), "8e9e05c52164694d");
        assert_eq!(format!("{:x}", cluster_id(&[Member { id, ..Member::default() }])), "cdf818194e3a8c32");
    }

    #[test]
    fn every_changed_byte_of_the_identity_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(dir.path()).unwrap();
        assert_eq!(Identity::read(&disk).unwrap(), None);
        let identity = Identity::Member(Owner { cluster: 0x1234, member: u64::MAX });
        identity.write(&disk).unwrap();
        assert_eq!(Identity::read(&disk).unwrap(), Some(identity));
        let text = identity.text().into_bytes();
        for at in 0..text.len() {
            let mut damaged = text.clone();
            damaged[at] ^= 1;
            assert_eq!(parse(&String::from_utf8_lossy(&damaged)), None, "byte {at}");
        }
    }
}
