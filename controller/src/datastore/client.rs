//! A gRPC client of this controller's datastore, for keys that k0s reads and writes without the API server.

pub mod call;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest, WatchResponse, request_op, watch_request,
};
use proto::mvccpb::KeyValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

/// Time limit for a request. It is longer than a leader election takes.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// Number of keys in one page. It is small because a value can have up to 1.5 MB.
const PAGE_KEYS: i64 = 16;

#[derive(Debug, Clone)]
pub struct Client(Channel);

/// A condition for a write: `key` was last changed at `revision`, where 0 means that the key does not exist.
#[derive(Debug, Clone, Copy)]
pub struct Unchanged {
    pub key: &'static str,
    pub revision: i64,
}

pub fn failed(status: Status) -> io::Error {
    io::Error::other(format!("the datastore does not answer: {}", status.message()))
}

/// Returns a channel without time limits. It connects at the first request, and again after a failure.
pub fn channel(socket: PathBuf) -> Channel {
    let connect =
        move |_| tokio::net::UnixStream::connect(socket.clone()).map_ok(hyper_util::rt::TokioIo::new);
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(tower::service_fn(connect))
}

impl From<Channel> for Client {
    fn from(channel: Channel) -> Client {
        Client(channel)
    }
}

impl Client {
    /// Returns a client that connects at the first request, and again after a failure.
    pub fn of(socket: &Path) -> io::Result<Client> {
        let endpoint =
            Endpoint::from_shared(format!("unix://{}", socket.display())).map_err(io::Error::other)?;
        Ok(Client(endpoint.timeout(ANSWER_WITHIN).connect_timeout(ANSWER_WITHIN).connect_lazy()))
    }

    pub fn keys(&self) -> KvClient<Channel> {
        KvClient::new(self.0.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Returns the current revision, which includes every write that has been acknowledged so far.
    pub async fn revision(&self) -> io::Result<i64> {
        let request = RangeRequest { key: Bytes::from_static(b"\0"), ..RangeRequest::default() };
        Ok(self.keys().range(request).await.map_err(failed)?.into_inner().header.unwrap_or_default().revision)
    }

    pub async fn get(&self, key: &str) -> io::Result<Option<KeyValue>> {
        let request = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
        Ok(self.keys().range(request).await.map_err(failed)?.into_inner().kvs.pop())
    }

    /// The keys that begin with `prefix`, without their values.
    pub async fn names(&self, prefix: &str) -> io::Result<Vec<Bytes>> {
        let range_end = [prefix.as_bytes(), b"\xff"].concat().into();
        let request = RangeRequest {
            key: prefix.to_owned().into(),
            range_end,
            keys_only: true,
            ..RangeRequest::default()
        };
        Ok(self
            .keys()
            .range(request)
            .await
            .map_err(failed)?
            .into_inner()
            .kvs
            .into_iter()
            .map(|found| found.key)
            .collect())
    }

    /// Returns the next page of keys below `directory`, which must end with a slash. The page after the last key is empty.
    pub async fn page(&self, directory: &str, after: Option<&KeyValue>) -> io::Result<Vec<KeyValue>> {
        let key = after.map_or_else(|| directory.into(), |last| [&last.key[..], b"\0"].concat());
        let range_end = format!("{}0", directory.trim_end_matches('/')).into();
        let request =
            RangeRequest { key: key.into(), range_end, limit: PAGE_KEYS, ..RangeRequest::default() };
        Ok(self.keys().range(request).await.map_err(failed)?.into_inner().kvs)
    }

    /// Writes the key if it was last changed at `revision`, which is 0 for a new key. Returns true if the key was written.
    pub async fn replace(&self, key: &str, revision: i64, value: Vec<u8>) -> io::Result<bool> {
        self.replace_if(key, revision, value, &[]).await
    }

    /// Like `replace`, but writes only if the keys in `others` are unchanged too. It uses one transaction.
    pub(crate) async fn replace_if(
        &self,
        key: &str,
        revision: i64,
        value: Vec<u8>,
        others: &[Unchanged],
    ) -> io::Result<bool> {
        let compare = |key: &str, revision| Compare {
            key: key.to_owned().into(),
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        };
        let others = others.iter().map(|other| compare(other.key, other.revision));
        let put = PutRequest { key: key.to_owned().into(), value: value.into(), ..PutRequest::default() };
        let request = TxnRequest {
            compare: others.chain([compare(key, revision)]).collect(),
            success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
            failure: Vec::new(),
        };
        Ok(self.keys().txn(request).await.map_err(failed)?.into_inner().succeeded)
    }

    /// Writes the key, and returns the revision of the write.
    pub(crate) async fn put(&self, key: &str, value: Vec<u8>) -> io::Result<i64> {
        let request = PutRequest { key: key.to_owned().into(), value: value.into(), ..PutRequest::default() };
        Ok(self.keys().put(request).await.map_err(failed)?.into_inner().header.unwrap_or_default().revision)
    }

    pub(crate) async fn delete(&self, key: &str) -> io::Result<()> {
        let request = DeleteRangeRequest { key: key.to_owned().into(), ..DeleteRangeRequest::default() };
        self.keys().delete_range(request).await.map(drop).map_err(failed)
    }

    /// Returns the TTL in seconds with which a lease was granted, or 0 if the lease no longer exists.
    pub async fn granted_seconds(&self, id: i64) -> io::Result<i64> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        Ok(LeaseClient::new(self.0.clone())
            .lease_time_to_live(request)
            .await
            .map_err(failed)?
            .into_inner()
            .granted_ttl)
    }

    /// Watches all keys. The events of one revision are never split across replies.
    pub async fn watch(&self, start_revision: i64) -> io::Result<Streaming<WatchResponse>> {
        self.watch_range("\0", "\0", start_revision).await
    }

    pub async fn watch_range(
        &self,
        key: &'static str,
        end: &'static str,
        start_revision: i64,
    ) -> io::Result<Streaming<WatchResponse>> {
        let create = WatchCreateRequest {
            key: key.into(),
            range_end: end.into(),
            start_revision,
            ..WatchCreateRequest::default()
        };
        self.watch_as(create).await
    }

    pub(crate) async fn watch_as(&self, create: WatchCreateRequest) -> io::Result<Streaming<WatchResponse>> {
        use futures::stream::{StreamExt, iter, pending};
        let request =
            WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
        let mut client = WatchClient::new(self.0.clone()).max_decoding_message_size(usize::MAX);
        Ok(client.watch(iter([request]).chain(pending())).await.map_err(failed)?.into_inner())
    }
}
