//! Kills the server during writes, deletions and compactions. Afterwards the stored keys must match what a resumed watch has
//! reported, including all revisions and versions. Every previous value in the events must be right too.
//!
//! Each writer has a pair of keys, and a set of keys that it uses in rotation (a ring). Write `n` is a transaction that sets the
//! pair to `n`. It also either puts many keys of the ring, or deletes the whole ring. Its condition is that the pair has not
//! changed since the writer's last write. Each write makes one revision, so the watch must see every revision, each with exactly
//! the events of one write. In contrast, `crash.rs` only puts, and checks the whole history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use proto::mvccpb::event::EventType;
use proto::mvccpb::{Event, KeyValue};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use testkit::effort;
use testkit::server::{self, Flavor, Options, Server};
use testkit::wait::until_async;
use tokio::task::JoinSet;
use tonic::Streaming;
use tonic::transport::Channel;

const WRITERS: usize = 6;
/// A write puts `RING` of the `RING_KEYS` keys that its writer uses in rotation. That adds enough rows for the server to save
/// its key index to disk every few rounds.
const RING: u64 = 20;
const RING_KEYS: u64 = 30;
/// Number of revisions that the watch sees before a kill. The seed picks a number in this range, so that both busy and newly
/// started servers are killed.
const LOAD_REVISIONS: std::ops::Range<i64> = 1..300;
/// Compactions stay this many revisions behind the watch, so that the revision at which a watch resumes is never compacted.
const COMPACTION_DISTANCE: i64 = 50;
const COMPACTION_EVERY: Duration = Duration::from_millis(20);
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(20);
const ALL: &[u8] = b"\0";

/// State of one writer's own keys, as far as the writer knows it.
#[derive(Clone, Debug, Default)]
struct Writer {
    id: usize,
    /// The last write that is known to be stored, and its revision. Both are 0 before the first write.
    done: u64,
    revision: i64,
    /// A write whose answer never came.
    in_flight: Option<u64>,
}

/// The expected current state of the keys, computed from all events that the watch has reported.
#[derive(Default)]
struct Model {
    revision: i64,
    keys: BTreeMap<Bytes, KeyValue>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_on_sqlite_while_compacting_leave_what_was_watched() {
    kills_leave_what_was_watched(Flavor::KineSqlite, effort::choose(12, 100)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_of_a_member_while_compacting_leave_what_was_watched() {
    kills_leave_what_was_watched(Flavor::KineAsEtcd, effort::choose(5, 50)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_of_one_of_three_members_while_compacting_leave_what_was_watched() {
    kills_leave_what_was_watched(Flavor::KineGroup, effort::choose(6, 10)).await;
}

async fn kills_leave_what_was_watched(flavor: Flavor, rounds: usize) {
    let mut random = StdRng::seed_from_u64(effort::seed(20_261_122));
    let mut server = start(flavor).await;
    let mut writers: Vec<Writer> = (0..WRITERS).map(|id| Writer { id, ..Writer::default() }).collect();
    let mut model = Model { revision: 1, ..Model::default() };
    let mut acknowledged = 0;
    for round in 0..rounds {
        let channel = server::connect(&server.endpoint()).await.unwrap();
        let mut events = resume(&channel, model.revision).await;
        check(&channel, &mut model, &mut events, &mut writers).await;
        let before: u64 = writers.iter().map(|writer| writer.done).sum();

        let kill_at = model.revision + random.random_range(LOAD_REVISIONS);
        let seen = Arc::new(AtomicI64::new(model.revision));
        let watching = tokio::spawn(follow(model, events, seen.clone()));
        let compacting = tokio::spawn(compact(channel.clone(), seen.clone()));
        let mut writing = JoinSet::new();
        for writer in writers.drain(..) {
            writing.spawn(write(channel.clone(), writer));
        }
        until_async("the load before a kill", async || {
            (seen.load(Ordering::Relaxed) >= kill_at).then_some(())
        })
        .await;
        server.kill().unwrap();

        writers = writing.join_all().await;
        writers.sort_by_key(|writer| writer.id);
        model = watching.await.unwrap();
        compacting.await.unwrap();
        acknowledged += writers.iter().map(|writer| writer.done).sum::<u64>() - before;
        server.resume().await.unwrap_or_else(|error| panic!("round {round}: {error:#}"));
    }
    let channel = server::connect(&server.endpoint()).await.unwrap();
    let mut events = resume(&channel, model.revision).await;
    check(&channel, &mut model, &mut events, &mut writers).await;
    println!("{rounds} kills, {acknowledged} acknowledged writes, {} revisions, none lost", model.revision);
    assert!(acknowledged > 20 * rounds as u64, "hardly any load: {acknowledged} writes");
    server.assert_images_read(rounds / 2);
}

async fn start(flavor: Flavor) -> Server {
    let options = Options { durable: true, ..Options::default() };
    Server::start(flavor, options).await.unwrap_or_else(|error| panic!("{error:#}"))
}

/// Watches all keys after `revision`, and waits until the watch is confirmed.
async fn resume(channel: &Channel, revision: i64) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest {
        key: Bytes::from_static(ALL),
        range_end: Bytes::from_static(ALL),
        start_revision: revision + 1,
        prev_kv: true,
        ..Default::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    // Keep the sending side open by following the request with a stream that never ends.
    let requests = tokio_stream::StreamExt::chain(tokio_stream::once(request), tokio_stream::pending());
    let mut events = WatchClient::new(channel.clone()).watch(requests).await.unwrap().into_inner();
    let created = events.message().await.unwrap().unwrap();
    assert!(created.created && !created.canceled, "{created:?}");
    events
}

/// Reads the watch up to the current revision, and compares the model and the writers with the store.
async fn check(
    channel: &Channel,
    model: &mut Model,
    events: &mut Streaming<WatchResponse>,
    writers: &mut [Writer],
) {
    let request = RangeRequest {
        key: Bytes::from_static(ALL),
        range_end: Bytes::from_static(ALL),
        ..Default::default()
    };
    let now = KvClient::new(channel.clone()).range(request).await.unwrap().into_inner();
    let head = now.header.unwrap().revision;
    let newest = writers.iter().map(|writer| writer.revision).max().unwrap();
    assert!(head >= newest, "revision {newest} was acknowledged, the server is at {head}");
    assert!(head >= model.revision, "the watch saw revision {}, the server is at {head}", model.revision);
    while model.revision < head {
        let response = tokio::time::timeout(CATCH_UP_DEADLINE, events.message()).await;
        model.apply(response.expect("the watch catches up").unwrap().unwrap());
    }
    let keys: Vec<&KeyValue> = model.keys.values().collect();
    assert_eq!(now.kvs.iter().collect::<Vec<_>>(), keys, "what is stored is what was watched");
    for writer in writers {
        writer.settle(model);
    }
}

impl Writer {
    fn key(&self, name: &str) -> Bytes {
        Bytes::from(format!("{}/{name}", self.id))
    }

    /// Finds out whether the write in flight was stored. All other writes must be stored as they were acknowledged.
    fn settle(&mut self, model: &Model) {
        let pair = ["a", "b"].map(|name| model.keys.get(&self.key(name)));
        let [Some(a), Some(b)] = pair else {
            assert_eq!(pair, [None, None], "half of the first write of {self:?}");
            assert_eq!(self.done, 0, "all writes of {self:?} are gone");
            self.in_flight = None;
            return;
        };
        let number: u64 = std::str::from_utf8(&a.value).unwrap().parse().unwrap();
        assert_eq!((&a.value, a.mod_revision), (&b.value, b.mod_revision), "half of a write of {self:?}");
        if number == self.done {
            assert_eq!(a.mod_revision, self.revision, "{self:?}");
        } else {
            assert_eq!(Some(number), self.in_flight, "not what {self:?} has written");
            assert!(a.mod_revision > self.revision, "{self:?} went back to revision {}", a.mod_revision);
        }
        (self.done, self.revision, self.in_flight) = (number, a.mod_revision, None);
    }

    /// The transaction that makes write `number`.
    fn transaction(&self, number: u64) -> TxnRequest {
        let put = |key: Bytes| {
            let value = Bytes::from(number.to_string());
            operation(Operation::RequestPut(PutRequest { key, value, ..Default::default() }))
        };
        let mut success = vec![put(self.key("a")), put(self.key("b"))];
        if number.is_multiple_of(3) {
            let (key, range_end) = (self.key("ring/"), self.key("ring0"));
            let delete = DeleteRangeRequest { key, range_end, ..Default::default() };
            success.push(operation(Operation::RequestDeleteRange(delete)));
        } else {
            success.extend(
                (0..RING).map(|place| put(self.key(&format!("ring/{}", (number + place) % RING_KEYS)))),
            );
        }
        let unchanged = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: self.key("a"),
            target_union: Some(TargetUnion::ModRevision(self.revision)),
            ..Default::default()
        };
        TxnRequest { compare: vec![unchanged], success, failure: Vec::new() }
    }
}

fn operation(request: Operation) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Writes until the server is gone.
async fn write(channel: Channel, mut writer: Writer) -> Writer {
    let mut client = KvClient::new(channel);
    loop {
        let number = writer.done + 1;
        writer.in_flight = Some(number);
        let Ok(response) = client.txn(writer.transaction(number)).await else { return writer };
        let response = response.into_inner();
        assert!(response.succeeded, "somebody else has written the keys of {writer:?}");
        let revision = response.header.unwrap().revision;
        assert!(revision > writer.revision, "revision {revision} for {writer:?}");
        (writer.done, writer.revision, writer.in_flight) = (number, revision, None);
    }
}

/// Watches until the server is gone.
async fn follow(mut model: Model, mut events: Streaming<WatchResponse>, seen: Arc<AtomicI64>) -> Model {
    while let Ok(Some(response)) = events.message().await {
        model.apply(response);
        seen.store(model.revision, Ordering::Relaxed);
    }
    model
}

/// Repeatedly compacts revisions that the watch has already seen, until the server is gone.
async fn compact(channel: Channel, seen: Arc<AtomicI64>) {
    let mut client = KvClient::new(channel);
    loop {
        tokio::time::sleep(COMPACTION_EVERY).await;
        let request = CompactionRequest {
            revision: seen.load(Ordering::Relaxed) - COMPACTION_DISTANCE,
            ..CompactionRequest::default()
        };
        match client.compact(request).await {
            Ok(_) => {}
            // This revision was already compacted, either by this loop or before the kill.
            Err(status) if status.code() == tonic::Code::OutOfRange => {}
            Err(_) => return,
        }
    }
}

impl Model {
    fn apply(&mut self, response: WatchResponse) {
        assert!(!response.canceled, "{response:?}");
        for events in response.events.chunk_by(|one, next| revision(one) == revision(next)) {
            self.apply_revision(events);
        }
    }

    fn apply_revision(&mut self, events: &[Event]) {
        let next = revision(&events[0]);
        assert_eq!(next, self.revision + 1, "a revision is missing, or came twice");
        let mut write = None;
        for event in events {
            let kv = event.kv.clone().unwrap();
            let before = match event.r#type() {
                EventType::Put => {
                    write = write.or_else(|| write_of(&kv));
                    assert_eq!(write_of(&kv), write, "two writes in revision {next}: {events:?}");
                    self.keys.insert(kv.key.clone(), kv)
                }
                EventType::Delete => self.keys.remove(&kv.key),
            };
            assert_eq!(event.prev_kv, before, "the previous value in {event:?}");
        }
        let (writer, number) = write.expect("every write puts a pair");
        let ring = format!("{writer}/ring/");
        let is_whole = if number.is_multiple_of(3) {
            !self.keys.keys().any(|key| key.starts_with(ring.as_bytes()))
        } else {
            events.len() as u64 == 2 + RING
        };
        assert!(is_whole, "half of a write in revision {next}: {events:?}");
        self.revision = next;
    }
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().expect("an event has a key").mod_revision
}

/// Returns the writer and the number of the write that has stored this key-value.
fn write_of(kv: &KeyValue) -> Option<(usize, u64)> {
    let writer = std::str::from_utf8(&kv.key).ok()?.split('/').next()?.parse().ok()?;
    Some((writer, std::str::from_utf8(&kv.value).ok()?.parse().ok()?))
}
