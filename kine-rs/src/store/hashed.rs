//! The hash by which members compare what they have stored.

use crate::store::Store;

/// Hash of all rows up to a revision. Two of them can be compared if they were compacted to the same revision.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Hashed {
    #[prost(int64, tag = "1")]
    pub revision: i64,
    #[prost(int64, tag = "2")]
    pub compact_revision: i64,
    #[prost(uint32, tag = "3")]
    pub hash: u32,
}

impl Hashed {
    /// Hashes what this member has, up to `revision` or else to its newest one. `None`: it was compacted, or couldn't be read.
    pub async fn here(store: &Store, revision: Option<i64>) -> Option<Hashed> {
        let (view, pin) = store.pin(None);
        let revision = revision.unwrap_or(view.revision);
        let compact_revision = view.compact_revision;
        if revision < compact_revision || revision > view.revision {
            return None;
        }
        match store.hash(view, revision, pin).await {
            Ok(hash) => Some(Hashed { revision, compact_revision, hash }),
            Err(error) => {
                tracing::error!(%error, revision, "the stored data could not be compared with the other members'");
                None
            }
        }
    }
}
