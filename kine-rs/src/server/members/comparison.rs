//! Compares what the members of a raft group have stored: each one that follows hashes its rows now and then, and the leader's hash
//! of the same revision must be the same. If it isn't, the alarm CORRUPT names the member, and nothing can be changed until an
//! operator has looked: the two would answer reads differently for ever.
//!
//! Every row is read for that, so a comparison also finds rows that can't be read any more.

use super::leader;
use crate::store::hashed::Hashed;
use crate::store::{Freshness, Store};
use std::time::Duration;

/// Bytes that may be read for each interval: a larger store is compared less often, so that this never takes much of a disk.
const BYTES_PER_INTERVAL: u64 = 64 << 20;

/// Compares this member with the leader until the store ends. `interval` is that of a small store.
pub async fn run(store: Store, group: raftstore::Handle, interval: Duration) {
    loop {
        let pieces = (store.allocated() / BYTES_PER_INTERVAL).max(1);
        tokio::time::sleep(interval.saturating_mul(u32::try_from(pieces).unwrap_or(u32::MAX))).await;
        if !store.leads() && differs(&store, &group).await {
            leader::report_corrupt(&group).await;
        }
    }
}

async fn differs(store: &Store, group: &raftstore::Handle) -> bool {
    let Some(there) = leader::hash_of_leader(group).await else { return false };
    // Until this member has what the leader had.
    if store.read(Freshness::Linearizable).await.is_err() {
        return false;
    }
    let Some(here) = Hashed::here(store, Some(there.revision)).await else { return false };
    // A compaction came in between: the next comparison will tell.
    if here.compact_revision != there.compact_revision || here == there {
        return false;
    }
    tracing::error!(
        revision = there.revision,
        here = here.hash,
        leader = there.hash,
        "the data of this member differs from the leader's: changes are refused (alarm CORRUPT). Remove the damaged member, \
         clear the alarm, and let the member join again with an empty directory"
    );
    true
}
