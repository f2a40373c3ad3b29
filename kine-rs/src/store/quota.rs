//! The quota on the database's size. A command must fit both on the leader and on the member to which the client is connected.

use super::driver::AnswerAt;
use super::forward::Origin;
use super::{ProposeError, Store};
use crate::apply::{ApplyError, Command};
use crate::auth::Caller;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{AlarmRequest, AlarmType, PutRequest, RequestOp, TxnRequest};

/// Bytes that etcd counts for a put beside its key and value, and for a lease.
const PUT_OVERHEAD_BYTES: usize = 256;
const LEASE_COST_BYTES: u64 = 64;

impl Store {
    /// Bytes that this member may still store; `None`: it has no quota.
    pub(super) fn room(&self) -> Option<u64> {
        let quota = self.inner.quota_bytes;
        (quota != 0).then(|| quota.saturating_sub(self.allocated()))
    }

    /// True if the command fits into both quotas: that of the leader, and that of the member to which the client is connected.
    pub(super) fn fits(&self, command: &Command, origin: Option<&Origin>) -> bool {
        let rooms = [self.room(), origin.and_then(|origin| origin.room)];
        rooms.into_iter().flatten().min().is_none_or(|room| cost(command) <= room)
    }

    /// Raises the alarm NOSPACE for the member that the client uses, and returns the error for the command that did not fit.
    pub(super) async fn raise_no_space(&self, origin: Option<&Origin>) -> ProposeError {
        let alarm = AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: origin.map_or(self.identity().member_id, Origin::member),
            alarm: AlarmType::Nospace as i32,
        };
        let raised = self.order(Caller::Server, Command::Alarm(alarm), AnswerAt::Commit, None).await;
        raised.err().unwrap_or(ApplyError::NoSpace.into())
    }
}

/// Bytes that etcd counts toward the quota.
fn cost(command: &Command) -> u64 {
    match command {
        Command::Put(put) => put_cost(put),
        Command::Txn(txn) => txn_cost(txn),
        Command::LeaseGrant { .. } => LEASE_COST_BYTES,
        _ => 0,
    }
}

fn put_cost(put: &PutRequest) -> u64 {
    (PUT_OVERHEAD_BYTES + put.key.len() + put.value.len()) as u64
}

/// The larger of the two branches' costs.
fn txn_cost(txn: &TxnRequest) -> u64 {
    let branch = |operations: &[RequestOp]| -> u64 {
        operations
            .iter()
            .map(|RequestOp { request }| match request {
                Some(Op::RequestPut(put)) => put_cost(put),
                Some(Op::RequestTxn(nested)) => txn_cost(nested),
                _ => 0,
            })
            .sum()
    };
    branch(&txn.success).max(branch(&txn.failure))
}
