//! The requests of the experiments, in exactly the form in which kube-apiserver sends them.
//!
//! Each type is a [`Caller`]: one client that sends one kind of request. The client checks each answer, because a failed
//! transaction or an empty list would be fast for the wrong reason.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{
    CompactionRequest, Compare, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest,
    RangeRequest, RequestOp, ResponseHeader, TxnRequest, WatchCreateRequest, WatchProgressRequest,
    WatchRequest, WatchResponse, request_op::Request, response_op::Response, watch_request::RequestUnion,
};
use proto::mvccpb::KeyValue;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::endpoint::Connection;
use crate::load::Caller;

pub type Kv = KvClient<Connection>;

/// Size of the prefix of a gRPC message: a flag for compression, and the length.
const MESSAGE_HEAD_BYTES: usize = 5;
const RANGE_RESPONSE_HEADER: u32 = 1;
const RANGE_RESPONSE_KVS: u32 = 2;
const RANGE_RESPONSE_MORE: u32 = 3;

/// Returns the end of the key range that covers all keys with this prefix.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(b"\0")
}

/// Returns the key with this number under `prefix`. It is about as long as a typical Kubernetes key.
pub fn key(prefix: &str, number: u64) -> Bytes {
    format!("{prefix}namespace/object-{number:012}").into()
}

/// Bytes that don't compress, different for each key.
pub fn value(bytes: usize, seed: u64) -> Bytes {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut value = Vec::with_capacity(bytes + 8);
    while value.len() < bytes {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        value.extend(state.to_le_bytes());
    }
    value.truncate(bytes);
    value.into()
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn put(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest { key, value, ..PutRequest::default() }
}

/// Returns a transaction that puts the key if its mod revision is `revision`. 0 means that the key must not exist.
pub(crate) fn put_if(key: Bytes, value: Bytes, revision: i64, failure: Vec<RequestOp>) -> TxnRequest {
    let unchanged = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    };
    TxnRequest { compare: vec![unchanged], success: vec![op(Request::RequestPut(put(key, value)))], failure }
}

/// Creates one new object after another.
#[derive(Debug)]
pub struct Create {
    pub kv: Kv,
    pub prefix: String,
    pub value_bytes: usize,
    pub next: u64,
    /// Distance between this client's key numbers. It equals the number of clients, so that their keys never collide.
    pub step: u64,
}

impl Caller for Create {
    async fn call(&mut self) -> Result<(), Status> {
        let number = self.next;
        self.next += self.step;
        let txn = put_if(key(&self.prefix, number), value(self.value_bytes, number), 0, Vec::new());
        let reply = self.kv.txn(txn).await?.into_inner();
        if reply.succeeded { Ok(()) } else { Err(Status::already_exists("the key to create exists")) }
    }
}

/// Repeatedly updates a few objects of its own, as kube-apiserver's `GuaranteedUpdate` does.
#[derive(Debug)]
pub struct Update {
    kv: Kv,
    value_bytes: usize,
    keys: Vec<(Bytes, i64)>,
    turn: usize,
}

impl Update {
    pub async fn new(mut kv: Kv, prefix: &str, keys: u64, value_bytes: usize) -> Result<Self, Status> {
        let mut created = Vec::new();
        for number in 0..keys {
            let key = key(prefix, number);
            let reply =
                kv.txn(put_if(key.clone(), value(value_bytes, number), 0, Vec::new())).await?.into_inner();
            created.push((key, reply.header.map_or(0, |header| header.revision)));
        }
        Ok(Self { kv, value_bytes, keys: created, turn: 0 })
    }
}

impl Caller for Update {
    async fn call(&mut self) -> Result<(), Status> {
        self.turn += 1;
        let index = self.turn % self.keys.len();
        let revision =
            update(&mut self.kv, &self.keys[index], value(self.value_bytes, self.turn as u64)).await?;
        self.keys[index].1 = revision;
        Ok(())
    }
}

/// Updates its own keys in a random order, as kube-apiserver's `GuaranteedUpdate` does. The history is compacted whenever all
/// clients together have made a fixed number of updates.
#[derive(Debug)]
pub struct Churn {
    kv: Kv,
    value_bytes: usize,
    keys: Vec<(Bytes, i64)>,
    random: u64,
    compactions: Arc<Compactions>,
}

/// Counts the updates of all clients.
#[derive(Debug)]
pub struct Compactions {
    updates: AtomicU64,
    every: u64,
}

impl Compactions {
    pub fn every(every: u64) -> Arc<Self> {
        Arc::new(Self { updates: AtomicU64::new(0), every })
    }
}

impl Churn {
    /// Makes a client for the keys under `prefix` with these `numbers`. `fill` must have put them.
    pub async fn new(
        mut kv: Kv,
        prefix: &str,
        numbers: std::ops::Range<u64>,
        value_bytes: usize,
        compactions: Arc<Compactions>,
    ) -> Result<Self, Status> {
        let random = numbers.start + 1;
        let heads = RangeRequest {
            key: key(prefix, numbers.start),
            range_end: key(prefix, numbers.end),
            keys_only: true,
            ..RangeRequest::default()
        };
        let found = kv.range(heads).await?.into_inner().kvs;
        let keys = found.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect();
        Ok(Self { kv, value_bytes, keys, random, compactions })
    }
}

impl Caller for Churn {
    async fn call(&mut self) -> Result<(), Status> {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let index = (self.random >> 33) as usize % self.keys.len();
        let revision = update(&mut self.kv, &self.keys[index], value(self.value_bytes, self.random)).await?;
        self.keys[index].1 = revision;
        let updates = self.compactions.updates.fetch_add(1, Ordering::Relaxed) + 1;
        if updates.is_multiple_of(self.compactions.every) {
            let mut kv = self.kv.clone();
            // The compaction runs in the background, so that it does not count toward this update's latency.
            tokio::spawn(async move { kv.compact(CompactionRequest { revision, physical: false }).await });
        }
        Ok(())
    }
}

/// Replaces a value if its key is still at the given revision, and returns the new revision.
async fn update(kv: &mut Kv, (key, revision): &(Bytes, i64), value: Bytes) -> Result<i64, Status> {
    let current = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    let failure = vec![op(Request::RequestRange(current))];
    let reply = kv.txn(put_if(key.clone(), value, *revision, failure)).await?.into_inner();
    if !reply.succeeded {
        return Err(Status::aborted("another client changed a key of this one"));
    }
    Ok(reply.header.map_or(0, |header| header.revision))
}

/// Plain puts of one key after another.
#[derive(Debug)]
pub struct Put {
    pub kv: Kv,
    pub prefix: String,
    pub value_bytes: usize,
    pub next: u64,
}

impl Caller for Put {
    async fn call(&mut self) -> Result<(), Status> {
        self.next += 1;
        self.kv.put(put(key(&self.prefix, self.next), value(self.value_bytes, self.next))).await?;
        Ok(())
    }
}

/// Linearizable gets of single keys, in an order that visits all of them.
#[derive(Debug)]
pub struct Get {
    pub kv: Kv,
    pub prefix: String,
    pub keys: u64,
    pub next: u64,
}

/// The distance between the key numbers of two successive gets. It is a prime, so all keys are visited if there are fewer keys
/// than this number.
const GET_STEP: u64 = 7_919;

impl Caller for Get {
    async fn call(&mut self) -> Result<(), Status> {
        self.next = (self.next + GET_STEP) % self.keys;
        let request = RangeRequest { key: key(&self.prefix, self.next), ..RangeRequest::default() };
        let reply = self.kv.range(request).await?.into_inner();
        if reply.kvs.len() == 1 { Ok(()) } else { Err(Status::not_found("a key that was put is gone")) }
    }
}

/// The first page of a list, as kube-apiserver asks for it.
#[derive(Debug)]
pub struct List {
    pub kv: Kv,
    pub prefix: String,
    pub limit: i64,
}

impl Caller for List {
    async fn call(&mut self) -> Result<(), Status> {
        let request = RangeRequest {
            key: self.prefix.clone().into(),
            range_end: prefix_end(self.prefix.as_bytes()),
            limit: self.limit,
            ..RangeRequest::default()
        };
        let reply = self.kv.range(request).await?.into_inner();
        let whole = reply.kvs.len() as i64 == self.limit.min(reply.count);
        if whole { Ok(()) } else { Err(Status::data_loss("a list is shorter than its limit and its count")) }
    }
}

/// Ways in which a client lists all keys under a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// One reply.
    Unary,
    /// One page after another, each with this many keys.
    Pages(i64),
    RangeStream,
}

/// Lists all key-values under a prefix, and discards them as they arrive.
#[derive(Debug)]
pub struct ListAll {
    pub connection: Connection,
    pub prefix: String,
    pub way: Way,
    /// Expected number of keys and size of each value, used to check that the reply is complete.
    pub keys: u64,
    pub value_bytes: usize,
}

const RANGE: &str = "http://localhost/etcdserverpb.KV/Range";
const RANGE_STREAM: &str = "http://localhost/etcdserverpb.KV/RangeStream";

impl Caller for ListAll {
    async fn call(&mut self) -> Result<(), Status> {
        let range_end = prefix_end(self.prefix.as_bytes());
        let all = RangeRequest { key: self.prefix.clone().into(), range_end, ..RangeRequest::default() };
        let mut bytes = 0;
        let mut count = |data: &[u8]| bytes += data.len() as u64;
        match self.way {
            Way::Unary => self.connection.call_raw(RANGE, &all, count).await?,
            Way::RangeStream => self.connection.call_raw(RANGE_STREAM, &all, count).await?,
            Way::Pages(limit) => {
                let mut page = RangeRequest { limit, ..all };
                // Like kube-apiserver, read all pages at the revision of the first page.
                loop {
                    let mut reply = Page::default();
                    let read = |data: &[u8]| {
                        count(data);
                        reply.feed(data);
                    };
                    self.connection.call_raw(RANGE, &page, read).await?;
                    if !reply.more {
                        break;
                    }
                    page.key = [reply.last_key()?.as_ref(), &[0]].concat().into();
                    page.revision = reply.revision()?;
                }
            }
        }
        if bytes > self.keys * self.value_bytes as u64 {
            Ok(())
        } else {
            Err(Status::data_loss(format!("a list of {bytes} bytes is shorter than its values")))
        }
    }
}

/// The parts of a reply that are needed to request the next page. They are extracted while the reply arrives, without storing it.
#[derive(Debug, Default)]
struct Page {
    /// Bytes of a field that has not arrived completely.
    incomplete: BytesMut,
    begun: bool,
    header: Vec<u8>,
    /// The last key-value so far.
    last: Vec<u8>,
    more: bool,
}

impl Page {
    fn feed(&mut self, data: &[u8]) {
        self.incomplete.extend_from_slice(data);
        if !self.begun && self.incomplete.len() >= MESSAGE_HEAD_BYTES {
            self.incomplete.advance(MESSAGE_HEAD_BYTES);
            self.begun = true;
        }
        while self.begun && self.field().is_some() {}
    }

    /// Consumes one field of a `RangeResponse`. Returns `None` if the field has not arrived completely.
    fn field(&mut self) -> Option<()> {
        let mut rest = &self.incomplete[..];
        let (field, wire_type) = decode_key(&mut rest).ok()?;
        let number = decode_varint(&mut rest).ok()?;
        let head = self.incomplete.len() - rest.len();
        if wire_type != WireType::LengthDelimited {
            self.incomplete.advance(head);
            self.more |= field == RANGE_RESPONSE_MORE && number != 0;
            return Some(());
        }
        let len = number as usize;
        let content = rest.get(..len)?;
        let kept = match field {
            RANGE_RESPONSE_HEADER => Some(&mut self.header),
            RANGE_RESPONSE_KVS => Some(&mut self.last),
            _ => None,
        };
        if let Some(kept) = kept {
            kept.clear();
            kept.extend_from_slice(content);
        }
        self.incomplete.advance(head + len);
        Some(())
    }

    fn last_key(&self) -> Result<Bytes, Status> {
        let last = KeyValue::decode(&self.last[..]).map_err(|error| Status::data_loss(error.to_string()))?;
        Ok(last.key)
    }

    fn revision(&self) -> Result<i64, Status> {
        let header =
            ResponseHeader::decode(&self.header[..]).map_err(|error| Status::data_loss(error.to_string()))?;
        Ok(header.revision)
    }
}

#[derive(Debug)]
pub struct Count {
    pub kv: Kv,
    pub prefix: String,
    pub expected: i64,
}

impl Caller for Count {
    async fn call(&mut self) -> Result<(), Status> {
        let request = RangeRequest {
            key: self.prefix.clone().into(),
            range_end: prefix_end(self.prefix.as_bytes()),
            count_only: true,
            ..RangeRequest::default()
        };
        let reply = self.kv.range(request).await?.into_inner();
        if reply.count == self.expected {
            Ok(())
        } else {
            Err(Status::data_loss(format!("count is {}", reply.count)))
        }
    }
}

/// Repeatedly requests the progress of a watch on `prefix`, as kube-apiserver does for every list that it serves from its cache.
pub struct Progress {
    requests: mpsc::Sender<WatchRequest>,
    replies: Streaming<WatchResponse>,
}

impl Progress {
    pub async fn new(connection: &Connection, prefix: &str) -> Result<Self, Status> {
        let (requests, outgoing) = mpsc::channel(1);
        let create = WatchCreateRequest {
            key: prefix.to_owned().into(),
            range_end: prefix_end(prefix.as_bytes()),
            ..WatchCreateRequest::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.try_send(create).expect("the channel has room for one");
        let replies = connection.watch().watch(ReceiverStream::new(outgoing)).await?.into_inner();
        Ok(Self { requests, replies })
    }
}

impl Caller for Progress {
    async fn call(&mut self) -> Result<(), Status> {
        let ended = || Status::unavailable("the watch stream has ended");
        let ask = RequestUnion::ProgressRequest(WatchProgressRequest {});
        self.requests.send(WatchRequest { request_union: Some(ask) }).await.map_err(|_| ended())?;
        loop {
            let reply = self.replies.message().await?.ok_or_else(ended)?;
            if !reply.created && !reply.canceled && reply.events.is_empty() {
                return Ok(());
            }
        }
    }
}

/// Renews one lease over one stream.
#[derive(Debug)]
pub struct KeepAlive {
    lease: i64,
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    replies: Streaming<LeaseKeepAliveResponse>,
}

impl KeepAlive {
    pub async fn new(connection: &Connection, ttl_seconds: i64) -> Result<Self, Status> {
        let mut client = connection.lease();
        let lease = client.lease_grant(LeaseGrantRequest { ttl: ttl_seconds, id: 0 }).await?.into_inner().id;
        let (requests, outgoing) = mpsc::channel(1);
        // etcd sends a stream's response headers only with the first message, so the first renewal is queued before the call.
        let ended = |_| Status::unavailable("the keepalive stream has ended");
        requests.send(LeaseKeepAliveRequest { id: lease }).await.map_err(ended)?;
        let replies = client.lease_keep_alive(ReceiverStream::new(outgoing)).await?.into_inner();
        let mut caller = Self { lease, requests, replies };
        caller.receive().await?;
        Ok(caller)
    }

    async fn receive(&mut self) -> Result<(), Status> {
        match self.replies.message().await? {
            Some(reply) if reply.ttl > 0 => Ok(()),
            Some(_) => Err(Status::not_found("the lease has expired")),
            None => Err(Status::unavailable("the keepalive stream has ended")),
        }
    }
}

impl Caller for KeepAlive {
    async fn call(&mut self) -> Result<(), Status> {
        let request = LeaseKeepAliveRequest { id: self.lease };
        self.requests
            .send(request)
            .await
            .map_err(|_| Status::unavailable("the keepalive stream has ended"))?;
        self.receive().await
    }
}

/// Puts the keys in large transactions, several at a time. This only prepares data and is not measured.
pub async fn fill(
    connections: &[Connection],
    prefix: &str,
    keys: std::ops::Range<u64>,
    value_bytes: usize,
) -> Result<(), Status> {
    fill_leased(connections, prefix, keys, value_bytes, 0).await
}

/// Like [`fill`], but attaches the keys to a lease.
pub async fn fill_leased(
    connections: &[Connection],
    prefix: &str,
    keys: std::ops::Range<u64>,
    value_bytes: usize,
    lease: i64,
) -> Result<(), Status> {
    use futures::stream::{self, StreamExt, TryStreamExt};
    /// etcd's limit is 128 operations a transaction.
    const KEYS_PER_TXN: u64 = 100;
    const TXNS_UNDER_WAY: usize = 16;

    let starts = keys.clone().step_by(KEYS_PER_TXN as usize).enumerate();
    stream::iter(starts)
        .map(|(turn, start)| {
            let mut kv = connections[turn % connections.len()].kv();
            let numbers = start..keys.end.min(start + KEYS_PER_TXN);
            let put = |n| PutRequest { lease, ..put(key(prefix, n), value(value_bytes, n)) };
            let puts = numbers.map(|n| op(Request::RequestPut(put(n))));
            let txn = TxnRequest { success: puts.collect(), ..TxnRequest::default() };
            async move {
                let reply = kv.txn(txn).await?.into_inner();
                let all_put =
                    reply.responses.iter().all(|r| matches!(r.response, Some(Response::ResponsePut(_))));
                if all_put {
                    Ok(())
                } else {
                    Err(Status::data_loss("a put of a transaction was not answered"))
                }
            }
        })
        .buffer_unordered(TXNS_UNDER_WAY)
        .try_collect()
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_follows_every_key_of_the_prefix() {
        assert_eq!(prefix_end(b"/registry/"), "/registry0");
        assert_eq!(prefix_end(b"a\xff\xff"), "b");
        assert_eq!(prefix_end(b"\xff"), "\0");
    }

    #[test]
    fn values_have_the_size_asked_for_and_differ() {
        assert_eq!(value(1021, 1).len(), 1021);
        assert_ne!(value(64, 1), value(64, 2));
        assert_ne!(value(64, 0), value(64, 2));
    }
}
