//! Clients that leave replies unread, or ask for too much in one transaction, while others write.

use crate::http2::{Client, DATA, Frame};
use crate::keys::{everything, put_all};
use crate::servers::{Inside, Process};
use kine_rs::config::Config;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use std::collections::HashSet;
use tonic::transport::Channel;
use tonic::{Code, Status};

const MIB: usize = 1 << 20;

fn operation(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}

pub fn put(key: &str, bytes: usize) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: vec![7; bytes].into(), ..Default::default() }
}

fn get(key: &str) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

/// Returns an update as Kubernetes sends it. If the key's mod revision differs, the reply has the current value.
fn guarded_update(key: &str, mod_revision: i64) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Default::default()
    };
    TxnRequest {
        compare: vec![compare],
        success: vec![operation(Op::RequestPut(put(key, 100)))],
        failure: vec![operation(Op::RequestRange(get(key)))],
    }
}

async fn update(kv: &mut KvClient<Channel>, key: &str, mod_revision: i64) -> Result<TxnResponse, Status> {
    kv.txn(guarded_update(key, mod_revision)).await.map(tonic::Response::into_inner)
}

/// Makes ten guarded updates of one key, each guarded by the revision of the previous update.
async fn updates_go_on(kv: &mut KvClient<Channel>) {
    let mut revision =
        kv.put(put("hot", 1)).await.expect("put").into_inner().header.expect("a header").revision;
    for _ in 0..10 {
        let updated = update(kv, "hot", revision).await.expect("an update is not refused");
        assert!(updated.succeeded);
        revision = updated.header.expect("a header").revision;
    }
    let missed = update(kv, "hot", 1).await.expect("nor is a small reply");
    assert!(!missed.succeeded && missed.responses.len() == 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_of_ranges_that_nobody_reads_refuse_no_update() {
    const STREAMS: usize = 20;
    let server = Inside::start(Config { reply_bytes: 4 * MIB, ..Config::default() });
    let mut kv = KvClient::connect(server.url()).await.expect("connected");
    put_all(&mut kv, (0..2_000).map(|n| put(&format!("k{n:04}"), 4 << 10))).await;
    let mut reader = Client::with_window(server.address(), 1);
    let streams: Vec<u32> =
        (0..STREAMS).map(|_| reader.call("/etcdserverpb.KV/RangeStream", &everything())).collect();
    // Some streams hold all of the memory budget, and the other streams wait for memory.
    let begun = |frame: &Frame| frame.kind == DATA && streams.contains(&frame.stream);
    reader.until(begun).expect("one has begun");
    updates_go_on(&mut kv).await;
    server.stop();
}

/// Sends writes with large replies and does not read the replies, until the server refuses further such writes.
pub async fn unread_replies_refuse_only_large_ones(server: &Inside) {
    const REPLIES: usize = 60;
    let mut kv = KvClient::connect(server.url()).await.expect("connected");
    kv.put(put("large", MIB)).await.expect("put");
    let mut reader = Client::with_window(server.address(), 1);
    let streams: HashSet<u32> =
        (0..REPLIES).map(|_| reader.call("/etcdserverpb.KV/Txn", &guarded_update("large", 1))).collect();
    // The first write is refused when the memory budget for replies to writes is used up.
    reader
        .until(|frame| streams.contains(&frame.stream) && frame.ends(frame.stream))
        .expect("one is refused");
    updates_go_on(&mut kv).await;
    let refused = update(&mut kv, "large", 1).await.expect_err("its reply is large");
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::ResourceExhausted, "etcdserver: too many requests")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn large_replies_to_writes_that_nobody_reads_refuse_only_more_of_them() {
    let server = Inside::start(Config::default());
    unread_replies_refuse_only_large_ones(&server).await;
    server.stop();
}

/// Returns a transaction with two levels of nesting, and as many operations as the limit of 128 allows.
fn nested() -> TxnRequest {
    let level = |inner: RequestOp| vec![inner; 42];
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    let mut txn =
        TxnRequest { success: level(operation(Op::RequestDeleteRange(delete))), ..Default::default() };
    for _ in 0..2 {
        txn = TxnRequest { success: level(operation(Op::RequestTxn(txn))), ..Default::default() };
    }
    txn
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_are_bounded_through_all_levels_of_a_transaction() {
    let server = Inside::start(Config::default());
    let mut kv = KvClient::connect(server.url()).await.expect("connected");
    let refused = kv.txn(nested()).await.expect_err("74,000 operations are too many");
    let text = "etcdserver: too many operations in txn request";
    assert_eq!((refused.code(), refused.message()), (Code::InvalidArgument, text));
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_count_toward_the_reply_of_a_transaction() {
    const KEYS: usize = 20_000;
    const RANGES: usize = 100;
    let server = Process::kine(&[]);
    let mut kv =
        KvClient::connect(server.url()).await.expect("connected").max_decoding_message_size(usize::MAX);
    put_all(&mut kv, (0..KEYS).map(|n| put(&format!("k{n:06}"), 1))).await;
    let keys = RangeRequest { keys_only: true, ..everything() };
    let mut ranges = vec![operation(Op::RequestRange(keys)); RANGES];
    let before = server.rss_bytes();
    server.forget_peak();

    // Building this reply in one piece would take a few hundred MiB.
    let mut reader = Client::with_window(server.address(), MIB as u32);
    let read = TxnRequest { success: ranges.clone(), ..Default::default() };
    let stream = reader.call("/etcdserverpb.KV/Txn", &read);
    reader.until(|frame| frame.kind == DATA && frame.stream == stream).expect("it has begun");
    let grown = server.peak_rss_bytes().saturating_sub(before);
    assert!(grown < 40 * MIB, "{} MiB", grown / MIB);

    ranges.push(operation(Op::RequestPut(put("x", 1))));
    let write = TxnRequest { success: ranges, ..Default::default() };
    let refused = kv.txn(write).await.expect_err("a write returns what fits in memory");
    assert!(refused.message().contains("the reply would be larger than 64 MiB"), "{refused}");
}
