//! The hash by which members compare what they have stored.

use crate::store::Store;

/// The hash of all rows up to a revision. Two hashes are comparable only if they have the same compact revision.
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
    /// Hashes this member's rows up to `revision`, or up to the newest revision. Returns `None` if the revision is compacted or
    /// not reached yet, or if the rows cannot be read.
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
                tracing::error!(%error, revision, "the stored data could not be compared with the data of the other members");
                None
            }
        }
    }
}
