//! Compares the request size limits of the two stores. An object above the new limit could be copied, but never changed again.
//!
//! No API reports an etcd's limit, so the old store is sent a request that changes nothing and is just too large for the new
//! store. Other limits need no check: our stores have no quota, and kube-apiserver's transactions are far below every limit on
//! the number of operations. `checks` calls this on the leader.

use anyhow::{Result, bail};
use bytes::Bytes;
use kine_rs::about::MAX_REQUEST_BYTES;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{Compare, DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};
use proto::mvccpb::KeyValue;
use tonic::Code;

use super::team::Team;
use crate::datastore::client::{Client, failed};
use crate::operation::move_record::answer;

const FIELD: &str = "spec.storage.etcd.extraArgs.max-request-bytes";
/// A key that does not exist in any store.
const PROBE: &str = "/k0s/size-probe";
/// The number of keys in one page of the search for the largest object.
const PAGE_KEYS: i64 = 64;
/// The size of kube-apiserver's request to update an object, without the key and the value.
const ENVELOPE_BYTES: usize = 128;

/// Refuses the move if an existing object would be too large to update in the new store. Warns if the new store's lower limit
/// affects only future objects.
pub async fn check(team: &Team<'_>, old: &Client) -> Result<()> {
    // The lowest limit counts: any controller may become the raft leader, which applies its own limit to all requests.
    let lowest = team
        .all
        .borrow()
        .iter()
        .map(|(name, report)| (report.request_bytes_max.unwrap_or(MAX_REQUEST_BYTES), name.clone()))
        .min();
    let Some((limit, name)) = lowest else { return Ok(()) };
    if !accepts_more_than(old, limit).await? {
        return Ok(());
    }
    team.progress("looking for large objects", 0)(0);
    let (needed, key) = largest_update(old).await?;
    if needed > limit {
        bail!(
            "the object {} is too large for the new store: an update needs {needed} bytes, and {name} accepts {limit}. Set {FIELD} \
             to the limit of the old store, or at least to {}, restart k0s on each controller, and repeat the move",
            String::from_utf8_lossy(&key),
            (needed + 1).next_multiple_of(1 << 20),
        );
    }
    team.warn(format!(
        "after the move, {name} will accept objects of at most {limit} bytes, but the old store accepts larger objects. No object \
         is that large now. To keep the old limit, set {FIELD} on each controller, and restart k0s"
    ));
    Ok(())
}

async fn accepts_more_than(store: &Client, bytes: usize) -> Result<bool> {
    // etcd checks a transaction's size only if it could write. A deletion is a write that does not count towards the quota.
    let deletion = DeleteRangeRequest { key: PROBE.into(), ..DeleteRangeRequest::default() };
    let request = TxnRequest {
        compare: vec![Compare {
            key: PROBE.into(),
            result: CompareResult::Equal.into(),
            target: CompareTarget::Value.into(),
            target_union: Some(TargetUnion::Value(vec![0; bytes].into())),
            ..Compare::default()
        }],
        success: vec![RequestOp { request: Some(Request::RequestDeleteRange(deletion)) }],
        failure: Vec::new(),
    };
    match answer(store.keys().txn(request)).await? {
        Ok(_) => Ok(true),
        // `InvalidArgument` is the store's own refusal. The other two codes come from gRPC's limit on the message size.
        Err(status)
            if matches!(
                status.code(),
                Code::InvalidArgument | Code::ResourceExhausted | Code::OutOfRange
            ) =>
        {
            Ok(false)
        }
        Err(status) => bail!(failed(status)),
    }
}

/// The size of the request that updates the largest object, and that object's key.
async fn largest_update(store: &Client) -> Result<(usize, Bytes)> {
    let mut largest = (0, Bytes::new());
    let mut from = Bytes::from_static(b"\0");
    loop {
        let request =
            RangeRequest { key: from, range_end: "\0".into(), limit: PAGE_KEYS, ..RangeRequest::default() };
        let page = answer(store.keys().range(request)).await?.map_err(failed)?.into_inner().kvs;
        let Some(last) = page.last() else { return Ok(largest) };
        from = [&last.key[..], b"\0"].concat().into();
        // An update contains the key three times: in its comparison, its write and its read.
        let update = |pair: KeyValue| (3 * pair.key.len() + pair.value.len() + ENVELOPE_BYTES, pair.key);
        largest = page.into_iter().map(update).fold(largest, Ord::max);
    }
}
