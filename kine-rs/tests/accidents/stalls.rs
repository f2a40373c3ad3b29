//! Disks that hang.

use crate::leases::{grant, renew};
use crate::{keys, log, put};
use std::time::Duration;
use testkit::disk::{self, Disk};
use testkit::group::Group;
use testkit::wait::until_async;

/// Starts a group whose first member is the leader and has a separate disk.
async fn with_disk(members: usize) -> Group {
    let mut group = Group::new(members);
    let at = group.dir().join("m0");
    std::fs::create_dir(&at).unwrap();
    group.disk = Some(Disk::mount(&at).unwrap());
    group.found().await;
    group.let_lead(0).await;
    group
}

async fn until_readyz(group: &Group, member: usize, status: u16) {
    let has_status = async || (group.get(member, "/readyz").status == status).then_some(());
    until_async(&format!("/readyz of member {member} to be {status}"), has_status).await;
}

#[tokio::test]
async fn a_leader_whose_disk_hangs_yields_and_is_not_ready() {
    if !disk::is_possible("a_leader_whose_disk_hangs_yields_and_is_not_ready") {
        return;
    }
    let group = with_disk(3).await;
    grant(&group, 1, 60, ["held".to_owned()]).await;
    let frozen = group.disk.as_ref().unwrap().freeze().unwrap();
    put(&group, 1, "during", "1").await;
    assert_ne!(group.status(1).await.leader, group.status(0).await.header.unwrap().member_id);
    assert_eq!(renew(&group, 2).await, 60);
    until_readyz(&group, 0, 503).await;
    until_readyz(&group, 1, 200).await;
    drop(frozen);
    until_readyz(&group, 0, 200).await;
    assert_eq!(keys(&group, 0).await.len(), 2);
    group.assert_equal().await;
}

#[tokio::test]
async fn no_lease_expires_while_the_only_disk_hangs() {
    const TTL: i64 = 5;
    if !disk::is_possible("no_lease_expires_while_the_only_disk_hangs") {
        return;
    }
    let group = with_disk(1).await;
    grant(&group, 0, TTL, ["held".to_owned()]).await;
    let frozen = group.disk.as_ref().unwrap().freeze().unwrap();
    let thaw = async {
        // This sleep is intended: the test checks what happens after an outage longer than the lease's time to live.
        tokio::time::sleep(Duration::from_secs(TTL as u64 + 2)).await;
        drop(frozen);
    };
    tokio::join!(put(&group, 0, "waits", "1"), thaw);
    assert_eq!((keys(&group, 0).await.len(), renew(&group, 0).await), (2, TTL), "{}", log(&group, 0));
}
