//! Several processes share one database. All of them see the same writes in the same order, whatever happens to the processes
//! and the database.

mod endpoints;
mod faults;
mod fixtures;
mod health;
mod links;
mod losses;
mod proxy;
mod refusals;
mod restore;
mod switchover;
mod takeover;
mod upkeep;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use proto::authpb::UserAddOptions;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    AuthUserAddRequest, AuthUserGetRequest, Compare, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use rustix::process::{Pid, Signal};
use testkit::database::{Database, Engine};
use testkit::server::{Flavor, Options, Server, connect};
use testkit::wait::until_async;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

const PROCESSES: usize = 3;
const WITHIN: Duration = Duration::from_secs(60);

fn flavor(engine: Engine) -> Flavor {
    engine.into()
}

fn on(endpoint: &str) -> Options {
    Options { database: Some(endpoint.to_owned()), ..Options::default() }
}

async fn processes(engine: Engine, endpoint: &str) -> Vec<Server> {
    let mut servers = Vec::new();
    for _ in 0..PROCESSES {
        servers.push(Server::start(flavor(engine), on(endpoint)).await.unwrap());
    }
    servers
}

async fn kv(server: &Server) -> KvClient<Channel> {
    KvClient::new(connect(&server.endpoint()).await.unwrap())
}

fn send(server: &Server, signal: Signal) {
    let pid = Pid::from_raw(server.pid().unwrap() as i32).unwrap();
    testkit::process::send(pid, signal).unwrap();
}

/// Puts a key if its version is `version`. Returns the new revision, or `None` if the version differs.
async fn increment(
    kv: &mut KvClient<Channel>,
    key: &str,
    version: i64,
) -> Result<Option<i64>, tonic::Status> {
    let unchanged = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Version as i32,
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::Version(version)),
        ..Compare::default()
    };
    let put =
        PutRequest { key: key.to_owned().into(), value: version.to_string().into(), ..Default::default() };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    let txn = TxnRequest { compare: vec![unchanged], success, failure: Vec::new() };
    let response = kv.txn(txn).await?.into_inner();
    Ok(response.succeeded.then(|| response.header.unwrap().revision))
}

/// Returns all events of the keys below `c/`, from revision 2 to `upto`, grouped by revision. Panics if an event is missing or
/// comes twice.
fn history(channel: Channel, upto: i64) -> JoinHandle<BTreeMap<i64, (Bytes, Bytes)>> {
    tokio::spawn(async move {
        let create = WatchCreateRequest {
            key: "c/".into(),
            range_end: "c0".into(),
            start_revision: 2,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::StreamExt::chain(tokio_stream::once(request), tokio_stream::pending());
        let mut responses = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
        let mut seen = BTreeMap::new();
        while (seen.len() as i64) < upto - 1 {
            let response = responses.message().await.unwrap().expect("the watch goes on");
            assert!(!response.canceled, "{response:?}");
            for event in response.events {
                let kv = event.kv.unwrap();
                assert_eq!(kv.mod_revision, seen.len() as i64 + 2, "no gap and no repetition");
                seen.insert(kv.mod_revision, (kv.key, kv.value));
            }
        }
        seen
    })
}

/// Runs `disturb` while clients of all processes write. Each client writes to its own key and to one shared key. Asserts that
/// every acknowledged write took effect once, at its revision, and that watches through all processes show the same history.
async fn writers_on_all(engine: Engine, endpoint: &str, disturb: impl AsyncFnOnce(&[Server])) {
    assert_eq!(failures_of_writers(engine, endpoint, disturb).await, [""; 0]);
}

/// Like [`writers_on_all`], but returns the errors of failed requests. After a failure, a client continues with a new key.
async fn failures_of_writers(
    engine: Engine,
    endpoint: &str,
    disturb: impl AsyncFnOnce(&[Server]),
) -> Vec<String> {
    const CLIENTS: usize = 4;
    let servers = processes(engine, endpoint).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = Vec::new();
    for (process, server) in servers.iter().enumerate() {
        for client in 0..CLIENTS {
            let mut kv = kv(server).await;
            let stop = stop.clone();
            clients.push(tokio::spawn(async move {
                let (mut version, mut acknowledged, mut failures) = (0, Vec::new(), Vec::new());
                while !stop.load(Ordering::Relaxed) {
                    let own = format!("c/{process}/{client}/{}", failures.len());
                    let round = async {
                        let revision = increment(&mut kv, &own, version).await?;
                        let revision = revision
                            .unwrap_or_else(|| panic!("put {version} of {own} was done twice, or lost"));
                        acknowledged.push((revision, own.clone(), version));
                        let shared =
                            kv.range(RangeRequest { key: "c/all".into(), ..Default::default() }).await?;
                        let shared = shared.into_inner().kvs.first().map_or(0, |kv| kv.version);
                        if let Some(revision) = increment(&mut kv, "c/all", shared).await? {
                            acknowledged.push((revision, "c/all".to_owned(), shared));
                        }
                        Ok::<_, tonic::Status>(version + 1)
                    };
                    version = round
                        .await
                        .inspect_err(|status| failures.push(format!("{own}: {status}")))
                        .unwrap_or(0);
                }
                (acknowledged, failures)
            }));
        }
    }
    let reader = kv(&servers[0]).await;
    let own_keys = RangeRequest { key: "c/0".into(), range_end: "c/9".into(), ..Default::default() };
    until_async("every client to write", async || {
        let count = reader.clone().range(own_keys.clone()).await.unwrap().into_inner().count;
        (count as usize == PROCESSES * CLIENTS).then_some(())
    })
    .await;
    disturb(&servers).await;
    stop.store(true, Ordering::Relaxed);
    let (mut acknowledged, mut failures) = (BTreeMap::new(), Vec::new());
    for client in clients {
        let (writes, failed) = client.await.unwrap();
        failures.extend(failed);
        assert!(!writes.is_empty());
        for (revision, key, version) in writes {
            assert_eq!(acknowledged.insert(revision, (key, version)), None, "one write for each revision");
        }
    }
    let last = *acknowledged.keys().last().unwrap();
    for server in &servers {
        let seen = history(connect(&server.endpoint()).await.unwrap(), last);
        let seen = tokio::time::timeout(WITHIN, seen).await.expect("the process has everything").unwrap();
        let by_clients = seen.values().filter(|(key, _)| !key.starts_with(b"c/while/")).count();
        assert!(by_clients <= acknowledged.len() + failures.len(), "every write was answered");
        for (revision, (key, version)) in &acknowledged {
            let expected = (Bytes::from(key.clone()), Bytes::from(version.to_string()));
            assert_eq!(seen[revision], expected);
        }
    }
    failures
}

/// Waits until the clients of [`writers_on_all`] have written this many further revisions.
async fn more_writes(servers: &[Server], revisions: i64) {
    let kv = kv(&servers[0]).await;
    let revision = async || {
        let read = kv.clone().range(RangeRequest { key: "c/all".into(), ..Default::default() }).await;
        Some(read.ok()?.into_inner().header?.revision)
    };
    let wanted = until_async("a read", &revision).await + revisions;
    until_async("the clients to write", async || revision().await.filter(|now| *now >= wanted)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_on_all_processes_share_one_order_in_postgres() {
    for engine in Engine::each_postgres() {
        writers_on_all(engine, &Database::shared(engine).endpoint(), pause_each).await;
    }
}

/// Pauses each process in turn. A paused process may hold the write lock, and the other processes then get the lock after two seconds.
async fn pause_each(servers: &[Server]) {
    for server in servers {
        more_writes(servers, 200).await;
        send(server, Signal::STOP);
        let other = servers.iter().find(|other| other.pid() != server.pid()).unwrap();
        let mut kv = kv(other).await;
        // Write ten times, so that at least one write comes after the pause has taken effect.
        for version in 0..10 {
            let key = format!("c/while/{}", server.pid().unwrap());
            assert!(increment(&mut kv, &key, version).await.unwrap().is_some());
        }
        send(server, Signal::CONT);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_on_all_processes_share_one_order_in_mariadb() {
    writers_on_all(Engine::Mariadb, &Database::shared(Engine::Mariadb).endpoint(), pause_each).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_on_all_processes_share_one_order_in_mysql() {
    if Engine::Mysql.is_available() {
        writers_on_all(Engine::Mysql, &Database::shared(Engine::Mysql).endpoint(), pause_each).await;
    }
}

/// A user that was added through one process is known to the others at once.
async fn accounts(servers: &[Server]) {
    let mut clients = Vec::new();
    for server in servers {
        clients.push(AuthClient::new(connect(&server.endpoint()).await.unwrap()));
    }
    for number in 0..20 {
        let (one, other) = (number % clients.len(), (number + 1) % clients.len());
        let name = format!("user{number}");
        let options = Some(UserAddOptions { no_password: true });
        let add = AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
        clients[one].user_add(add).await.unwrap();
        clients[other].user_get(AuthUserGetRequest { name }).await.unwrap();
    }
}

async fn leases(engine: Engine) {
    let servers = processes(engine, &Database::shared(engine).endpoint()).await;
    accounts(&servers).await;
    let mut clients = Vec::new();
    for server in &servers {
        let channel = connect(&server.endpoint()).await.unwrap();
        clients.push((LeaseClient::new(channel.clone()), KvClient::new(channel)));
    }
    for id in -30..0 {
        clients[1].0.lease_grant(LeaseGrantRequest { id, ttl: 60 }).await.unwrap();
        for expected in [60, 0] {
            let mut answers = clients[1]
                .0
                .lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id }))
                .await
                .unwrap()
                .into_inner();
            assert_eq!(answers.message().await.unwrap().unwrap().ttl, expected, "{engine:?}");
            clients[0].0.lease_revoke(proto::etcdserverpb::LeaseRevokeRequest { id }).await.ok();
        }
    }
    let (lease, kv) = &mut clients[0];
    for id in [1, 2] {
        lease.lease_grant(LeaseGrantRequest { id, ttl: 2 }).await.unwrap();
        let put = PutRequest { key: format!("k{id}").into(), lease: id, ..Default::default() };
        kv.put(put).await.unwrap();
    }
    // Renew lease 1 through the other two processes in turn. Continue until lease 2 has expired, and until much more than the
    // leases' time to live has passed.
    let started = std::time::Instant::now();
    let mut renewals = 0;
    loop {
        let (lease, kv) = &mut clients[1 + renewals % 2];
        let keep_alive = tokio_stream::once(LeaseKeepAliveRequest { id: 1 });
        let answer = lease.lease_keep_alive(keep_alive).await.unwrap().into_inner().message().await.unwrap();
        assert_eq!(answer.unwrap().ttl, 2, "after {:?}", started.elapsed());
        renewals += 1;
        let gone = kv.range(RangeRequest { key: "k2".into(), ..Default::default() }).await.unwrap();
        if gone.into_inner().kvs.is_empty() && started.elapsed() > Duration::from_secs(5) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let (lease, kv) = &mut clients[0];
    let left =
        lease.lease_time_to_live(LeaseTimeToLiveRequest { id: 1, keys: true }).await.unwrap().into_inner();
    assert_eq!((left.granted_ttl, left.keys), (2, vec![Bytes::from_static(b"k1")]));
    // The lease expires only once, so the revision grows by one.
    let before =
        kv.range(RangeRequest { key: "k1".into(), ..Default::default() }).await.unwrap().into_inner();
    let revision = before.header.unwrap().revision;
    assert_eq!(before.kvs.len(), 1);
    loop {
        let now =
            kv.range(RangeRequest { key: "k1".into(), ..Default::default() }).await.unwrap().into_inner();
        if now.kvs.is_empty() {
            assert_eq!(now.header.unwrap().revision, revision + 1);
            return;
        }
        assert!(started.elapsed() < WITHIN);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_renewed_through_any_process_and_ends_once() {
    join_all(Engine::each().into_iter().map(leases)).await;
}
