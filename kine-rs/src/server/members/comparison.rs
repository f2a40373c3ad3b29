//! Compares the data of a raft group's members. Each follower hashes its rows periodically, and compares the result with the
//! leader's hash of the same revision. This reads every row, so a comparison also finds rows that have become unreadable.
//!
//! If the hashes differ, all voters are asked for their hashes. If a member's hash differs from the majority's hash, that member
//! serves no reads until it has a copy of the majority's data. Without a majority, the correct data is unknown, and the alarm
//! CORRUPT blocks changes until an operator clears it.

use super::leader;
use crate::store::hashed::Hashed;
use crate::store::{Freshness, Store};
use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use raftstore::Handle;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Bytes that may be read per interval. A larger store is compared less often, so that comparisons use little disk bandwidth.
const BYTES_PER_INTERVAL: u64 = 64 << 20;
/// Time for a member to catch up and to hash `BYTES_PER_INTERVAL` bytes.
const HASHED_WITHIN: Duration = Duration::from_secs(20);
/// Most attempts to find a majority with the same hash. An attempt can fail because a member is starting, or because a compaction
/// happens during the attempt.
const POLLS_MAX: usize = 3;
const POLL_AGAIN_AFTER: Duration = Duration::from_secs(2);

/// Requests to another member. `HASH` is followed by a revision, and asks for the hash of that revision. `EXAMINE` asks the
/// leader to compare its data with the voters' data. No protobuf message begins with a zero byte, so earlier releases leave both
/// requests unanswered.
const HASH: &[u8] = b"\0hash";
const EXAMINE: &[u8] = b"\0examine";

/// Compares this member's data with the leader's data periodically, until the store stops. `interval` is the pause for a small
/// store. The pause grows with the size of the store.
pub async fn run(store: Store, group: Handle, interval: Duration) {
    loop {
        sleep(scaled(interval, &store)).await;
        if store.leads() || group.differs() {
            continue;
        }
        let Some(there) = leader::hash_of_leader(&group).await else { continue };
        let here = own_hash(&store, Some(there.revision)).await;
        // Hashes with different compact revisions cannot be compared, so wait for the next comparison.
        let Some(here) =
            here.filter(|here| here.compact_revision == there.compact_revision && *here != there)
        else {
            continue;
        };
        if !examine(&store, &group).await {
            tracing::error!(
                revision = there.revision,
                here = here.hash,
                leader = there.hash,
                "the data of this member differs from the leader's, and no majority of members agrees with either copy. Changes are \
                 refused (alarm CORRUPT). Start the other members, or remove the damaged member. Then clear the alarm"
            );
            leader::report_corrupt(&group).await;
        }
    }
}

pub fn is_request(body: &[u8]) -> bool {
    body.starts_with(HASH) || body == EXAMINE
}

pub async fn serve(store: &Store, body: &[u8]) -> Option<Bytes> {
    let Some(revision) = body.strip_prefix(HASH) else {
        return (store.leads() && examine(store, store.group()?).await).then(Bytes::new);
    };
    Some(own_hash(store, Some(i64::from_be_bytes(revision.try_into().ok()?))).await?.encode_to_vec().into())
}

/// Checks whether this member's data or the leader's data differs from the majority's, and begins to repair the member that
/// differs. Returns false if there is no majority.
async fn examine(store: &Store, group: &Handle) -> bool {
    for _ in 0..POLLS_MAX {
        if group.differs() {
            return true;
        }
        let Some((here, right, majority)) = poll(store, group).await else {
            sleep(POLL_AGAIN_AFTER).await;
            continue;
        };
        let leader = group.status().leader;
        if leader != group.member_id() && !majority.contains(&leader) {
            // Repair the leader first, because the repair of a follower copies the leader's data.
            timeout(scaled(HASHED_WITHIN, store), group.request_of(leader, Bytes::from_static(EXAMINE)))
                .await
                .ok();
        } else if here != right {
            group.set_differs(true);
            group.damaged(format!(
                "this member's hash of revision {} is {}, but the majority's hash is {}",
                here.revision, here.hash, right.hash
            ));
        }
        return true;
    }
    false
}

/// Asks the voters for their hashes. Returns this member's hash, the hash that a majority has, and the voters of that majority.
async fn poll(store: &Store, group: &Handle) -> Option<(Hashed, Hashed, Vec<u64>)> {
    let (here, members) = (own_hash(store, None).await?, group.membership());
    let ask = |id| async move {
        if id == group.member_id() {
            return Some((id, here));
        }
        let request = group.request_of(id, [HASH, &here.revision.to_be_bytes()].concat().into());
        let there = Hashed::decode(timeout(scaled(HASHED_WITHIN, store), request).await.ok()?.ok()?).ok()?;
        (there.compact_revision == here.compact_revision).then_some((id, there))
    };
    let voters: Vec<u64> = members.voters().map(|voter| voter.id).collect();
    let hashes: Vec<_> = join_all(voters.into_iter().map(ask)).await.into_iter().flatten().collect();
    hashes.iter().find_map(|(_, hash)| {
        let alike: Vec<u64> = hashes.iter().filter(|(_, other)| other == hash).map(|(id, _)| *id).collect();
        (alike.len() >= members.quorum()).then_some((here, *hash, alike))
    })
}

/// Hashes this member's rows after it has caught up with the group.
async fn own_hash(store: &Store, revision: Option<i64>) -> Option<Hashed> {
    store.read(Freshness::Linearizable).await.ok()?;
    Hashed::here(store, revision).await
}

fn scaled(time: Duration, store: &Store) -> Duration {
    time.saturating_mul(u32::try_from((store.allocated() / BYTES_PER_INTERVAL).max(1)).unwrap_or(u32::MAX))
}
