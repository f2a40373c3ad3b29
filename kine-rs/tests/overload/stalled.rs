//! Tests clients that do not read their replies. Such a client may hold memory for a limited time while other clients wait, and
//! is then disconnected.

use crate::http2::{
    Client, DATA, DEADLINE, END_HEADERS, HEADERS, PING, RST_STREAM, literal, request_headers,
};
use crate::keys::{everything, put_all};
use crate::servers::Inside;
use flate2::{Compression, write::GzEncoder};
use kine_rs::config::{Config, Connections, REQUEST_BYTES};
use prost::Message;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::range_request::SortOrder;
use proto::etcdserverpb::{PutRequest, RangeRequest};
use std::collections::HashSet;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};
use testkit::wait::until_async;
use tonic::transport::Channel;
use tonic::{Code, Status};

pub const KEYS: usize = 3_000;
/// With values of this size, a list of all keys exceeds the socket buffers.
const VALUE_BYTES: usize = 8 << 10;
/// Memory for one large reply at a time.
const ONE_REPLY: usize = 1 << 20;
const TOO_MANY: &str = "etcdserver: too many requests";
const MAX_WINDOW: u32 = u32::MAX >> 1;

/// Starts and fills a server that cuts off stalled clients after `stall_max`. Tests pass `SOON` or `NEVER`.
pub async fn start(stall_max: Duration) -> (Inside, KvClient<Channel>) {
    let connections = Connections { stall_max, ..Connections::default() };
    let server = Inside::start(Config { reply_bytes: ONE_REPLY, connections, ..Config::default() });
    let mut kv =
        KvClient::connect(server.url()).await.expect("connected").max_decoding_message_size(usize::MAX);
    fill(&mut kv).await;
    (server, kv)
}

async fn fill(kv: &mut KvClient<Channel>) {
    let put = |n: usize| {
        let value = vec![n as u8; VALUE_BYTES].into();
        PutRequest { key: format!("k{n:05}").into(), value, ..Default::default() }
    };
    put_all(kv, (0..KEYS).map(put)).await;
}

pub const SOON: Duration = Duration::from_millis(200);
pub const NEVER: Duration = Duration::from_secs(24 * 60 * 60);

pub async fn list(mut kv: KvClient<Channel>) -> Result<usize, Status> {
    Ok(kv.range(everything()).await?.into_inner().kvs.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_is_not_read_is_reset_and_its_memory_is_free_again() {
    let (server, kv) = start(SOON).await;
    let mut stalled = Client::connect(server.address());
    let stream = stalled.call("/etcdserverpb.KV/Range", &everything());
    // This list request waits for memory. It gets the memory although the stream above is never read.
    assert_eq!(list(kv.clone()).await.expect("its turn came"), KEYS);
    let reset = stalled.until(|frame| frame.ends(stream)).expect("the connection goes on");
    assert_eq!(reset.kind, RST_STREAM);
    let small = RangeRequest { key: "k00001".into(), ..Default::default() };
    let stream = stalled.call("/etcdserverpb.KV/Range", &small);
    stalled.allow(0, MAX_WINDOW / 2);
    stalled.until(|frame| frame.kind == DATA && frame.stream == stream).expect("other streams go on");
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_is_not_read_is_closed_and_its_memory_is_free_again() {
    let (server, kv) = start(SOON).await;
    let mut stalled = Client::with_window(server.address(), MAX_WINDOW);
    stalled.allow(0, MAX_WINDOW - 65_535);
    stalled.call("/etcdserverpb.KV/Range", &everything());
    assert_eq!(list(kv.clone()).await.expect("its turn came"), KEYS);
    drop(stalled);
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_client_that_does_not_read_is_cut_off_and_its_memory_is_free_again() {
    let (server, kv) = start(SOON).await;
    let body = r#"{"key":"aw==","range_end":"bA=="}"#;
    let mut stalled = TcpStream::connect(server.address()).expect("the server listens");
    let length = body.len();
    write!(stalled, "POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{body}")
        .expect("sent");
    stalled.read_exact(&mut [0; 16]).expect("it has begun");
    assert_eq!(list(kv.clone()).await.expect("its turn came"), KEYS);
    drop(stalled);

    // A client that keeps sending after its request still gets the answer.
    let mut sending = TcpStream::connect(server.address()).expect("the server listens");
    let head = "POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n";
    write!(sending, "{head}{length:x}\r\n{body}\r\n").expect("sent");
    let mut rest = sending.try_clone().expect("a second handle");
    let rest = std::thread::spawn(move || {
        let blanks = format!("1000\r\n{:4096}\r\n", "");
        while rest.write_all(blanks.as_bytes()).is_ok() {}
    });
    sending.set_read_timeout(Some(DEADLINE)).expect("a deadline");
    sending.read_exact(&mut [0; 16]).expect("the answer has begun");
    sending.shutdown(Shutdown::Both).ok();
    rest.join().expect("it ends with the connection");
    server.stop();
}

/// Most reads of one connection that may wait for memory.
const WAITING_MAX: usize = 1024 / 4 * 3;

#[tokio::test(flavor = "multi_thread")]
async fn a_full_queue_refuses_reads_and_the_queued_reads_get_their_turn() {
    let (server, kv) = start(NEVER).await;
    let mut stalled = Client::connect(server.address());
    let stream = stalled.call("/etcdserverpb.KV/Range", &everything());
    stalled.until(|frame| frame.kind == DATA && frame.stream == stream).expect("it holds the memory");
    // Small replies need no memory from the budget.
    let mut small = kv.clone();
    small.range(RangeRequest { key: "k00001".into(), ..Default::default() }).await.expect("answered");

    const BEYOND: usize = 10;
    let (refusals, mut refused) = tokio::sync::mpsc::unbounded_channel();
    let mut waiting = tokio::task::JoinSet::new();
    for _ in 0..WAITING_MAX + BEYOND {
        let (mut kv, refusals) = (kv.clone(), refusals.clone());
        waiting.spawn(async move {
            // This request has many keys but a small reply. It needs memory from the budget only while it selects the keys.
            let request = RangeRequest { keys_only: true, ..everything() };
            match kv.range(request).await {
                Ok(answer) => usize::from(answer.into_inner().kvs.len() == KEYS),
                Err(status) => {
                    refusals.send(status).expect("the test waits for them");
                    0
                }
            }
        });
    }
    for _ in 0..BEYOND {
        let status = refused.recv().await.expect("one is refused");
        assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, TOO_MANY));
    }
    drop(stalled);
    let answered: usize = waiting.join_all().await.into_iter().sum();
    assert_eq!(answered, WAITING_MAX);
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_that_sort_more_keys_than_fit_in_memory_wait_only_for_each_other() {
    const KEYS: usize = 15_000;
    let connections = Connections { stall_max: NEVER, ..Connections::default() };
    let reply_bytes = ONE_REPLY + ONE_REPLY / 2;
    let server = Inside::start(Config { reply_bytes, connections, ..Config::default() });
    let mut kv = KvClient::connect(server.url()).await.expect("connected");
    let name = |n: usize| format!("k{n:05}");
    let small =
        |n: usize| PutRequest { key: name(n).into(), value: vec![7; 200].into(), ..Default::default() };
    put_all(&mut kv, (0..KEYS).map(small)).await;

    let sorted = RangeRequest { sort_order: SortOrder::Descend as i32, ..everything() };
    let mut stalled = Client::connect(server.address());
    let stream = stalled.call("/etcdserverpb.KV/Range", &sorted);
    stalled.until(|frame| frame.kind == DATA && frame.stream == stream).expect("it has begun");
    let mut other = kv.clone();
    let mut second = std::pin::pin!(other.range(sorted));
    assert!(futures::poll!(second.as_mut()).is_pending());
    let some = kv.range(RangeRequest { limit: 500, ..everything() }).await.expect("it doesn't wait");
    assert_eq!(some.into_inner().kvs.len(), 500);
    drop(stalled);
    let all = second.await.expect("its turn came").into_inner().kvs;
    assert_eq!(all.len(), KEYS);
    assert!(all.iter().zip((0..KEYS).rev()).all(|(kv, n)| kv.key == name(n)));

    // A few copies of this value would exceed the memory budget.
    put(kv.clone(), reply_bytes * 3 / 4).await.expect("put");
    let large = kv.range(RangeRequest { key: "p".into(), ..Default::default() }).await.expect("read");
    assert_eq!(large.into_inner().kvs[0].value.len(), reply_bytes * 3 / 4);
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_that_wait_count_with_their_requests() {
    let (server, kv) = start(NEVER).await;
    let mut stalled = Client::connect(server.address());
    let stream = stalled.call("/etcdserverpb.KV/Range", &everything());
    stalled.until(|frame| frame.kind == DATA && frame.stream == stream).expect("it holds the memory");
    let mut waiting = tokio::task::JoinSet::new();
    for _ in 0..REQUEST_BYTES >> 20 {
        let mut kv = kv.clone();
        let request = RangeRequest { range_end: vec![b'l'; 1 << 20].into(), ..everything() };
        waiting.spawn(async move { kv.range(request).await });
    }
    let first = waiting.join_next().await.expect("there are some").expect("it does not panic");
    assert_eq!(first.expect_err("it is refused").message(), TOO_MANY);
    drop((waiting, stalled));
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_does_not_read_its_lists_leaves_memory_to_the_others() {
    const UNREAD: usize = 1100;
    let connections = Connections { stall_max: NEVER, ..Connections::default() };
    let server = Inside::start(Config { reply_bytes: 8 * ONE_REPLY, connections, ..Config::default() });
    let mut kv = KvClient::connect(server.url()).await.expect("connected");
    fill(&mut kv).await;
    let mut stalled = Client::connect(server.address());
    let streams: Vec<u32> =
        (0..UNREAD).map(|_| stalled.call("/etcdserverpb.KV/Range", &everything())).collect();
    // When the first request is refused, this connection's queue of waiting reads is full.
    stalled.until(|frame| streams.iter().any(|stream| frame.ends(*stream))).expect("one is refused");
    let some = kv.range(RangeRequest { limit: 100, ..everything() }).await.expect("others needn't wait");
    assert_eq!(some.into_inner().kvs.len(), 100);
    drop(stalled);
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn small_replies_that_nobody_reads_are_counted_once_there_are_many() {
    /// This many replies exceed the sum of three limits: the limit on small replies that don't count toward the budget, the budget
    /// itself, and the limit on waiting reads.
    const UNREAD: usize = 4096 + ONE_REPLY / VALUE_BYTES + WAITING_MAX + 100;
    let (server, _) = start(NEVER).await;
    let mut stalled = Client::with_window(server.address(), 0);
    let small = RangeRequest { key: "k00001".into(), ..Default::default() };
    let streams: HashSet<u32> = (0..UNREAD).map(|_| stalled.call("/etcdserverpb.KV/Range", &small)).collect();
    stalled
        .until(|frame| streams.contains(&frame.stream) && frame.ends(frame.stream))
        .expect("one is refused");
    server.stop();
}

/// Announces a message of this size and sends half of it.
fn half_a_put(client: &mut Client, bytes: usize) -> u32 {
    let stream = client.open("/etcdserverpb.KV/Put");
    let header = [&[0][..], &(bytes as u32).to_be_bytes()].concat();
    client.body(stream, &[header, vec![0; bytes / 2]].concat());
    stream
}

pub async fn put(mut kv: KvClient<Channel>, bytes: usize) -> Result<(), Status> {
    let request = PutRequest { key: "p".into(), value: vec![7; bytes].into(), ..Default::default() };
    kv.put(request).await.map(drop)
}

async fn requests_arrive(stall_max: Duration) -> (Inside, KvClient<Channel>, Client) {
    let connections = Connections { stall_max, ..Connections::default() };
    let server = Inside::start(Config { request_bytes: 1 << 20, connections, ..Config::default() });
    let kv = KvClient::connect(server.url()).await.expect("connected");
    let mut half = Client::sending(server.address());
    let streams: Vec<u32> = (0..2).map(|_| half_a_put(&mut half, 500 << 10)).collect();
    assert_eq!(streams, [1, 3]);
    (server, kv, half)
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_do_not_fit_in_memory_are_refused() {
    let (server, kv, mut half) = requests_arrive(NEVER).await;
    // A single connection can't use up all of the memory.
    let third = half_a_put(&mut half, 1 << 20);
    half.until(|frame| frame.ends(third)).expect("the connection goes on");
    put(kv.clone(), 300 << 10).await.expect("there is memory for others");
    // The half-sent requests arrive concurrently with these puts, and may themselves be refused while a put holds memory.
    let mut others = Vec::new();
    let refusal = until_async("a put to be refused", async || {
        if let Err(status) = put(kv.clone(), 300 << 10).await {
            return Some(status);
        }
        let mut other = Client::sending(server.address());
        half_a_put(&mut other, 500 << 10);
        others.push(other);
        None
    })
    .await;
    assert_eq!((refusal.code(), refusal.message()), (Code::ResourceExhausted, TOO_MANY));
    put(kv.clone(), 1 << 10).await.expect("small ones are not counted");
    drop((half, others));
    until_async("the memory to be released", async || put(kv.clone(), 300 << 10).await.ok()).await;
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_have_only_begun_take_no_memory() {
    let server = Inside::start(Config { request_bytes: 1 << 20, ..Config::default() });
    let mut client = Client::sending(server.address());
    for _ in 0..100 {
        let stream = client.open("/etcdserverpb.KV/Put");
        client.send(DATA, 0, stream, &[0, 0, 15, 0, 0]);
    }
    // Once this ping is answered, the server has received everything that was sent before it.
    client.send(PING, 0, 0, b"12345678");
    client.until(|frame| frame.kind == PING).expect("the connection goes on");
    let kv = KvClient::connect(server.url()).await.expect("connected");
    put(kv, 900 << 10).await.expect("there is memory");
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_are_left_unfinished_or_arrive_very_slowly_are_refused_in_the_end() {
    // The stall limit is longer than any pause of this client.
    let (server, kv, mut half) = requests_arrive(5 * SOON).await;
    half.allow(0, MAX_WINDOW / 2);
    // This request is small until it is decompressed.
    let headers = [request_headers("/etcdserverpb.KV/Put"), literal("grpc-encoding", "gzip")].concat();
    half.send(HEADERS, END_HEADERS, 5, &headers);
    half.skip_streams(1);
    let mut compressed = GzEncoder::new(Vec::new(), Compression::default());
    let large = PutRequest { key: "p".into(), value: vec![7; 100 << 10].into(), ..Default::default() };
    compressed.write_all(&large.encode_to_vec()).expect("memory");
    let compressed = compressed.finish().expect("memory");
    half.send(DATA, 0, 5, &[&[1][..], &(compressed.len() as u32).to_be_bytes(), &compressed].concat());
    let mut unanswered = HashSet::from([1, 3, 5]);
    let deadline = Instant::now() + 100 * SOON;
    while !unanswered.is_empty() {
        assert!(Instant::now() < deadline, "the server waits without end");
        if unanswered.contains(&1) {
            // Send 256 bytes, because the HTTP/2 library accepts only a limited number of smaller frames.
            half.send(DATA, 0, 1, &[0; 256]);
        }
        put(kv.clone(), 1).await.expect("small ones are not counted");
        let small =
            half.call("/etcdserverpb.KV/Range", &RangeRequest { key: "k".into(), ..Default::default() });
        loop {
            let frame = half.next().expect("the connection goes on");
            unanswered.retain(|stream| !frame.ends(*stream));
            if frame.ends(small) {
                break;
            }
        }
    }
    drop(half);
    put(kv, 300 << 10).await.expect("the memory is free again");
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_json_request_that_is_never_finished_is_refused_in_the_end() {
    let connections = Connections { stall_max: SOON, ..Connections::default() };
    let server = Inside::start(Config { request_bytes: 1 << 20, connections, ..Config::default() });
    let mut half = TcpStream::connect(server.address()).expect("the server listens");
    let length = 800 << 10;
    write!(half, "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", 2 * length)
        .expect("sent");
    half.write_all(&vec![b' '; length]).expect("sent");
    half.write_all(br#"{"key":"YQ==","value":""#).expect("sent");
    half.write_all(&vec![b'A'; length / 2]).expect("sent");
    let mut head = [0; 12];
    half.read_exact(&mut head).expect("answered");
    assert_eq!(&head, b"HTTP/1.1 429");
    let kv = KvClient::connect(server.url()).await.expect("connected");
    put(kv, 900 << 10).await.expect("the memory is free again");
    server.stop();
}
