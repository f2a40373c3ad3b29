//! A running group of three is upgraded member by member, while clients send requests through every member.
//!
//! `K0S_TEST_OLD_KINE` names the `kine` binary of an earlier release. `make test-long PART=upgrade` builds the earlier releases.
//! Without the variable, the old and the new binary are both this release, so only restarts are tested. `make test` upgrades
//! only the first member.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    WatchCreateRequest, WatchRequest,
};
use testkit::effort;
use testkit::group::Group;
use testkit::programs::kine;
use testkit::server::connect;
use testkit::wait::until_async;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::transport::Channel;

const MEMBERS: usize = 3;
/// Time to live of the leases that are renewed continuously. It is longer than any pause on a loaded machine.
const TTL_SECONDS: i64 = 120;
const PAUSE: Duration = Duration::from_millis(10);

/// The results that the clients of one member have seen.
#[derive(Default)]
struct Seen {
    /// Revision of each acknowledged write. Every key is written once.
    written: BTreeMap<Bytes, i64>,
    renewals: usize,
    events: Vec<(i64, Bytes)>,
}

type Shared = Arc<Mutex<Seen>>;

#[tokio::test]
async fn a_group_under_load_is_upgraded_member_by_member() {
    let old = std::env::var_os("K0S_TEST_OLD_KINE").map_or_else(kine, PathBuf::from);
    let (old, new) = (old.canonicalize().unwrap(), kine());
    let mut group = Group::new(MEMBERS);
    start_with(&group, &old);
    group.found().await;
    let load = Load::start(&group).await;
    load.exercise(&group).await;

    for member in 0..effort::choose(1, MEMBERS) {
        // The first member is upgraded while it is a follower. Each other member is upgraded while it is the leader.
        group.let_lead(member.max(1)).await;
        group.stop(member).await;
        start_with(&group, &new);
        group.start_again(member);
        group.ready(member).await;
        // Each release leads once, and a new member of the other release gets all data from that leader.
        for (leader, joining) in [(member + 1, &new), (member, &old)] {
            if member + 1 < MEMBERS {
                group.let_lead(leader).await;
                load.exercise(&group).await;
            }
            if member == 0 {
                start_with(&group, joining);
                group.grow().await;
                group.assert_equal().await;
                group.shrink().await;
                std::fs::remove_dir_all(group.dir().join(format!("m{MEMBERS}"))).unwrap();
            }
        }
        group.kill(member).await;
        start_with(&group, &new);
        group.start_again(member);
        load.exercise(&group).await;
    }
    load.check(&group).await;
}

/// Makes members that are started from now on run this program.
fn start_with(group: &Group, program: &Path) {
    let (link, next) = (group.dir().join("etcd"), group.dir().join("etcd.next"));
    std::os::unix::fs::symlink(program, &next).unwrap();
    std::fs::rename(next, link).unwrap();
}

struct Load {
    seen: Vec<Shared>,
    writers: JoinSet<()>,
    others: JoinSet<()>,
}

impl Load {
    async fn start(group: &Group) -> Load {
        let mut load = Load { seen: Vec::new(), writers: JoinSet::new(), others: JoinSet::new() };
        for member in 0..MEMBERS {
            let (endpoint, seen) = (group.endpoint(member), Shared::default());
            let lease = leased_key(group, member, &format!("kept/{member}"), TTL_SECONDS).await;
            load.writers.spawn(write(endpoint.clone(), member, seen.clone()));
            load.others.spawn(renew(endpoint.clone(), lease, seen.clone()));
            load.others.spawn(watch(endpoint, seen.clone()));
            load.seen.push(seen);
        }
        load
    }

    /// Waits until the clients of every member have made progress. Then checks through every member that leases can end.
    async fn exercise(&self, group: &Group) {
        let counts = |seen: &Shared| {
            let seen = seen.lock().unwrap();
            [seen.written.len(), seen.events.len(), seen.renewals]
        };
        let before: Vec<_> = self.seen.iter().map(counts).collect();
        let writes = effort::choose(10, 100);
        for (member, (seen, before)) in self.seen.iter().zip(before).enumerate() {
            until_async(&format!("writes, events and renewals through member {member}"), async || {
                let now = counts(seen);
                (now[0] >= before[0] + writes && now[1] >= before[1] + writes && now[2] > before[2])
                    .then_some(())
            })
            .await;
            let id = leased_key(group, member, "ending/revoked", TTL_SECONDS).await;
            until_async("a lease to be revoked", async || {
                // An attempt whose answer is lost may have taken effect.
                LeaseClient::new(group.channel(member).await)
                    .lease_revoke(LeaseRevokeRequest { id })
                    .await
                    .ok();
                keys(group, member, "ending/revoked").await.is_empty().then_some(())
            })
            .await;
        }
        leased_key(group, 0, "ending/expired", 1).await;
        until_async("a lease to expire", async || keys(group, 0, "ending/").await.is_empty().then_some(()))
            .await;
        group.assert_equal().await;
    }

    async fn check(mut self, group: &Group) {
        self.writers.shutdown().await;
        // Writes that are still in flight may follow this one.
        let last = PutRequest { key: "load/last".into(), ..Default::default() };
        let last = KvClient::new(group.channel(0).await).put(last).await.unwrap().into_inner();
        let last = last.header.unwrap().revision;
        for member in 0..MEMBERS {
            let mut stored = keys(group, member, "load/").await;
            stored.retain(|_, revision| *revision <= last);
            for seen in &self.seen {
                for (key, revision) in &seen.lock().unwrap().written {
                    assert_eq!(stored.get(key), Some(revision), "{key:?} at member {member}");
                }
            }
            let mut expected: Vec<_> = stored.into_iter().map(|(key, revision)| (revision, key)).collect();
            expected.sort();
            let events = until_async("the last event", async || {
                let events = &self.seen[member].lock().unwrap().events;
                let end = events.iter().position(|(revision, _)| *revision == last)?;
                Some(events[..=end].to_vec())
            });
            assert!(events.await == expected, "the watch through member {member} differs from its keys");
            assert_eq!(keys(group, member, "kept/").await.len(), MEMBERS, "a renewed lease has ended");
            assert_eq!(group.status(member).await.errors, [""; 0]);
        }
        assert!(self.others.try_join_next().is_none(), "a client has failed");
        group.assert_equal().await;
    }
}

/// Grants a lease through a member, attaches a key, and returns its id.
async fn leased_key(group: &Group, member: usize, key: &str, ttl: i64) -> i64 {
    until_async("a lease with a key", async || {
        let channel = group.channel(member).await;
        let granted = LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { ttl, id: 0 }).await;
        let lease = granted.ok()?.into_inner().id;
        let put = PutRequest { key: key.to_owned().into(), lease, ..Default::default() };
        KvClient::new(channel).put(put).await.ok().map(|_| lease)
    })
    .await
}

/// Returns the keys with this prefix and their revisions. Asserts that the test's clients have written each key once, with the
/// key's name as the value.
async fn keys(group: &Group, member: usize, prefix: &str) -> BTreeMap<Bytes, i64> {
    let range = RangeRequest {
        key: prefix.to_owned().into(),
        range_end: format!("{prefix}~").into(),
        ..Default::default()
    };
    let read = until_async("a read", async || {
        let mut kv = KvClient::new(group.channel(member).await).max_decoding_message_size(usize::MAX);
        kv.range(range.clone()).await.ok()
    });
    let kvs = read.await.into_inner().kvs;
    for kv in kvs.iter().filter(|kv| kv.key.starts_with(b"load/") && kv.key != "load/last") {
        assert!(kv.version == 1 && kv.value == kv.key, "{kv:?}");
    }
    kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect()
}

/// Connects to a member, and keeps trying while the member restarts.
async fn reconnect(endpoint: &str) -> Channel {
    loop {
        tokio::time::sleep(PAUSE).await;
        if let Ok(channel) = connect(endpoint).await {
            return channel;
        }
    }
}

async fn write(endpoint: String, member: usize, seen: Shared) {
    let mut kv = KvClient::new(reconnect(&endpoint).await);
    for number in 0u64.. {
        let key = Bytes::from(format!("load/{member}/{number}"));
        match kv.put(PutRequest { key: key.clone(), value: key.clone(), ..Default::default() }).await {
            Ok(reply) => {
                seen.lock().unwrap().written.insert(key, reply.into_inner().header.unwrap().revision);
            }
            Err(_) => kv = KvClient::new(reconnect(&endpoint).await),
        }
        // The short variant of the test pauses, to leave the processor to other tests.
        tokio::time::sleep(effort::choose(5 * PAUSE, Duration::ZERO)).await;
    }
}

async fn renew(endpoint: String, id: i64, seen: Shared) {
    loop {
        let mut leases = LeaseClient::new(reconnect(&endpoint).await);
        let requests = futures::stream::repeat(LeaseKeepAliveRequest { id }).throttle(20 * PAUSE);
        let Ok(replies) = leases.lease_keep_alive(requests).await else { continue };
        let mut replies = replies.into_inner();
        while let Ok(Some(reply)) = replies.message().await {
            assert!(reply.ttl > 0, "the lease that is renewed through {endpoint} has ended");
            seen.lock().unwrap().renewals += 1;
        }
    }
}

async fn watch(endpoint: String, seen: Shared) {
    loop {
        let start_revision = seen.lock().unwrap().events.last().map_or(1, |(revision, _)| revision + 1);
        let create = WatchCreateRequest {
            key: "load/".into(),
            range_end: "load0".into(),
            start_revision,
            ..Default::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::once(create).chain(tokio_stream::pending());
        let Ok(replies) = WatchClient::new(reconnect(&endpoint).await).watch(requests).await else {
            continue;
        };
        let mut replies = replies.into_inner();
        while let Ok(Some(reply)) = replies.message().await {
            let events = reply.events.into_iter().filter_map(|event| event.kv);
            seen.lock().unwrap().events.extend(events.map(|kv| (kv.mod_revision, kv.key)));
        }
    }
}
