//! Tests a store with more than 2^20 rows. Two tasks handle at most that many rows at a time: the removal of compacted rows (a
//! sweep), and the pass over the index that measures the size of a snapshot.

use std::time::Duration;

use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, PutRequest, RangeRequest, RequestOp, SnapshotRequest,
    StatusRequest, TxnRequest,
};
use testkit::server::{Flavor, Options, Server};
use tokio::time::timeout;

/// Each request has this many nested transactions, and each of those puts this many keys.
const SIDE: usize = 64;
const ROUNDS: usize = 260;
const ANSWER_MAX: Duration = Duration::from_secs(300);

fn txn(requests: impl Iterator<Item = Request>) -> TxnRequest {
    TxnRequest {
        success: requests.map(|request| RequestOp { request: Some(request) }).collect(),
        ..Default::default()
    }
}

async fn compacts_without_a_writer(flavor: Flavor) {
    const { assert!((ROUNDS - 2) * SIDE * SIDE > 1 << 20) };
    let server = Server::start(flavor, Options::default()).await.unwrap();
    let mut kv = KvClient::connect(server.endpoint()).await.unwrap();
    let mut maintenance = MaintenanceClient::connect(server.endpoint()).await.unwrap();
    let put = |key: usize| {
        Request::RequestPut(PutRequest { key: format!("k{key:04}").into(), ..Default::default() })
    };
    let round = txn((0..SIDE).map(|part| Request::RequestTxn(txn((part * SIDE..).take(SIDE).map(put)))));
    let mut revision = 0;
    for _ in 0..ROUNDS {
        revision = kv.txn(round.clone()).await.unwrap().into_inner().header.unwrap().revision;
    }
    let full = maintenance.status(StatusRequest {}).await.unwrap().into_inner().db_size;

    // The server counts the snapshot's rows in advance. If it then sends a different number, it ends the stream with an error.
    let mut snapshot = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    let mut bytes = 0;
    while let Some(piece) = timeout(ANSWER_MAX, snapshot.message()).await.unwrap().unwrap() {
        bytes += piece.blob.len();
    }
    assert!(bytes > 40 * ROUNDS * SIDE * SIDE, "{bytes} bytes");

    let compaction = CompactionRequest { revision: revision - 1, physical: true };
    timeout(ANSWER_MAX, kv.compact(compaction)).await.expect("the compaction ends").unwrap();
    timeout(ANSWER_MAX, maintenance.defragment(DefragmentRequest {})).await.expect("it ends").unwrap();
    let left = maintenance.status(StatusRequest {}).await.unwrap().into_inner().db_size;
    assert!(left < full / 20, "{left} of {full} bytes are left");
    let old =
        RangeRequest { key: "k".into(), range_end: "l".into(), revision: revision - 1, ..Default::default() };
    let versions: Vec<i64> =
        kv.range(old).await.unwrap().into_inner().kvs.iter().map(|kv| kv.version).collect();
    assert_eq!(versions, vec![ROUNDS as i64 - 1; SIDE * SIDE]);
}

#[tokio::test]
async fn a_million_rows_are_saved_and_compacted_without_a_writer_on_raft() {
    compacts_without_a_writer(Flavor::KineAsEtcd).await;
}

#[tokio::test]
async fn a_million_rows_are_saved_and_compacted_without_a_writer_on_sqlite() {
    compacts_without_a_writer(Flavor::KineSqlite).await;
}
