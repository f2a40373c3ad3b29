//! A write in the model's terms, and the request that carries it to a server.
//!
//! Invariant: a write changes no key twice. The code that builds a write must ensure this.

use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::response_op::Response as Reply;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse,
};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::data::{Data, Key, Span, Value};

pub const NO_LEASE: i64 = 0;

#[derive(Clone, Debug)]
pub enum Operation {
    Put { key: Key, value: Value, lease: i64 },
    Delete(Span),
    Get(Span),
}

#[derive(Clone, Debug, Default)]
pub struct Write {
    /// The condition of the write: a key, and the mod revision that the key must have. 0 means that the key must not exist.
    pub guard: Option<(Key, i64)>,
    pub success: Vec<Operation>,
    pub failure: Vec<Operation>,
    /// Puts and deletions return the previous key-values.
    pub prev_kv: bool,
}

impl Write {
    pub fn of(success: Vec<Operation>) -> Self {
        Self { success, ..Self::default() }
    }

    pub fn request(&self, data: &Data) -> TxnRequest {
        let prev_kv = self.prev_kv;
        let request = |operation: &Operation| {
            let request = match operation {
                &Operation::Put { key, value, lease } => {
                    let (key, value) = (data.name(key), data.bytes(value));
                    Request::RequestPut(PutRequest { key, value, lease, prev_kv, ..PutRequest::default() })
                }
                Operation::Delete(span) => {
                    let (key, range_end) = data.bounds(span);
                    Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv })
                }
                Operation::Get(span) => {
                    let (key, range_end) = data.bounds(span);
                    Request::RequestRange(RangeRequest { key, range_end, ..RangeRequest::default() })
                }
            };
            RequestOp { request: Some(request) }
        };
        let compare = self.guard.map(|(key, revision)| Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: data.name(key),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        });
        TxnRequest {
            compare: compare.into_iter().collect(),
            success: self.success.iter().map(request).collect(),
            failure: self.failure.iter().map(request).collect(),
        }
    }
}

pub fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// Sends a transaction. A lone put or deletion is sent as a plain request, and its reply is converted to a transaction's reply.
pub async fn send(channel: Channel, request: TxnRequest) -> Result<Response<TxnResponse>, Status> {
    let (header, reply) = match (&request.compare[..], &request.success[..]) {
        ([], [RequestOp { request: Some(Request::RequestPut(put)) }]) => {
            let reply = kv(channel).put(put.clone()).await?.into_inner();
            (reply.header, Reply::ResponsePut(reply))
        }
        ([], [RequestOp { request: Some(Request::RequestDeleteRange(delete)) }]) => {
            let reply = kv(channel).delete_range(delete.clone()).await?.into_inner();
            (reply.header, Reply::ResponseDeleteRange(reply))
        }
        _ => return kv(channel).txn(request).await,
    };
    let responses = vec![ResponseOp { response: Some(reply) }];
    Ok(Response::new(TxnResponse { header, succeeded: true, responses }))
}
