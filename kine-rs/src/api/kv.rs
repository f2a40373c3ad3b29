//! The KV service: Range, RangeStream, Put, DeleteRange, Txn and Compact.
//!
//! Writes are checked and proposed here, and `read` answers read-only requests. The server calls these functions directly
//! (`server::grpc::kv`), because the layers of a generated gRPC service would cost more time than a read.

use super::Api;
use super::blocking::blocking;
use super::error::REQUEST_TOO_LARGE;
use super::read::{RangeRead, TxnRead};
use super::reply::{Counts, Encoded, Outline};
use crate::apply::{Command, Reply};
use crate::store::budget::Reserved;
use crate::store::driver::WriteReply;
use crate::store::forward::Requester;
use crate::txn::{check_delete, check_put, check_range, check_txn, check_txn_keys, is_read_only};
use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, RangeRequest, RequestOp,
    TxnRequest, TxnResponse, request_op::Request as Op,
};
use std::sync::Arc;
use std::time::Instant;
use tonic::{Request, Status};

/// Bytes that etcd adds to a request before it checks the size: an id, a tag and lengths.
const ENVELOPE_BYTES: usize = 16;
/// The keys of a transaction with up to this many operations are checked on a runtime thread, in some tens of microseconds.
const INLINE_OPERATIONS_MAX: usize = 500;

impl Api {
    pub async fn range(&self, request: Request<RangeRequest>) -> Result<Encoded, Status> {
        let started = Instant::now();
        check_range(request.get_ref())?;
        let caller = self.caller(&request)?;
        self.store.metrics().operations.ranges.inc();
        let read = RangeRead { caller, request: request.into_inner() };
        let answer = self.read(&read).await;
        self.range_done(&read.request, &answer, started.elapsed());
        answer
    }

    pub async fn range_stream(&self, request: Request<RangeRequest>) -> Result<Encoded, Status> {
        check_range(request.get_ref())?;
        check_stream(request.get_ref())?;
        let caller = self.caller(&request)?;
        self.stream(RangeRead { caller, request: request.into_inner() }).await
    }

    pub async fn put(&self, request: Request<PutRequest>) -> Result<Encoded, Status> {
        let started = Instant::now();
        check_put(request.get_ref())?;
        let requester = self.requester(&request)?;
        let mut request = request.into_inner();
        self.check_size(&request)?;
        own(&mut request);
        // The key and value are shared, not copied.
        let asked = request.clone();
        let answer = match self.store.propose_counted(requester, Command::Put(request)).await {
            Ok(WriteReply { reply: Reply::Put(response), held }) => Ok(Encoded::of(&response, held)),
            Ok(WriteReply { reply: other, .. }) => {
                unreachable!("a put is answered with a put, not {other:?}")
            }
            Err(error) => Err(error.into()),
        };
        self.put_done(&asked, &answer, started.elapsed());
        answer
    }

    pub async fn delete_range(&self, request: Request<DeleteRangeRequest>) -> Result<Encoded, Status> {
        let started = Instant::now();
        check_delete(request.get_ref())?;
        let requester = self.requester(&request)?;
        let request = request.into_inner();
        let answer = self.run_delete(requester, request.clone()).await.map(|(response, held)| {
            let mut encoded = Encoded::of(&response, held);
            encoded.outline.ranges.push(Counts { returned: response.prev_kvs.len(), all: response.deleted });
            encoded
        });
        self.delete_done(&request, &answer, started.elapsed());
        answer
    }

    pub async fn txn(&self, request: Request<TxnRequest>) -> Result<Encoded, Status> {
        let started = Instant::now();
        let request = checked_txn(request, self.limits.txn_operations_max).await?;
        let is_read = is_read_only(request.get_ref());
        let requester = if is_read { self.caller(&request)?.into() } else { self.requester(&request)? };
        let mut request = request.into_inner();
        own_puts(&mut request);
        let request = Arc::new(request);
        let answer = if is_read {
            self.read(&TxnRead { caller: requester.caller?, request: request.clone() }).await
        } else {
            self.run_txn(requester, request.clone()).await.map(|(response, held)| {
                let encoded = Encoded::of(&response, held);
                let outline = Outline { succeeded: response.succeeded, ..encoded.outline };
                Encoded { outline, ..encoded }
            })
        };
        self.txn_done(&request, &answer, started.elapsed());
        answer
    }

    pub async fn compact(&self, request: Request<CompactionRequest>) -> Result<Encoded, Status> {
        let requester = self.root_requester(&request).await?;
        let CompactionRequest { revision, physical } = request.into_inner();
        let reply = if physical {
            self.store.compact_physically(requester, revision).await?
        } else {
            self.store.propose(requester, Command::Compact { revision }).await?
        };
        match reply {
            Reply::Compact(response) => Ok(Encoded::of(&response, None)),
            other => unreachable!("a compaction is answered with a compaction, not {other:?}"),
        }
    }

    /// Proposes a deletion whose request was validated already.
    pub(super) async fn run_delete(
        &self,
        requester: Requester,
        request: DeleteRangeRequest,
    ) -> Result<(DeleteRangeResponse, Option<Reserved>), Status> {
        self.check_size(&request)?;
        let WriteReply { reply, held } =
            self.store.propose_counted(requester, Command::DeleteRange(request)).await?;
        match reply {
            Reply::DeleteRange(response) => Ok((response, held)),
            other => unreachable!("a delete is answered with a delete, not {other:?}"),
        }
    }

    /// Proposes a transaction that was validated already, and whose puts were copied by `own_puts`.
    pub(super) async fn run_txn(
        &self,
        requester: Requester,
        request: Arc<TxnRequest>,
    ) -> Result<(TxnResponse, Option<Reserved>), Status> {
        self.check_size(&*request)?;
        let WriteReply { reply, held } = self.store.propose_counted(requester, Command::Txn(request)).await?;
        match reply {
            Reply::Txn(response) => Ok((response, held)),
            other => unreachable!("a transaction is answered with a transaction, not {other:?}"),
        }
    }

    pub(crate) fn check_size(&self, request: &impl Message) -> Result<(), Status> {
        if request.encoded_len() + ENVELOPE_BYTES > self.limits.request_bytes_max {
            return Err(Status::invalid_argument(REQUEST_TOO_LARGE));
        }
        Ok(())
    }
}

/// Validates a transaction. As in etcd, this comes before the check of permissions. A large transaction is validated on a
/// blocking thread, so that it does not delay other requests.
pub(crate) async fn checked_txn(
    request: Request<TxnRequest>,
    operations_max: usize,
) -> Result<Request<TxnRequest>, Status> {
    if check_txn(request.get_ref(), operations_max)? > INLINE_OPERATIONS_MAX {
        return blocking(move || Ok(check_txn_keys(request.get_ref()).map(|()| request)?)).await;
    }
    check_txn_keys(request.get_ref())?;
    Ok(request)
}

/// Refuses ranges that etcd does not stream. This check comes before the caller is identified.
fn check_stream(request: &RangeRequest) -> Result<(), Status> {
    let natural = request.sort_order == 0 || (request.sort_order == 1 && request.sort_target == 0);
    if !natural {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    let filters = request.min_mod_revision | request.max_mod_revision;
    if filters != 0 || request.min_create_revision != 0 || request.max_create_revision != 0 {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

/// Copies the key and the value into buffers of their exact size. A stored slice would keep the request's whole buffer alive.
fn own(put: &mut PutRequest) {
    put.key = Bytes::copy_from_slice(&put.key);
    put.value = Bytes::copy_from_slice(&put.value);
}

/// As `own`, for all puts of a transaction.
pub(super) fn own_puts(txn: &mut TxnRequest) {
    for RequestOp { request } in txn.success.iter_mut().chain(&mut txn.failure) {
        match request {
            Some(Op::RequestPut(put)) => own(put),
            Some(Op::RequestTxn(nested)) => own_puts(nested),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::poll;
    use std::pin::pin;
    use std::sync::mpsc;
    use tokio::task::spawn_blocking;

    fn puts(count: usize) -> Request<TxnRequest> {
        let put = |n: usize| PutRequest { key: n.to_string().into(), ..Default::default() };
        let success = (0..count).map(|n| RequestOp { request: Some(Op::RequestPut(put(n))) }).collect();
        Request::new(TxnRequest { success, ..Default::default() })
    }

    #[test]
    fn a_large_transaction_is_checked_on_a_thread_that_may_block() {
        const OPERATIONS_MAX: usize = INLINE_OPERATIONS_MAX + 1;
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            let (free, occupied) = mpsc::channel::<()>();
            spawn_blocking(move || occupied.recv());
            let small = checked_txn(puts(INLINE_OPERATIONS_MAX), OPERATIONS_MAX);
            assert!(poll!(pin!(small)).is_ready());
            let mut large = pin!(checked_txn(puts(INLINE_OPERATIONS_MAX + 1), OPERATIONS_MAX));
            assert!(poll!(large.as_mut()).is_pending(), "it waits for the only such thread");
            drop(free);
            large.await.unwrap();
        });
    }
}
