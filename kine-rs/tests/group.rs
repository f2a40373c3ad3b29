//! Tests a raft group of three processes. For example, killing the leader delays clients but loses no write, and a lost member
//! can be replaced.

use futures::channel::mpsc;
use futures::{StreamExt, stream};
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseStatus, MemberAddRequest, MemberListRequest,
    MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, WatchCreateRequest, WatchRequest,
};
use rustix::process::Signal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use testkit::disk::{self, Disk, fill};
use testkit::group::Group;
use testkit::http::{self, Answer};
use testkit::ports::free_port;
use tonic::transport::Channel;
use tonic::{Code, Status};

const MEMBERS: usize = 3;
const WITHIN: Duration = Duration::from_secs(60);
/// Time without a message from the leader after which the other members elect a new leader.
const ELECTION: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq)]
enum Accident {
    Kill,
    Pause,
    /// The leader is asked to stop.
    Stop,
}

/// Puts a key, on the condition that the key has been put exactly `version` times before.
async fn increment(kv: &mut KvClient<Channel>, key: &str, version: i64) -> Result<bool, Status> {
    let unchanged = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Version as i32,
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::Version(version)),
        ..Compare::default()
    };
    let put = PutRequest { key: key.to_owned().into(), value: vec![b'v'; 100].into(), ..Default::default() };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    let txn = TxnRequest { compare: vec![unchanged], success, failure: Vec::new() };
    Ok(kv.txn(txn).await?.into_inner().succeeded)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_ends_or_pauses_costs_time_but_no_write_is_lost_or_done_twice() {
    const CLIENTS: usize = 4;
    let mut group = Group::start(MEMBERS).await;
    let mut acknowledged = [0; MEMBERS * CLIENTS];
    for accident in [Accident::Kill, Accident::Pause, Accident::Kill, Accident::Stop] {
        let leader = group.leader().await;
        let stop = Arc::new(AtomicBool::new(false));
        let mut clients = Vec::new();
        // Start clients on the members that will survive, each with a key of its own.
        for member in (0..MEMBERS).filter(|member| *member != leader) {
            for client in 0..CLIENTS {
                let number = member * CLIENTS + client;
                let mut kv = KvClient::new(group.channel(member).await);
                let (stop, mut version) = (stop.clone(), acknowledged[number]);
                clients.push(tokio::spawn(async move {
                    let mut longest = Duration::ZERO;
                    while !stop.load(Ordering::Relaxed) {
                        let begun = Instant::now();
                        let done = increment(&mut kv, &format!("client/{number:02}"), version).await;
                        assert!(done.unwrap(), "put {version} of client {number} was done twice, or lost");
                        version += 1;
                        longest = longest.max(begun.elapsed());
                    }
                    (number, version, longest)
                }));
            }
        }
        let term = group.status((leader + 1) % MEMBERS).await.raft_term;
        let survivor = (leader + 1) % MEMBERS;
        match accident {
            Accident::Kill => {
                group.members[leader].kill().and_then(|()| group.members[leader].wait()).unwrap();
            }
            // The paused leader's connections stay open, but nothing answers on them.
            Accident::Pause => group.members[leader].signal(Signal::STOP),
            Accident::Stop => {
                let mut leases = LeaseClient::new(group.channel(leader).await);
                let grant = LeaseGrantRequest { ttl: 600, id: 0 };
                let id = leases.lease_grant(grant).await.unwrap().into_inner().id;
                let (renew, renewals) = mpsc::unbounded();
                renew.unbounded_send(LeaseKeepAliveRequest { id }).unwrap();
                let mut renewed = leases.lease_keep_alive(renewals).await.unwrap().into_inner();
                renewed.message().await.unwrap().unwrap();
                group.members[leader].signal(Signal::TERM);
                while group.status(survivor).await.raft_term == term {}
                // The old leader still serves its clients, because it hands over the leadership before it closes any connection.
                renew.unbounded_send(LeaseKeepAliveRequest { id }).unwrap();
                assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 600);
                drop(renew);
                group.stop(leader).await;
            }
        }
        group.ready(survivor).await;
        assert!(group.status(survivor).await.raft_term > term);
        // Writes continue under the new leader.
        let mut kv = KvClient::new(group.channel(survivor).await);
        kv.put(PutRequest { key: "after".into(), ..Default::default() }).await.unwrap();
        stop.store(true, Ordering::Relaxed);
        for client in clients {
            let (number, version, longest) = client.await.unwrap();
            assert!(version > acknowledged[number], "client {number} has written nothing");
            let is_smooth = accident != Accident::Stop || longest < ELECTION;
            assert!(is_smooth, "client {number} waited for {longest:?} while the leader stopped");
            acknowledged[number] = version;
        }
        if accident == Accident::Pause {
            group.members[leader].signal(Signal::CONT);
        } else {
            group.start_again(leader);
            // Even the restarted member's first answer must not be older than the state that the member had before the restart.
            let status = group.status(leader).await;
            assert!(status.leader != 0 && status.raft_term > term, "{status:?}");
        }
        group.ready(leader).await;
    }
    for member in 0..MEMBERS {
        let mut kv = KvClient::new(group.channel(member).await);
        for (number, version) in acknowledged.iter().enumerate().filter(|(_, version)| **version > 0) {
            let key = format!("client/{number:02}").into();
            let found = kv.range(RangeRequest { key, ..Default::default() }).await.unwrap().into_inner();
            assert_eq!(found.kvs[0].version, *version, "member {member}, client {number}");
        }
    }
    group.assert_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_grows_from_one_to_five_and_shrinks_to_one_under_load() {
    let mut group = Group::start(1).await;
    let stop = Arc::new(AtomicBool::new(false));
    let (mut kv, stopped) = (KvClient::new(group.channel(0).await), stop.clone());
    let client = tokio::spawn(async move {
        let mut version = 0;
        while !stopped.load(Ordering::Relaxed) {
            assert!(increment(&mut kv, "k", version).await.unwrap(), "put {version} was done twice, or lost");
            version += 1;
        }
        version
    });
    for _ in 1..5 {
        group.grow().await;
    }
    group.assert_equal().await;
    for _ in 1..5 {
        group.shrink().await;
    }
    stop.store(true, Ordering::Relaxed);
    let version = client.await.unwrap();
    // The remaining member can also restart without the removed members.
    group.kill(0).await;
    group.start_again(0);
    group.ready(0).await;
    let read = RangeRequest { key: "k".into(), ..Default::default() };
    let found = KvClient::new(group.channel(0).await).range(read).await.unwrap().into_inner();
    assert_eq!(found.kvs[0].version, version);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_join_right_after_a_compaction_are_given_nothing_twice_and_start_again_with_what_they_got()
 {
    let mut group = Group::start(1).await;
    let mut kv = KvClient::new(group.channel(0).await);
    let mut revision = 0;
    for _ in 0..20 {
        let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        revision = kv.put(put).await.unwrap().into_inner().header.unwrap().revision;
    }
    kv.compact(CompactionRequest { revision: revision - 5, physical: true }).await.unwrap();
    group.grow().await;
    group.assert_equal().await;
    // A new member's log begins after the entry that added the member, and the snapshot that it received ends before that entry.
    group.grow().await;
    for member in 0..3 {
        group.kill(member).await;
    }
    for member in 0..3 {
        group.start_again(member);
    }
    for member in 0..3 {
        group.ready(member).await;
        let log = std::fs::read_to_string(group.dir().join(format!("m{member}.log"))).unwrap();
        assert!(!log.contains("fetching all data again"), "{log}");
    }
    group.assert_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_member_is_replaced_on_an_empty_directory() {
    let mut group = Group::start(MEMBERS).await;
    let mut kv = KvClient::new(group.channel(0).await);
    for key in 0..20 {
        let value = vec![b'v'; 100_000].into();
        kv.put(PutRequest { key: format!("key/{key}").into(), value, ..Default::default() }).await.unwrap();
    }
    let mut cluster = ClusterClient::new(group.channel(0).await);
    let lost = group.kill(2).await;
    std::fs::remove_dir_all(group.dir().join("m2")).unwrap();
    // Starting as a founding member is refused, because the member has forgotten the entries that it had acknowledged.
    assert!(!group.spawn(2, "new").wait().unwrap().success());
    let log = std::fs::read_to_string(group.dir().join("m2.log")).unwrap();
    assert!(log.contains("has already been bootstrapped"), "{log}");
    cluster.member_remove(MemberRemoveRequest { id: lost }).await.unwrap();

    group.ports[2] = (free_port().unwrap(), free_port().unwrap());
    std::fs::remove_dir_all(group.dir().join("m2")).unwrap();
    // Joining is refused, because the member has not been added to the cluster yet.
    let refused = group.spawn(2, "existing").wait().unwrap();
    assert!(!refused.success() && !group.dir().join("m2/member/raft/identity").exists());
    // Even a call that changes nothing gets a log entry. A snapshot from before that entry would not list the new member.
    let mut maintenance = MaintenanceClient::new(group.channel(0).await);
    maintenance.alarm(AlarmRequest::default()).await.unwrap();
    let peer_ur_ls = vec![format!("http://127.0.0.1:{}", group.ports[2].1)];
    let added = cluster.member_add(MemberAddRequest { peer_ur_ls, is_learner: false }).await.unwrap();
    let added = added.into_inner().member.unwrap().id;
    assert_ne!(added, lost);
    group.members[2] = group.spawn(2, "existing");
    group.ready(2).await;
    assert!(group.metric(2, "etcd_snap_db_fsync_duration_seconds_count") >= Some(1.0));

    // The new member announces its name and its client address to the other members.
    let deadline = Instant::now() + WITHIN;
    loop {
        let list = cluster.member_list(MemberListRequest { linearizable: true }).await.unwrap().into_inner();
        let mut members: Vec<_> =
            list.members.into_iter().map(|member| (member.name, member.client_ur_ls)).collect();
        members.sort();
        let expected = (0..MEMBERS)
            .map(|member| (format!("m{member}"), vec![group.endpoint(member)]))
            .collect::<Vec<_>>();
        if members == expected {
            break;
        }
        assert!(Instant::now() < deadline, "{members:?}");
    }
    group.assert_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_peer_certificates_replicate_and_add_no_member_while_one_is_down() {
    let mut group = Group::new(MEMBERS);
    let mut authority = rcgen::CertificateParams::default();
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    authority.distinguished_name.push(rcgen::DnType::CommonName, "authority");
    let authority =
        rcgen::CertifiedIssuer::self_signed(authority, rcgen::KeyPair::generate().unwrap()).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let peer = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let peer = peer.signed_by(&key, &authority).unwrap();
    (group.peer_scheme, group.flags) = ("https", vec!["--peer-client-cert-auth".to_owned()]);
    for (name, pem) in [("trusted-ca", authority.pem()), ("cert", peer.pem()), ("key", key.serialize_pem())] {
        let file = group.dir().join(name);
        std::fs::write(&file, pem).unwrap();
        group.flags.push(format!("--peer-{name}-file={}", file.display()));
    }
    group.found().await;
    assert!(increment(&mut KvClient::new(group.channel(0).await), "k", 0).await.unwrap());
    group.assert_equal().await;

    group.kill(2).await;
    group.ready(0).await;
    let peer_ur_ls = vec![format!("https://127.0.0.1:{}", free_port().unwrap())];
    let added = ClusterClient::new(group.channel(0).await)
        .member_add(MemberAddRequest { peer_ur_ls, is_learner: false })
        .await;
    assert_eq!(added.unwrap_err().message(), "etcdserver: unhealthy cluster");
}

/// kube-apiserver requires a leader for its watches, because a watch on an isolated member would never deliver anything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_wants_a_leader_ends_when_there_is_none() {
    fn wants_leader<T>(message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        request
    }
    let mut group = Group::start(MEMBERS).await;
    let channel = group.channel(0).await;
    let create = || {
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        stream::iter([request]).chain(stream::pending())
    };
    let mut watch = WatchClient::new(channel.clone());
    let mut led = watch.watch(wants_leader(create())).await.unwrap().into_inner();
    let mut patient = watch.watch(create()).await.unwrap().into_inner();
    for watch in [&mut led, &mut patient] {
        assert!(watch.message().await.unwrap().unwrap().created);
    }
    group.kill(1).await;
    group.kill(2).await;
    let no_leader = |status: Status| {
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
    };
    no_leader(led.message().await.unwrap_err());
    let read = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    no_leader(KvClient::new(channel).range(wants_leader(read)).await.unwrap_err());
    assert!(futures::poll!(std::pin::pin!(patient.message())).is_pending());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_majority_reports_it_and_still_stops() {
    let mut group = Group::start(MEMBERS).await;
    let is_healthy = |answer: &Answer| answer.status == 200;
    assert!((0..MEMBERS).all(|member| is_healthy(&group.get(member, "/health"))));
    let leader = group.leader().await;
    let mut kv = KvClient::new(group.channel(leader).await);
    let mut leases = LeaseClient::new(group.channel(leader).await);
    let id = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap().into_inner().id;
    for other in (0..MEMBERS).filter(|member| *member != leader) {
        group.kill(other).await;
    }
    let mut lister = leases.clone();
    let renewal = tokio::spawn(async move {
        let renewals = leases.lease_keep_alive(stream::iter([LeaseKeepAliveRequest { id }])).await?;
        renewals.into_inner().message().await
    });
    let listed = lister.lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
    assert_eq!(listed, [LeaseStatus { id }], "a member lists its own leases");
    let mut ready = http::begin_get(group.address(leader), "/readyz");
    let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    let timed_out = kv.put(put).await.unwrap_err();
    assert_eq!((timed_out.code(), timed_out.message()), (Code::Unavailable, "etcdserver: request timed out"));
    let health = group.get(leader, "/health");
    assert!(health.status == 503 && health.body.contains("RAFT NO LEADER"), "{health:?}");
    let ready = http::receive(&mut ready).unwrap().body;
    assert!(ready.contains("[-]linearizable_read failed: etcdserver: request timed out\n"), "{ready}");
    assert_eq!(group.status(leader).await.errors, ["etcdserver: no leader"]);
    for invalid in [
        PutRequest::default(),
        PutRequest { key: "k".into(), value: vec![0; 1_600_000].into(), ..Default::default() },
    ] {
        assert_eq!(kv.put(invalid).await.unwrap_err().code(), Code::InvalidArgument);
    }
    let operations = vec![RequestOp { request: Some(Request::RequestPut(PutRequest::default())) }; 200];
    let invalid = TxnRequest { success: operations, ..Default::default() };
    assert_eq!(kv.txn(invalid).await.unwrap_err().code(), Code::InvalidArgument);
    for alive in ["/health?serializable=true", "/livez"] {
        assert!(is_healthy(&group.get(leader, alive)), "{alive}");
    }
    assert!(
        group.metric(leader, "etcd_server_proposals_pending") > Some(0.0),
        "the write waits for the others"
    );
    group.stop(leader).await;
    assert!(renewal.await.unwrap().is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_refuses_the_same_calls_as_in_etcd_and_has_its_own_quota_once_promoted() {
    const QUOTA: usize = 64 << 10;
    let mut group = Group::start(1).await;
    group.ports.push((free_port().unwrap(), free_port().unwrap()));
    let mut cluster = ClusterClient::new(group.channel(0).await);
    let peer_ur_ls = vec![format!("http://127.0.0.1:{}", group.ports[1].1)];
    let added = cluster.member_add(MemberAddRequest { peer_ur_ls, is_learner: true }).await.unwrap();
    let id = added.into_inner().member.unwrap().id;
    let learner = group.spawn_with(1, "existing", &[&format!("--quota-backend-bytes={QUOTA}")]);
    group.members.push(learner);
    let mut kv = KvClient::new(group.channel(1).await);
    let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    let refused = kv.put(put.clone()).await.unwrap_err();
    let text = "etcdserver: rpc not supported for learner";
    assert_eq!((refused.code(), refused.message()), (Code::FailedPrecondition, text));
    let old = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    kv.range(old).await.unwrap();
    assert!(group.status(1).await.is_learner);
    let ready = group.get(1, "/readyz").body;
    assert!(ready.contains("[-]non_learner failed: not supported for learner\n"), "{ready}");
    assert!(ready.contains("[+]linearizable_read ok\n"), "{ready}");

    let deadline = Instant::now() + WITHIN;
    while let Err(status) = cluster.member_promote(MemberPromoteRequest { id }).await {
        assert!(Instant::now() < deadline, "{status}");
    }
    group.ready(1).await;
    kv.put(put.clone()).await.unwrap();
    let large = PutRequest { value: vec![b'v'; QUOTA].into(), ..put };
    let refused = kv.put(large.clone()).await.unwrap_err();
    let text = "etcdserver: mvcc: database space exceeded";
    assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, text));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_address_of_a_member_does_no_harm_while_it_runs() {
    let group = Group::start(MEMBERS).await;
    let leader = group.leader().await;
    for member in 0..MEMBERS {
        let id = group.status(member).await.header.unwrap().member_id;
        let peer_ur_ls = vec![format!("http://127.0.0.1:{member}")];
        let mut cluster = ClusterClient::new(group.channel(member).await);
        cluster.member_update(MemberUpdateRequest { id, peer_ur_ls }).await.unwrap();
    }
    // The other members have not sent requests to this member yet, so they must open new connections to it now.
    group.let_lead((leader + 1) % MEMBERS).await;
    for member in 0..MEMBERS {
        let put = PutRequest { key: "k".into(), ..Default::default() };
        KvClient::new(group.channel(member).await).put(put).await.unwrap();
    }
    group.assert_equal().await;
}

/// Replaces a value in a stopped member's row files by another of the same length, and corrects the checksums. This simulates a
/// software bug rather than a disk fault. The format is described in docs/internals/formats/row-files.md.
fn falsify(rows: &Path, value: &[u8], other: &[u8]) {
    for file in std::fs::read_dir(rows).unwrap().map(|entry| entry.unwrap().path()) {
        let mut bytes = std::fs::read(&file).unwrap();
        if file.extension().is_none_or(|extension| extension != "rows") {
            continue;
        }
        let seed = crc32c::crc32c(&bytes[16..24]);
        let mut start = 64;
        while let Some(length) = bytes.get(start + 4..start + 8) {
            let length = u32::from_le_bytes(length.try_into().unwrap()) as usize;
            let end = start + 9 + length;
            if length == 0 || end > bytes.len() {
                break;
            }
            if let Some(at) = bytes[start..end].windows(value.len()).position(|window| window == value) {
                bytes[start + at..start + at + value.len()].copy_from_slice(other);
                let checksum = crc32c::crc32c_append(seed, &bytes[start + 4..end]);
                bytes[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
                return std::fs::write(&file, &bytes).unwrap();
            }
            start = end.next_multiple_of(8);
        }
    }
    panic!("no file in {} has the value", rows.display());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_data_differs_is_repaired_if_there_is_a_majority() {
    let mut group = Group::start(MEMBERS).await;
    let leader = group.leader().await;
    let follower = (leader + 1) % MEMBERS;
    let mut kv = KvClient::new(group.channel(leader).await);
    kv.put(PutRequest { key: "k".into(), value: "the right value".into(), ..Default::default() })
        .await
        .unwrap();
    group.ready(follower).await;
    // Check the metrics that dashboards use: one member leads, and all members write, send and receive.
    let leads: Vec<_> = (0..MEMBERS).map(|member| group.metric(member, "etcd_server_is_leader")).collect();
    assert_eq!(leads.iter().flatten().sum::<f64>(), 1.0, "{leads:?}");
    for name in [
        "etcd_disk_wal_write_bytes_total",
        "etcd_disk_wal_fsync_duration_seconds_count",
        "etcd_network_peer_sent_bytes_total",
        "etcd_network_peer_received_bytes_total",
        "etcd_network_active_peers",
        "etcd_server_leader_changes_seen_total",
    ] {
        for member in 0..MEMBERS {
            assert!(group.metric(member, name) > Some(0.0), "{name} of member {member}");
        }
    }
    assert!(group.metric(leader, "etcd_network_peer_round_trip_time_seconds_count") > Some(0.0));

    let falsified = async |group: &mut Group| {
        let id = group.kill(follower).await;
        falsify(
            &group.dir().join(format!("m{follower}/member/state.rows")),
            b"the right value",
            b"the wrong value",
        );
        id
    };
    let evidence = group.dir().join(format!("m{follower}/member/state.rows.differing"));
    for leads in [false, true] {
        let target_id = falsified(&mut group).await;
        // If the member with the falsified value is the leader, the other members must detect the difference. So the leader's own
        // check gets a long interval.
        let flags: &[&str] = if leads { &["--corrupt-check-time=1h"] } else { &[] };
        group.members[follower] = group.spawn_with(follower, "existing", flags);
        group.ready(follower).await;
        if leads {
            let mut of_leader = MaintenanceClient::new(group.channel(group.leader().await).await);
            of_leader.move_leader(proto::etcdserverpb::MoveLeaderRequest { target_id }).await.unwrap();
        }
        let mut own = KvClient::new(group.channel(follower).await);
        testkit::wait::until_async("the repair", async || {
            kv.put(PutRequest { key: "other".into(), ..Default::default() }).await.unwrap();
            let read = own.range(RangeRequest { key: "k".into(), ..Default::default() }).await.ok()?;
            (read.get_ref().kvs[0].value == "the right value").then_some(())
        })
        .await;
        let mut kept =
            std::fs::read_dir(&evidence).unwrap().map(|file| std::fs::read(file.unwrap().path()).unwrap());
        assert!(kept.any(|file| file.windows(15).any(|bytes| bytes == b"the wrong value")));
        std::fs::remove_dir_all(&evidence).unwrap();
    }

    falsified(&mut group).await;
    group.kill((follower + 1) % MEMBERS).await;
    group.start_again(follower);
    group.ready(follower).await;
    let mut maintenance = MaintenanceClient::new(group.channel(leader).await);
    let deadline = Instant::now() + WITHIN;
    let alarms = loop {
        let alarms = maintenance.alarm(AlarmRequest::default()).await.unwrap().into_inner().alarms;
        if !alarms.is_empty() {
            break alarms;
        }
        assert!(Instant::now() < deadline, "nobody has noticed");
    };
    assert_eq!((alarms[0].alarm, evidence.exists()), (AlarmType::Corrupt as i32, false));
    let refused = kv.put(PutRequest { key: "k".into(), ..Default::default() }).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: corrupt cluster");
}

/// Changes one byte of a file.
fn flip(file: &Path, offset: usize) {
    let mut bytes = std::fs::read(file).unwrap();
    bytes[offset] ^= 1;
    std::fs::write(file, bytes).unwrap();
}

fn row_files(dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> =
        files.filter(|file| file.extension().is_some_and(|extension| extension == "rows")).collect();
    files.sort();
    files
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_data_of_a_member_is_replaced_by_that_of_the_others() {
    let mut group = Group::start(MEMBERS).await;
    let put = PutRequest { key: "damaged".into(), value: "a value on the disk".into(), ..Default::default() };
    KvClient::new(group.channel(0).await).put(put.clone()).await.unwrap();
    for (member, leads) in [(0, true), (1, false)] {
        let rows = group.dir().join(format!("m{member}/member/state.rows"));
        group.ready(member).await;
        group.kill(member).await;
        group.start_again(member);
        group.ready(member).await;
        // A leader has to hand over the leadership before it can fetch data from the other members.
        if leads {
            group.let_lead(member).await;
        }
        // The value is no longer in the member's memory, so a read goes to the damaged file.
        let found = row_files(&rows).into_iter().find_map(|file| {
            let bytes = std::fs::read(&file).unwrap();
            let at = bytes.windows(put.value.len()).position(|window| window == put.value)?;
            Some((file, at))
        });
        let (file, at) = found.expect("the value is in a file");
        flip(&file, at);
        let read = RangeRequest { key: put.key.clone(), serializable: true, ..Default::default() };
        let mut kv = KvClient::new(group.channel(member).await);
        let error = kv.range(read.clone()).await.unwrap_err();
        assert!(error.message().contains(file.to_str().unwrap()), "{error}");
        let deadline = Instant::now() + WITHIN;
        let repaired = loop {
            match kv.range(read.clone()).await {
                Ok(reply) => break reply.into_inner().kvs,
                Err(status) => assert!(Instant::now() < deadline, "member {member}: {status}"),
            }
        };
        assert_eq!(repaired[0].value, put.value);
        group.assert_equal().await;

        // The member's log begins after the data that it fetched. The log cannot rebuild that data, so the data is fetched again.
        group.kill(member).await;
        flip(&row_files(&rows)[0], 20);
        group.start_again(member);
        group.ready(member).await;
        let log = std::fs::read_to_string(group.dir().join(format!("m{member}.log"))).unwrap();
        assert_eq!(log.matches("fetching all data again").count(), 2, "{log}");
        assert!(!rows.with_extension("rows.damaged").exists());
    }
    group.assert_equal().await;

    // Damage the member's identity file and its log. The damaged part of the log includes entry headers, so the member cannot
    // tell which entries it has lost.
    for _ in 0..4 {
        KvClient::new(group.channel(0).await).put(put.clone()).await.unwrap();
    }
    group.assert_equal().await;
    group.kill(1).await;
    let log = group.dir().join("m1/member/raft");
    flip(&log.join("identity"), 30);
    let segment = log.join("0000000000000001.log");
    let mut bytes = std::fs::read(&segment).unwrap();
    let mut values = bytes.windows(put.value.len()).enumerate().filter(|(_, window)| *window == put.value);
    let (before_last, _) = values.nth_back(1).unwrap();
    bytes[before_last - 200..before_last].fill(7);
    std::fs::write(&segment, bytes).unwrap();
    group.start_again(1);
    group.ready(1).await;
    group.assert_equal().await;
    let log = std::fs::read_to_string(group.dir().join("m1.log")).unwrap();
    assert_eq!(log.matches("the raft log is damaged").count(), 1, "{log}");

    // A member that has set its damaged data aside has no data, so it must refuse to start alone.
    for member in 0..MEMBERS {
        group.kill(member).await;
    }
    let rows = group.dir().join("m0/member/state.rows");
    flip(&row_files(&rows)[0], 20);
    group.start_again(0);
    // `kill` first asks for the member's status, which the member answers only after it has begun a new log.
    group.kill(0).await;
    let deadline = Instant::now() + WITHIN;
    group.members[0] = group.spawn_with(0, "new", &["--force-new-cluster"]);
    let refused = loop {
        if let Some(status) = group.members[0].try_wait().unwrap() {
            break status;
        }
        assert!(Instant::now() < deadline, "it runs without its data");
        std::thread::yield_now();
    };
    assert!(!refused.success() && rows.with_extension("rows.damaged").exists());
}

const MIB: u64 = 1 << 20;

/// Starts a group whose first member has a separate disk. Returns `None` if this machine can't provide such a disk.
async fn on_own_disk(members: usize, test: &str) -> Option<(Group, PathBuf)> {
    if !disk::is_possible(test) {
        return None;
    }
    let mut group = Group::new(members);
    let dir = group.dir().join("m0");
    std::fs::create_dir(&dir).unwrap();
    group.disk = Some(Disk::mount(&dir).unwrap());
    group.found().await;
    Some((group, dir))
}

async fn alarms(group: &Group, member: usize) -> Vec<(u64, i32)> {
    let mut maintenance = MaintenanceClient::new(group.channel(member).await);
    let alarms = maintenance.alarm(AlarmRequest::default()).await.unwrap().into_inner().alarms;
    alarms.into_iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect()
}

/// True if the member has the key. The read is serializable, so the member's data may be stale.
async fn has_key(group: &Group, member: usize, key: &str) -> bool {
    let read = RangeRequest { key: key.to_owned().into(), serializable: true, ..Default::default() };
    KvClient::new(group.channel(member).await).range(read).await.unwrap().into_inner().count == 1
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_full_disk_leaves_the_writes_to_the_others() {
    let test = "a_member_with_a_full_disk_leaves_the_writes_to_the_others";
    let Some((mut group, dir)) = on_own_disk(MEMBERS, test).await else { return };
    group.let_lead(0).await;
    let id = group.status(0).await.header.unwrap().member_id;
    let nospace = [(id, AlarmType::Nospace as i32)];
    let put = |bytes| PutRequest { key: "k".into(), value: vec![b'v'; bytes].into(), ..Default::default() };
    let mut kv = KvClient::new(group.channel(1).await);
    kv.put(put(1)).await.unwrap();

    fill(&dir, 48 * MIB);
    let deadline = Instant::now() + WITHIN;
    while group.leader().await == 0 || alarms(&group, 1).await != nospace {
        kv.put(put(1)).await.expect("no write is refused");
        assert!(Instant::now() < deadline, "the full member leads");
    }
    // Writes through the other members no longer fit on this member's disk.
    let ballast = fill(&dir, 0);
    for _ in 0..8 {
        kv.put(put(MIB as usize)).await.unwrap();
    }
    for is_restarted in [false, true] {
        if is_restarted {
            group.stop(0).await;
            group.start_again(0);
        }
        assert!(has_key(&group, 0, "k").await);
        KvClient::new(group.channel(0).await).put(put(1)).await.unwrap();
    }
    std::fs::remove_file(ballast).unwrap();
    group.assert_equal().await;
    while !alarms(&group, 1).await.is_empty() {
        assert!(Instant::now() < deadline, "the alarm stays");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_of_an_only_member_refuses_new_values_and_nothing_else() {
    const KEYS: usize = 200;
    let test = "a_full_disk_of_an_only_member_refuses_new_values_and_nothing_else";
    let Some((mut group, dir)) = on_own_disk(1, test).await else { return };
    let mut kv = KvClient::new(group.channel(0).await);
    let put = |key: usize| PutRequest { key: format!("k{key:03}").into(), ..Default::default() };
    for key in 0..KEYS {
        kv.put(put(key)).await.unwrap();
    }
    let delete = |from: &str, to: &str| DeleteRangeRequest {
        key: from.to_owned().into(),
        range_end: to.to_owned().into(),
        ..Default::default()
    };
    fill(&dir, 48 * MIB);
    assert_refused(&group, &mut kv).await;
    // A deletion is accepted, because it helps to free space.
    kv.delete_range(delete("k000", "")).await.unwrap();
    assert!(!has_key(&group, 0, "k000").await && has_key(&group, 0, "k001").await);

    let ballast = fill(&dir, 0);
    group.stop(0).await;
    group.start_again(0);
    group.ready(0).await;
    let mut other = KvClient::new(group.channel(0).await);
    let all = delete("k", "l");
    let waiting = tokio::spawn(async move { other.delete_range(all).await });
    let deadline = Instant::now() + WITHIN;
    while group.metric(0, "etcd_server_proposals_pending") == Some(0.0) {
        assert!(Instant::now() < deadline, "the deletion does not arrive");
    }
    assert_refused(&group, &mut kv).await;
    assert!(!waiting.is_finished());
    std::fs::remove_file(ballast).unwrap();
    assert_eq!(waiting.await.unwrap().unwrap().into_inner().deleted, KEYS as i64 - 1);
    while !alarms(&group, 0).await.is_empty() {
        assert!(Instant::now() < deadline, "the alarm stays");
    }
    kv.put(put(KEYS)).await.unwrap();
}

/// Asserts that the only member refuses a put because its disk is full, and answers all other requests.
async fn assert_refused(group: &Group, kv: &mut KvClient<Channel>) {
    let deadline = Instant::now() + WITHIN;
    let put = PutRequest { key: "another".into(), ..Default::default() };
    // The member checks its free disk space every few milliseconds.
    let refused = loop {
        match kv.put(put.clone()).await {
            Err(refused) => break refused,
            Ok(_) => assert!(Instant::now() < deadline, "the full disk is not noticed"),
        }
    };
    let text = "etcdserver: mvcc: database space exceeded";
    assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, text));
    let id = group.status(0).await.header.unwrap().member_id;
    assert_eq!(alarms(group, 0).await, [(id, AlarmType::Nospace as i32)]);
    let found = kv.range(RangeRequest { key: "k001".into(), ..Default::default() }).await.unwrap();
    assert_eq!(found.into_inner().count, 1);
}

#[tokio::test]
async fn a_second_downgrade_is_refused_by_every_member() {
    use proto::etcdserverpb::DowngradeRequest;
    use proto::etcdserverpb::downgrade_request::DowngradeAction::{Enable, Validate};
    let group = Group::start(2).await;
    let downgrade = async |member, action| {
        let request = DowngradeRequest { action, version: "3.6".to_owned() };
        MaintenanceClient::new(group.channel(member).await).downgrade(request).await
    };
    downgrade(0, Enable as i32).await.unwrap();
    for (member, action) in [(0, Enable), (0, Validate), (1, Enable), (1, Validate)] {
        let refusal = downgrade(member, action as i32).await.unwrap_err();
        assert_eq!(refusal.message(), "etcdserver: cluster has a downgrade job in progress");
    }
}

/// Each write reaches a follower in a buffer of its own, which is far larger than the write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_small_writes_take_no_more_memory_on_a_follower_than_on_the_leader() {
    let group = Group::start(MEMBERS).await;
    let leader = group.leader().await;
    let memory = |member| group.metric(member, "process_resident_memory_bytes").unwrap() / 1e6;
    let members = [leader, (leader + 1) % MEMBERS];
    let mut kv = KvClient::new(group.channel(leader).await);
    let before = members.map(memory);
    for n in 0..3_000 {
        assert!(increment(&mut kv, &format!("key{n}"), 0).await.unwrap());
    }
    let [of_leader, of_follower] = [0, 1].map(|at| memory(members[at]) - before[at]);
    assert!(
        of_follower < of_leader + 6.0,
        "the leader grew by {of_leader} MB, a follower by {of_follower} MB"
    );
}
