//! The algorithm that locks and elections share. Contenders create keys under one prefix, and the owner of the oldest key holds
//! the lock or is the leader.
//!
//! Each contender has a key of its own, attached to its lease, so the key disappears with the contender. All steps are ordinary
//! operations on behalf of the caller, and need the caller's permissions. As in etcd, every error of these services has the code
//! Unknown and the text of the original error.
//!
//! In a raft group, the member to which the client is connected runs the whole algorithm. So a client keeps waiting when the raft
//! leader changes, and stops waiting when its connection ends.

use super::Api;
use super::error::watch_refusal;
use super::kv::own_puts;
use crate::apply::Command;
use crate::auth::{Caller, Refusal};
use crate::store::forward::Requester;
use crate::store::watch::{Create, Frame, Stream};
use crate::txn::{check_delete, check_range, check_txn, check_txn_keys};
use bytes::Bytes;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, PutRequest, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchResponse,
};
use tonic::{Request, Status};

/// Time to live, in seconds, of the lease that is granted to a contender that has no lease. That lease is never renewed.
const LEASE_TTL_SECONDS: i64 = 60;

/// A client that competes for locks or takes part in elections.
#[derive(Clone)]
pub struct Contestant {
    /// The identity for the client's reads.
    caller: Caller,
    /// The identity for the client's writes.
    requester: Requester,
}

impl Contestant {
    pub async fn delete(
        &self,
        api: &Api,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        check_delete(&request)?;
        Ok(api.run_delete(self.requester.clone(), request).await?.0)
    }

    async fn run(&self, api: &Api, mut request: TxnRequest) -> Result<TxnResponse, Status> {
        check_txn(&request, api.limits.txn_operations_max)?;
        check_txn_keys(&request)?;
        own_puts(&mut request);
        Ok(api.run_txn(self.requester.clone(), request.into()).await?.0)
    }
}

/// All contenders for one lock or election.
pub struct Contest<'a> {
    pub api: &'a Api,
    contestant: Contestant,
    /// The name of the lock or election, followed by a slash.
    prefix: Bytes,
}

/// The key of one client that waits for, or has won, the lock or election.
#[derive(Clone, Debug)]
pub struct Contender {
    pub key: Bytes,
    pub create_revision: i64,
}

impl<'a> Contest<'a> {
    pub fn new(api: &'a Api, contestant: Contestant, name: &[u8]) -> Self {
        Contest { api, contestant, prefix: [name, b"/"].concat().into() }
    }

    /// The key of the contender with this lease.
    pub fn key(&self, lease: i64) -> Bytes {
        [self.prefix.as_ref(), format!("{lease:x}").as_bytes()].concat().into()
    }

    /// Returns the lease that the client has given. If the client gave 0, grants a new lease.
    pub async fn lease(&self, brought: i64) -> Result<i64, Status> {
        if brought != 0 {
            return Ok(brought);
        }
        let request = LeaseGrantRequest { ttl: LEASE_TTL_SECONDS, id: 0 };
        self.api.grant_lease(&self.contestant.requester, request).await.map(|granted| granted.id)
    }

    /// A request for the oldest contender.
    pub fn first(&self) -> RangeRequest {
        RangeRequest { sort_order: SortOrder::Ascend as i32, ..self.one_by_creation() }
    }

    /// A request for the youngest contender that is older than `contender`.
    fn last_before(&self, contender: &Contender) -> RangeRequest {
        RangeRequest {
            sort_order: SortOrder::Descend as i32,
            max_create_revision: contender.create_revision - 1,
            ..self.one_by_creation()
        }
    }

    fn one_by_creation(&self) -> RangeRequest {
        let (key, range_end) = self.range();
        RangeRequest {
            key,
            range_end,
            limit: 1,
            sort_target: SortTarget::Create as i32,
            ..Default::default()
        }
    }

    /// The range of all keys of the contest: from `name/` to `name0`, because `0` is the byte after `/`.
    pub fn range(&self) -> (Bytes, Bytes) {
        let name = &self.prefix[..self.prefix.len() - 1];
        (self.prefix.clone(), [name, b"0"].concat().into())
    }

    pub async fn read(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        check_range(&request)?;
        self.api.read_range(&self.contestant.caller, request).await
    }

    pub async fn run(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        self.contestant.run(self.api, request).await
    }

    /// Waits until all older contenders have gone. If the wait ends early, because of an error or because the client has gone,
    /// this contender's key is deleted.
    pub async fn wait(&self, contender: &Contender) -> Result<(), Status> {
        let mut withdraw = Withdraw { api: self.api, contender, armed: true };
        loop {
            let before = self.read(self.last_before(contender)).await?;
            let Some(kv) = before.kvs.into_iter().next() else { break };
            let mut deletes = self.api.follow(Create {
                no_put: true,
                start_revision: revision(&before.header) + 1,
                ..Create::of(&kv.key, &[])
            });
            // A cancelled watch ends the wait too. The next iteration reads the state again.
            deletes.next().await?;
        }
        withdraw.armed = false;
        Ok(())
    }
}

/// Deletes the contender's key when dropped while `armed`.
struct Withdraw<'a> {
    api: &'a Api,
    contender: &'a Contender,
    armed: bool,
}

impl Drop for Withdraw<'_> {
    fn drop(&mut self) {
        if !self.armed {
            return;
        }
        // This call created the key, so the server deletes it without checking permissions again. If the deletion fails, the key
        // is deleted with its lease.
        let delete = self.contender.delete();
        if let Err(error) = self.api.store.submit(Caller::Server, Command::Txn(delete.into())) {
            tracing::debug!(%error, "the key of an abandoned contender remains until its lease expires");
        }
    }
}

impl Contender {
    /// Returns a transaction that deletes the key if the key still belongs to this contender.
    pub fn delete(&self) -> TxnRequest {
        let delete = DeleteRangeRequest { key: self.key.clone(), ..Default::default() };
        TxnRequest {
            compare: vec![created_at(&self.key, self.create_revision)],
            success: vec![operation(Op::RequestDeleteRange(delete))],
            failure: Vec::new(),
        }
    }
}

/// The events of a watch that the server opens for its own use.
pub struct Follow<'a> {
    api: &'a Api,
    create: Option<Create>,
    stream: Option<Stream>,
    frames: std::vec::IntoIter<Frame>,
}

impl Api {
    /// Identifies the client that makes a request.
    pub(super) fn contestant<T>(&self, request: &Request<T>) -> Result<Contestant, Refusal> {
        Ok(Contestant { caller: self.caller(request)?, requester: self.requester(request)? })
    }

    /// Watches keys that the caller has just been allowed to read.
    pub fn follow(&self, create: Create) -> Follow<'_> {
        Follow { api: self, create: Some(create), stream: None, frames: Vec::new().into_iter() }
    }
}

impl Follow<'_> {
    /// Waits for the next events. Returns `None` if the watch was cancelled because its start revision was compacted.
    pub async fn next(&mut self) -> Result<Option<WatchResponse>, Status> {
        let stopped = || Status::unavailable(super::error::STOPPED);
        loop {
            if let Some(frame) = self.frames.next() {
                let response = frame.into_response();
                if response.canceled {
                    return Ok(None);
                }
                if !response.events.is_empty() {
                    return Ok(Some(response));
                }
                continue;
            }
            if let Some(create) = self.create.take() {
                let stream = self.api.store.hub().open().await.ok_or_else(stopped)?;
                stream.create(create).await;
                self.stream = Some(stream);
            }
            let stream = self.stream.as_ref().expect("the first turn opened the stream");
            let item = stream.queue.pop().await.ok_or_else(stopped)?;
            self.frames = item.into_frames(self.api.store.identity(), usize::MAX, watch_refusal).into_iter();
        }
    }
}

pub fn operation(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// A comparison that holds if the key was created at `revision`. With revision 0, it holds if the key does not exist.
pub fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

pub fn put(key: &Bytes, value: Bytes, lease: i64) -> RequestOp {
    operation(Op::RequestPut(PutRequest { key: key.clone(), value, lease, ..Default::default() }))
}

pub fn get(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..Default::default() }
}

pub fn revision(header: &Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Replaces the code of an error with `Unknown` and keeps its text, as etcd's lock and election services do.
pub fn unknown(status: Status) -> Status {
    Status::unknown(status.message())
}
