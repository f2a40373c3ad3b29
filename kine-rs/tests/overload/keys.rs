//! Helpers to write many keys and to list all of them.

use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use tonic::transport::Channel;

/// Keys per transaction. This is below the server's limit on operations in one transaction.
const KEYS_PER_TXN: usize = 100;

/// All keys that start with `k`.
pub fn everything() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

/// Writes the keys in order, with many keys in each transaction.
pub async fn put_all(kv: &mut KvClient<Channel>, puts: impl Iterator<Item = PutRequest>) {
    let mut puts = puts.map(|put| RequestOp { request: Some(Op::RequestPut(put)) }).peekable();
    while puts.peek().is_some() {
        let success = puts.by_ref().take(KEYS_PER_TXN).collect();
        let (request, begun) = (TxnRequest { success, ..Default::default() }, std::time::Instant::now());
        // On a busy machine, a server with a short stall limit may disconnect this client too. The request was then not executed.
        while let Err(status) = kv.txn(request.clone()).await {
            assert!(
                status.code() == tonic::Code::ResourceExhausted && begun.elapsed() < crate::http2::DEADLINE,
                "put: {status:?}"
            );
        }
    }
}
