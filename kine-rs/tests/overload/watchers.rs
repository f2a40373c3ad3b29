//! Ten thousand watchers, spread over streams in different ways. Each watcher gets its events once and in order.

use crate::keys::put_all;
use crate::servers::{Inside, Process};
use futures::{StreamExt, stream};
use kine_rs::config::Config;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use std::collections::HashMap;
use std::ops::Range;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

const WATCHERS: usize = 10_000;

/// A stream of watchers, each of one key.
struct Stream {
    responses: Streaming<WatchResponse>,
    /// Watched keys by watch id.
    keys: HashMap<i64, usize>,
    _requests: mpsc::Sender<WatchRequest>,
}

async fn connect(url: &str) -> Channel {
    Channel::from_shared(url.to_owned()).expect("a URL").connect().await.expect("connected")
}

fn name(key: usize) -> String {
    format!("watched/{key}")
}

impl Stream {
    /// Watches `keys`, one watcher for each.
    async fn open(channel: &Channel, keys: impl Iterator<Item = usize>) -> Stream {
        let (requests, sent) = mpsc::channel(64);
        let keys: Vec<usize> = keys.collect();
        let wanted = keys.clone();
        let sender = requests.clone();
        tokio::spawn(async move {
            for key in wanted {
                let create = WatchCreateRequest { key: name(key).into(), ..Default::default() };
                let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
                sender.send(request).await.expect("the stream is open");
            }
        });
        let client = WatchClient::new(channel.clone());
        let mut responses = client
            .max_decoding_message_size(usize::MAX)
            .watch(ReceiverStream::new(sent))
            .await
            .expect("opened")
            .into_inner();
        let mut ids = HashMap::new();
        for key in keys {
            let response = responses.message().await.expect("answered").expect("open");
            assert!(response.created && !response.canceled, "{response:?}");
            assert_eq!(ids.insert(response.watch_id, key), None);
        }
        Stream { responses, keys: ids, _requests: requests }
    }

    /// Reads `events` events for each watcher. They must be the events of the watcher's key, in order and without duplicates.
    async fn expect(&mut self, events: usize) {
        let mut seen: HashMap<i64, Vec<i64>> = HashMap::new();
        let mut left = events * self.keys.len();
        while left > 0 {
            let response = self.responses.message().await.expect("no error").expect("open");
            let key = self.keys[&response.watch_id];
            for event in response.events {
                let kv = event.kv.expect("a key");
                assert_eq!(kv.key, name(key));
                seen.entry(response.watch_id).or_default().push(kv.version);
                left -= 1;
            }
        }
        let last = seen.values().next().expect("there are watchers").last().copied().expect("an event");
        let expected: Vec<i64> = (last - events as i64 + 1..=last).collect();
        assert!(seen.values().all(|versions| *versions == expected), "{expected:?}");
    }
}

async fn put(kv: &mut KvClient<Channel>, keys: Range<usize>) {
    let put = |key| PutRequest { key: name(key).into(), value: "v".into(), ..Default::default() };
    put_all(kv, keys.map(put)).await;
}

/// Spreads watchers over streams of one connection and writes every key twice.
async fn every_watcher_gets_its_events(streams: usize) {
    let server = Inside::start(Config::default());
    let channel = connect(&server.url()).await;
    let per_stream = WATCHERS / streams;
    let mut open = Vec::new();
    for stream in 0..streams {
        open.push(Stream::open(&channel, stream * per_stream..(stream + 1) * per_stream).await);
    }
    // On another connection: writes must not wait for the watchers.
    let mut kv = KvClient::new(connect(&server.url()).await);
    for _ in 0..2 {
        put(&mut kv, 0..WATCHERS).await;
    }
    for stream in &mut open {
        stream.expect(2).await;
    }
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_watchers_on_one_stream_get_their_events_once() {
    every_watcher_gets_its_events(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_watchers_on_a_hundred_streams_of_one_connection_get_their_events_once() {
    every_watcher_gets_its_events(100).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_watchers_on_a_thousand_streams_of_one_connection_get_their_events_once() {
    every_watcher_gets_its_events(1_000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_watchers_of_one_key_get_each_of_its_events_once() {
    const EVENTS: usize = 20;
    let server = Inside::start(Config::default());
    let channel = connect(&server.url()).await;
    let mut stream = Stream::open(&channel, std::iter::repeat_n(0, WATCHERS)).await;
    let mut kv = KvClient::new(connect(&server.url()).await);
    for _ in 0..EVENTS {
        put(&mut kv, 0..1).await;
    }
    stream.expect(EVENTS).await;
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_of_many_watchers_of_one_key_close_while_others_write() {
    let server = Inside::start(Config::default());
    let channel = connect(&server.url()).await;
    let mut kv = KvClient::new(connect(&server.url()).await);
    let mut other = Stream::open(&connect(&server.url()).await, 1..2).await;
    for _ in 0..3 {
        let stream = Stream::open(&channel, std::iter::repeat_n(0, WATCHERS)).await;
        drop(stream);
        put(&mut kv, 0..2).await;
        other.expect(1).await;
    }
    server.stop();
}

/// Memory of a watcher: its place in the hub, its key, and its share of the stream.
const WATCHER_BYTES_MAX: usize = 2 << 10;

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_costs_little() {
    let server = Process::kine(&[]);
    let channel = connect(&server.url()).await;
    // Memory that is allocated once, for the first watchers, does not count.
    let first = Stream::open(&channel, 0..100).await;
    let before = server.rss_bytes();
    let more = Stream::open(&channel, 100..100 + WATCHERS).await;
    let each = server.rss_bytes().saturating_sub(before) / WATCHERS;
    eprintln!("{each} bytes for each of {WATCHERS} watchers");
    assert!(each < WATCHER_BYTES_MAX, "{each} bytes");
    drop((first, more));
}

/// Opens a stream with these watches. Returns the number of watches that were accepted, and the stream.
async fn accepted(channel: &Channel, creates: Vec<WatchCreateRequest>) -> (usize, Streaming<WatchResponse>) {
    let count = creates.len();
    let request = |create| WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter(creates.into_iter().map(request)).chain(stream::pending());
    let mut responses = WatchClient::new(channel.clone()).watch(requests).await.expect("opened").into_inner();
    let mut accepted = 0;
    for _ in 0..count {
        let response = responses.message().await.expect("answered").expect("open");
        assert!(response.created, "{response:?}");
        accepted += usize::from(!response.canceled);
    }
    (accepted, responses)
}

/// Different ranges that are neither a key nor a prefix.
fn odd_ranges(count: usize) -> Vec<WatchCreateRequest> {
    let odd = |n: usize| WatchCreateRequest {
        key: format!("a{n}").into(),
        range_end: format!("b{n}").into(),
        ..Default::default()
    };
    (0..count).map(odd).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_with_very_many_odd_ranges_refuses_no_watch_of_others() {
    /// Limit on ranges that are neither a key nor a prefix, for all streams together. One stream may use three quarters of the limit.
    const MAX: usize = 8 << 10;
    const OWN: usize = MAX / 4 * 3;
    let server = Inside::start(Config::default());
    let channel = connect(&server.url()).await;
    let (own, _greedy) = accepted(&channel, odd_ranges(OWN + 10)).await;
    assert_eq!(own, OWN);
    let prefix = WatchCreateRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    let known = odd_ranges(OWN).pop().expect("there are some");
    let new = WatchCreateRequest { range_end: "c".into(), ..known.clone() };
    let (others, _modest) = accepted(&channel, vec![prefix, known, new]).await;
    assert_eq!(others, 3);
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_as_long_as_a_request_can_be_watched() {
    let server = Inside::start(Config::default());
    let create = WatchCreateRequest { key: vec![b'k'; 1 << 20].into(), ..Default::default() };
    let (watched, _responses) = accepted(&connect(&server.url()).await, vec![create]).await;
    assert_eq!(watched, 1);
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn previous_values_are_read_from_disk_when_none_is_in_memory() {
    const PUTS: i64 = 20;
    let server = Inside::on_disk(Config::default());
    let channel = connect(&server.url()).await;
    let create = WatchCreateRequest { key: "k".into(), prev_kv: true, ..Default::default() };
    let (_, mut responses) = accepted(&channel, vec![create]).await;
    let mut kv = KvClient::new(channel);
    for n in 0..PUTS {
        kv.put(PutRequest { key: "k".into(), value: n.to_string().into(), ..Default::default() })
            .await
            .expect("put");
    }
    let mut seen = 0;
    while seen < PUTS {
        for event in responses.message().await.expect("no error").expect("open").events {
            let before = event.prev_kv.map(|kv| kv.value);
            let expected = (seen > 0).then(|| (seen - 1).to_string().into());
            assert_eq!((event.kv.expect("a key").version, before), (seen + 1, expected));
            seen += 1;
        }
    }
    server.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_of_a_large_deletion_take_a_fraction_of_its_size() {
    const KEYS: usize = 10_000;
    const VALUE_BYTES: usize = 10_000;
    let server = Process::kine(&[]);
    let mut kv = KvClient::new(connect(&server.url()).await);
    let pair = |key: usize| (format!("k{key:05}"), vec![key as u8; VALUE_BYTES]);
    put_all(
        &mut kv,
        (0..KEYS).map(pair).map(|(key, value)| PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        }),
    )
    .await;
    let mut watches = Vec::new();
    for fragment in [false, true, false] {
        let create = WatchCreateRequest {
            key: "k".into(),
            range_end: "l".into(),
            prev_kv: true,
            fragment,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut client = WatchClient::new(connect(&server.url()).await).max_decoding_message_size(usize::MAX);
        let mut responses = client.watch(stream::iter([request])).await.unwrap().into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);
        watches.push((fragment, responses));
    }
    server.forget_peak();
    let before = server.rss_bytes();
    let all =
        proto::etcdserverpb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    kv.delete_range(all).await.unwrap();
    kv.put(PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    for (fragment, mut responses) in watches {
        let mut expected = (0..KEYS).map(pair);
        while expected.len() > 0 {
            let response = responses.message().await.unwrap().unwrap();
            for (event, (key, value)) in response.events.into_iter().zip(&mut expected) {
                assert!(event.kv.unwrap().key == key && event.prev_kv.unwrap().value == value, "{key}");
            }
            assert_eq!(response.fragment, expected.len() > 0);
            assert!(fragment || !response.fragment);
        }
        assert_eq!(responses.message().await.unwrap().unwrap().events.len(), 1);
    }
    let grown = server.peak_rss_bytes().saturating_sub(before);
    assert!(grown < KEYS * VALUE_BYTES / 3, "{grown}");
}
