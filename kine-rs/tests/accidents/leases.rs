//! A lease can be revoked however many keys it has, and no lease expires while renewals are impossible.

use crate::{keys, put};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest,
};
use rustix::process::Signal;
use std::time::Duration;
use testkit::group::Group;
use testkit::wait::until_async;

pub const LEASE: i64 = 7;

/// Grants the lease, and puts keys with it.
pub async fn grant(group: &Group, member: usize, ttl: i64, keys: impl IntoIterator<Item = String>) {
    let channel = group.channel(member).await;
    LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id: LEASE, ttl }).await.unwrap();
    for key in keys {
        let put = PutRequest { key: key.into(), lease: LEASE, ..Default::default() };
        KvClient::new(channel.clone()).put(put).await.unwrap();
    }
}

/// Renews the lease. Returns its time to live, or 0 if it has expired.
pub async fn renew(group: &Group, member: usize) -> i64 {
    let mut leases = LeaseClient::new(group.channel(member).await);
    let renewed = until_async("a renewal", async || {
        let request = futures::stream::iter([LeaseKeepAliveRequest { id: LEASE }]);
        leases.lease_keep_alive(request).await.ok()?.into_inner().message().await.ok()?
    });
    renewed.await.ttl
}

#[tokio::test]
async fn a_lease_whose_keys_do_not_fit_into_an_entry_of_the_log_is_revoked() {
    let mut group = Group::new(1);
    group.flags.push("--unsafe-no-fsync".to_owned());
    group.found().await;
    let count = (raftstore::log::ENTRY_BYTES_MAX >> 20) + 2;
    grant(&group, 0, 600, (0..count).map(|number| number.to_string() + &"k".repeat(1 << 20))).await;
    put(&group, 0, "other", "stays").await;
    let mut leases = LeaseClient::new(group.channel(0).await);
    leases.lease_revoke(LeaseRevokeRequest { id: LEASE }).await.unwrap();
    assert_eq!(keys(&group, 0).await.len(), 1);
    let left = leases.lease_time_to_live(LeaseTimeToLiveRequest { id: LEASE, keys: false }).await;
    assert_eq!(left.unwrap().into_inner().ttl, -1);
}

#[tokio::test]
async fn a_lease_outlives_a_pause_of_the_process_and_ends_later() {
    const TTL: i64 = 5;
    let group = Group::start(1).await;
    grant(&group, 0, TTL, ["held".to_owned()]).await;
    group.members[0].signal(Signal::STOP);
    // This sleep is intended: the test checks what happens after a pause longer than the lease's time to live.
    tokio::time::sleep(Duration::from_secs(TTL as u64 + 1)).await;
    group.members[0].signal(Signal::CONT);
    assert_eq!((keys(&group, 0).await.len(), renew(&group, 0).await), (1, TTL));
    until_async("the lease to expire", async || keys(&group, 0).await.is_empty().then_some(())).await;
}
