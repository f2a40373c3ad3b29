//! Tests kills and power cuts under load. No acknowledged write may be lost or half visible, and no revision may be used twice.
//! A resumed watch must miss nothing and see nothing twice.
//!
//! Every write is one transaction by one of several writers. It puts two watched keys, so every revision has exactly two events
//! and identifies its writer. It also puts unwatched keys, so that the key index grows enough for the server to save it to disk.
//! The server is killed while writes are in flight, after a number of acknowledgements that the seed determines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use testkit::database::Engine;
use testkit::disk;
use testkit::effort;
use testkit::server::{Flavor, Options, Server, connect};
use tokio::sync::{Notify, mpsc};
use tonic::transport::Channel;

const WRITERS: usize = 8;
/// Number of unwatched keys that each write puts, so that the server saves its key index to disk every few rounds.
const BESIDE: usize = 14;

/// Identifies a write by its writer and its sequence number for that writer.
type Write = (usize, u64);

/// Everything that the test knows for certain about the store, collected over all rounds.
#[derive(Default)]
struct Known {
    /// Acknowledged writes by revision.
    acknowledged: BTreeMap<i64, Write>,
    /// Events that the watch has delivered, by revision.
    events: BTreeMap<i64, Write>,
    /// The last write of each writer that is known to be stored.
    stored: [u64; WRITERS],
}

fn key(writer: usize, half: &str) -> Bytes {
    format!("w/{writer}/{half}").into()
}

async fn write(kv: &mut KvClient<Channel>, writer: usize, number: u64) -> Result<i64, tonic::Status> {
    let put = |key| {
        let put = PutRequest { key, value: number.to_string().into(), ..Default::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let beside = (0..BESIDE).map(|n| put(format!("x/{writer}/{number}/{n}").into()));
    let success = [put(key(writer, "a")), put(key(writer, "b"))].into_iter().chain(beside).collect();
    let txn = TxnRequest { success, ..Default::default() };
    let response = kv.txn(txn).await?.into_inner();
    assert!(response.succeeded);
    Ok(response.header.unwrap().revision)
}

/// Writes until the server is gone. Returns the acknowledged writes by revision.
async fn writer(
    channel: Channel,
    writer: usize,
    first: u64,
    acknowledgements: Arc<AtomicUsize>,
    acknowledged: Arc<Notify>,
) -> Vec<(i64, Write)> {
    let mut kv = KvClient::new(channel);
    let mut done = Vec::new();
    for number in first.. {
        match write(&mut kv, writer, number).await {
            Ok(revision) => done.push((revision, (writer, number))),
            Err(_) => return done,
        }
        acknowledgements.fetch_add(1, Ordering::Relaxed);
        acknowledged.notify_one();
    }
    unreachable!("numbers do not run out")
}

fn number(value: &Bytes) -> u64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

/// Reads events, starting at the revision `next`, until the server is gone or the revision `upto` is reached.
async fn watch(channel: Channel, next: i64, upto: Option<i64>) -> BTreeMap<i64, Write> {
    let (requests, sent) = mpsc::channel(1);
    let create = WatchCreateRequest {
        key: Bytes::from_static(b"w/"),
        range_end: Bytes::from_static(b"w0"),
        start_revision: next,
        ..Default::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    requests.send(request).await.unwrap();
    let sent = tokio_stream::wrappers::ReceiverStream::new(sent);
    let mut seen = BTreeMap::new();
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let Ok(responses) = client.watch(sent).await else { return seen };
    let mut responses = responses.into_inner();
    let mut next = next;
    while upto.is_none_or(|upto| next <= upto) {
        let Ok(Some(response)) = responses.message().await else { break };
        assert!(!response.canceled, "{response:?}");
        let (pairs, rest) = response.events.as_chunks::<2>();
        assert!(rest.is_empty(), "all events of a revision come together");
        for [a, b] in pairs {
            let (a, b) = (a.kv.as_ref().unwrap(), b.kv.as_ref().unwrap());
            assert_eq!((a.mod_revision, b.mod_revision), (next, next), "no revision is skipped or repeated");
            assert_eq!(a.value, b.value);
            let by = (0..WRITERS).find(|&writer| a.key == key(writer, "a") && b.key == key(writer, "b"));
            seen.insert(next, (by.expect("both halves are of one writer"), number(&a.value)));
            next += 1;
        }
    }
    drop(requests);
    seen
}

/// Writes until `kill_after` writes are acknowledged, and then ends the server with `end`.
async fn round(server: &mut Server, known: &mut Known, kill_after: usize, end: fn(&mut Server)) {
    let acknowledgements = Arc::<AtomicUsize>::default();
    let acknowledged = Arc::<Notify>::default();
    let mut writers = tokio::task::JoinSet::new();
    for by in 0..WRITERS {
        let channel = connect(&server.endpoint()).await.unwrap();
        let first = known.stored[by] + 1;
        writers.spawn(writer(channel, by, first, acknowledgements.clone(), acknowledged.clone()));
    }
    let resume = known.events.last_key_value().map_or(2, |(revision, _)| revision + 1);
    let watcher = tokio::spawn(watch(connect(&server.endpoint()).await.unwrap(), resume, None));
    while acknowledgements.load(Ordering::Relaxed) < kill_after {
        acknowledged.notified().await;
    }
    end(server);
    while let Some(finished) = writers.join_next().await {
        for (revision, write) in finished.unwrap() {
            let before = known.acknowledged.insert(revision, write);
            assert_eq!(before, None, "revision {revision} was given to two writes");
            known.stored[write.0] = known.stored[write.0].max(write.1);
        }
    }
    for (revision, write) in watcher.await.unwrap() {
        assert_eq!(known.events.insert(revision, write), None);
    }
}

async fn check(server: &Server, known: &mut Known) {
    let mut kv = KvClient::new(connect(&server.endpoint()).await.unwrap());
    let all = RangeRequest {
        key: Bytes::from_static(b"w/"),
        range_end: Bytes::from_static(b"w0"),
        ..Default::default()
    };
    let response = kv.range(all).await.unwrap().into_inner();
    let head = response.header.unwrap().revision;
    let newest = known.acknowledged.keys().chain(known.events.keys()).max().copied().unwrap_or(1);
    assert!(head >= newest, "revision {newest} was seen, the store is at {head}");
    let stored: BTreeMap<Bytes, u64> =
        response.kvs.iter().map(|kv| (kv.key.clone(), number(&kv.value))).collect();
    for by in 0..WRITERS {
        let (a, b) = (stored.get(&key(by, "a")), stored.get(&key(by, "b")));
        assert_eq!(a, b, "a transaction is visible as a whole or not at all");
        let stored = a.copied().unwrap_or(0);
        let acknowledged = known.stored[by];
        // The write that was in flight may or may not be stored. Either way, the next write gets a higher number than the last stored write.
        assert!(
            (acknowledged..=acknowledged + 1).contains(&stored),
            "writer {by} had {acknowledged} acknowledged, {stored} is stored"
        );
        known.stored[by] = stored;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_on_sqlite_lose_nothing() {
    kills_lose_nothing(Flavor::KineSqlite, effort::choose(12, 100)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_alone_loses_nothing() {
    kills_lose_nothing(Flavor::KineAsEtcd, effort::choose(5, 50)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_three_members_loses_nothing() {
    kills_lose_nothing(Flavor::KineGroup, effort::choose(3, 25)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_on_postgres_loses_nothing() {
    for engine in Engine::each_postgres() {
        kills_lose_nothing(engine.into(), effort::choose(3, 25)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_on_mariadb_loses_nothing() {
    kills_lose_nothing(Flavor::KineMariadb, effort::choose(3, 25)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_on_mysql_loses_nothing() {
    if Engine::Mysql.is_available() {
        kills_lose_nothing(Flavor::KineMysql, effort::choose(6, 25)).await;
    }
}

/// If there are several members, all of them lose power at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loss_of_power_loses_nothing() {
    let test = "a_loss_of_power_loses_nothing";
    if !disk::is_possible(test) {
        return;
    }
    for (flavor, cuts) in [(Flavor::KineSqlite, 5), (Flavor::KineAsEtcd, 2), (Flavor::KineGroup, 2)] {
        let options = Options { own_disk: true, ..Options::default() };
        accidents_lose_nothing(flavor, effort::choose(cuts, 10), options, |server| {
            server.cut_power().unwrap()
        })
        .await;
    }
}

async fn kills_lose_nothing(flavor: Flavor, rounds: u64) {
    let kill = |server: &mut Server| {
        server.kill().unwrap();
    };
    accidents_lose_nothing(flavor, rounds, Options::default(), kill).await;
}

async fn accidents_lose_nothing(flavor: Flavor, rounds: u64, options: Options, accident: fn(&mut Server)) {
    let seed = effort::seed(20_261_121);
    let mut random = StdRng::seed_from_u64(seed);
    let mut known = Known::default();
    let options = Options { durable: true, ..options };
    let mut server = Server::start(flavor, options).await.unwrap();
    for number in 0.. {
        if !server.lacks_starts_from_images(rounds as usize / 2) && number >= rounds {
            break;
        }
        assert!(number < rounds * 10, "too few of {number} starts have read an image of the index");
        round(&mut server, &mut known, random.random_range(1..200), accident).await;
        server.resume().await.unwrap_or_else(|error| panic!("round {number}, seed {seed}: {error:#}"));
        check(&server, &mut known).await;
    }
    // Read the whole history again: every acknowledged write is at its revision, and the watched events have not changed.
    let mut kv = KvClient::new(connect(&server.endpoint()).await.unwrap());
    let head = write(&mut kv, 0, known.stored[0] + 1).await.unwrap();
    let history = watch(connect(&server.endpoint()).await.unwrap(), 2, Some(head)).await;
    assert_eq!(history.keys().copied().collect::<Vec<_>>(), (2..=head).collect::<Vec<_>>());
    for (revision, write) in known.acknowledged.iter().chain(&known.events) {
        assert_eq!(history[revision], *write, "revision {revision}");
    }
    assert!(known.acknowledged.len() as u64 >= rounds);
}
