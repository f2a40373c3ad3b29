//! Evaluation of KV operations at their place in the order.

use super::cost::keys_looked_at;
use crate::batch::{Changeset, Row};
use crate::mvcc::range::{KeyRange, Plan, RangeError, Values, is_by_value, is_in_key_order, plan, range};
use crate::mvcc::tree::Span;
use crate::mvcc::{State, Version};
use crate::values::Recent;
use bytes::Bytes;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RequestOp,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse, compare::CompareResult, compare::CompareTarget,
    compare::TargetUnion, request_op::Request, response_op::Response,
};
use proto::mvccpb::KeyValue;
use std::cmp::Ordering;

/// Memory limit for the keys and values in one command's reply. The limit is needed because the whole reply is built when the
/// command is evaluated. It must be the same on every member, so it is not configurable.
pub const REPLY_BYTES_MAX: usize = 64 << 20;
/// Limit on the keys that one command may read in its compares and ranges. All other writes wait while the command runs, and
/// reading this many keys takes a few tenths of a second.
pub const KEYS_READ_MAX: u64 = 5_000_000;
/// Limit on the bytes of values that one command may compare, because all other writes wait while the command runs.
pub const COMPARED_BYTES_MAX: usize = 64 << 20;
/// Bytes that are added to the length of each compared value, because looking the value up takes time, too.
const LOOKUP_BYTES: usize = 128;
/// Bytes of values that a compare loads at a time.
const COMPARED_TOGETHER_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum EvaluateError<E> {
    #[error("lease {0} does not exist")]
    LeaseNotFound(i64),
    #[error("the request sets ignore_value or ignore_lease, but the key does not exist")]
    KeyNotFound,
    #[error("the reply would be too large")]
    ReplyTooLarge,
    #[error("the transaction would read too many keys")]
    TooManyKeys,
    #[error("the transaction would compare too many bytes of values")]
    TooMuchCompared,
    #[error(transparent)]
    Range(#[from] RangeError<E>),
    #[error("reading values failed")]
    Load(E),
}

/// The answer to a transaction that only reads, before its values are loaded.
pub struct TxnPlan {
    pub succeeded: bool,
    pub responses: Vec<Plan>,
}

/// The evaluation of one command that may write. All its changes get the same revision: the state's revision plus one.
pub struct Transaction<'a, V> {
    state: &'a mut State,
    values: &'a mut V,
    /// The revision of everything this transaction writes.
    revision: i64,
    /// Rows written so far, in order; their values serve later reads of the same transaction.
    rows: Vec<Row>,
    changeset: Changeset,
    /// Memory that the rest of the reply may take.
    reply_bytes_left: usize,
    /// Keys that may still be looked at.
    keys_left: u64,
    /// Bytes of values that may still be compared.
    compared_bytes_left: usize,
}

impl<'a, V: Values> Transaction<'a, V> {
    pub fn new(state: &'a mut State, values: &'a mut V) -> Self {
        let revision = state.revision + 1;
        let changeset = Changeset { revision, changes: Vec::new() };
        Transaction {
            state,
            values,
            revision,
            rows: Vec::new(),
            changeset,
            reply_bytes_left: usize::MAX,
            keys_left: u64::MAX,
            compared_bytes_left: usize::MAX,
        }
    }

    /// Limits the size of the reply and the data read for it. A command that would exceed a limit fails and changes nothing.
    pub fn within(self, reply_bytes_max: usize) -> Self {
        Transaction {
            reply_bytes_left: reply_bytes_max,
            keys_left: KEYS_READ_MAX,
            compared_bytes_left: COMPARED_BYTES_MAX,
            ..self
        }
    }

    /// Ends the transaction. Returns the rows it wrote, and the same changes as watchers see them.
    pub fn finish(self) -> (Vec<Row>, Changeset) {
        (self.rows, self.changeset)
    }

    pub fn put(&mut self, request: &PutRequest) -> Result<PutResponse, EvaluateError<V::Error>> {
        self.check_put(request)?;
        self.run_put(request)
    }

    pub fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, EvaluateError<V::Error>> {
        self.check_deleted(request)?;
        self.run_delete(request)
    }

    fn run_delete(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, EvaluateError<V::Error>> {
        let keys = KeyRange::new(&request.key, &request.range_end);
        let (keys, prev_kvs) = if request.prev_kv {
            let (keys, versions) =
                self.state.select(keys.span(), i64::MAX, usize::MAX, |_| true).into_parts();
            let pairs = keys.iter().zip(&versions).zip(self.load(&versions)?);
            let prev_kvs =
                pairs.map(|((key, version), value)| version.key_value(key.clone(), value)).collect();
            (keys, prev_kvs)
        } else {
            (self.state.live_keys(keys.span()), Vec::new())
        };
        let deleted = keys.len() as i64;
        self.delete_keys(keys);
        Ok(DeleteRangeResponse { header: self.header(), deleted, prev_kvs })
    }

    /// Deletes keys that exist, in the order given.
    pub fn delete_keys(&mut self, keys: Vec<Bytes>) {
        let first = self.rows.len();
        self.rows.reserve(keys.len());
        self.changeset.changes.reserve(keys.len());
        for key in keys {
            let location = self.next_location();
            let version = Version { mod_revision: self.revision, location, ..Version::default() };
            self.rows.push(Row { sub: self.rows.len() as i64, key, version, value: Bytes::new() });
            self.state.revision = self.revision;
        }
        for rows in self.rows[first..].chunk_by(|one, next| one.key < next.key) {
            self.state.delete_all(rows, |row, old| self.changeset.push(row, old));
        }
    }

    pub fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, EvaluateError<V::Error>> {
        let mut path = Vec::new();
        self.take_path(request, &mut path)?;
        self.check_path(request, &mut path.iter())?;
        let mut response = self.run_path(request, &mut path.iter())?;
        response.header = self.header();
        Ok(response)
    }

    /// Evaluates a read-only transaction (see `is_read_only`), but does not load the values of its reply yet.
    pub fn plan(&mut self, request: &TxnRequest) -> Result<TxnPlan, EvaluateError<V::Error>> {
        let mut path = Vec::new();
        self.take_path(request, &mut path)?;
        self.check_path(request, &mut path.iter())?;
        let succeeded = path[0];
        let mut responses = Vec::new();
        for op in branch(request, succeeded) {
            let Some(Request::RequestRange(range)) = &op.request else { unreachable!("it only reads") };
            responses.push(plan(self.state, range, self.values)?);
        }
        Ok(TxnPlan { succeeded, responses })
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.state.revision, ..Default::default() })
    }

    /// Appends to `path` the branch that each transaction takes, outer before inner. All compares see the state before any write.
    fn take_path(
        &mut self,
        request: &TxnRequest,
        path: &mut Vec<bool>,
    ) -> Result<(), EvaluateError<V::Error>> {
        let mut success = true;
        for compare in &request.compare {
            if !self.compare(compare)? {
                success = false;
                break;
            }
        }
        path.push(success);
        for op in branch(request, success) {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                self.take_path(nested, path)?;
            }
        }
        Ok(())
    }

    fn compare(&mut self, compare: &Compare) -> Result<bool, EvaluateError<V::Error>> {
        let target = CompareTarget::try_from(compare.target).ok();
        let absent = target != Some(CompareTarget::Value) && holds(compare, target, &KeyValue::default());
        if compare.range_end.is_empty() {
            let Some(version) = self.state.get(&compare.key) else { return Ok(absent) };
            if target == Some(CompareTarget::Value) {
                return self.compare_values(compare, KeyRange::new(&compare.key, &[]).span());
            }
            return Ok(holds(compare, target, &version.key_value(Bytes::new(), Bytes::new())));
        }
        let keys = KeyRange::new(&compare.key, &compare.range_end);
        self.spend_keys(self.state.count(keys.span(), i64::MAX))?;
        if target == Some(CompareTarget::Value) {
            return self.compare_values(compare, keys.span());
        }
        let (mut found, mut all_hold) = (false, true);
        self.state.walk(keys.span(), i64::MAX, |_, version| {
            found = true;
            all_hold = holds(compare, target, &version.key_value(Bytes::new(), Bytes::new()));
            all_hold
        });
        Ok(if found { all_hold } else { absent })
    }

    /// Returns true if the compare holds for every value in the range, and the range is not empty.
    fn compare_values(&mut self, compare: &Compare, span: Span) -> Result<bool, EvaluateError<V::Error>> {
        self.spend_compared(span)?;
        let (_, versions) = self.state.select(span, i64::MAX, usize::MAX, |_| true).into_parts();
        let mut rest = versions.as_slice();
        while !rest.is_empty() {
            let mut bytes = 0;
            let is_beyond = |version: &Version| {
                bytes += LOOKUP_BYTES + version.value_len as usize;
                bytes > COMPARED_TOGETHER_BYTES
            };
            let (together, later) =
                rest.split_at(rest.iter().position(is_beyond).unwrap_or(rest.len()).max(1));
            let all_hold = self.load(together)?.into_iter().all(|value| {
                holds(compare, Some(CompareTarget::Value), &KeyValue { value, ..KeyValue::default() })
            });
            if !all_hold {
                return Ok(false);
            }
            rest = later;
        }
        Ok(!versions.is_empty())
    }

    /// Refuses a compare of values that would take too long.
    fn spend_compared(&mut self, span: Span) -> Result<(), EvaluateError<V::Error>> {
        let mut left = Some(self.compared_bytes_left).filter(|&left| left < usize::MAX);
        if left.is_none() {
            return Ok(());
        }
        self.state.walk(span, i64::MAX, |_, version| {
            left = left.and_then(|left| left.checked_sub(LOOKUP_BYTES + version.value_len as usize));
            left.is_some()
        });
        self.compared_bytes_left = left.ok_or(EvaluateError::TooMuchCompared)?;
        Ok(())
    }

    fn spend_keys(&mut self, count: u64) -> Result<(), EvaluateError<V::Error>> {
        self.keys_left = self.keys_left.checked_sub(count).ok_or(EvaluateError::TooManyKeys)?;
        Ok(())
    }

    /// Checks all operations of the chosen branches (`path`), before any operation runs.
    fn check_path(
        &mut self,
        request: &TxnRequest,
        path: &mut std::slice::Iter<bool>,
    ) -> Result<(), EvaluateError<V::Error>> {
        let success = *path.next().expect("one decision per transaction on the path");
        for op in branch(request, success) {
            match &op.request {
                Some(Request::RequestRange(range)) => {
                    self.check_revision(range.revision)?;
                    self.check_returned(range)?;
                }
                Some(Request::RequestPut(put)) => self.check_put(put)?,
                Some(Request::RequestTxn(nested)) => self.check_path(nested, path)?,
                Some(Request::RequestDeleteRange(delete)) => self.check_deleted(delete)?,
                None => {}
            }
        }
        Ok(())
    }

    fn check_revision(&self, requested: i64) -> Result<(), RangeError<V::Error>> {
        let (revision, compact_revision) = (self.state.revision, self.state.compact_revision);
        match requested {
            0 => Ok(()),
            _ if requested > revision => Err(RangeError::Future { requested, revision }),
            _ if requested < compact_revision => Err(RangeError::Compacted { requested, compact_revision }),
            _ => Ok(()),
        }
    }

    /// Refuses a range whose key-values do not fit into the reply.
    fn check_returned(&mut self, request: &RangeRequest) -> Result<(), EvaluateError<V::Error>> {
        if self.keys_left < u64::MAX {
            self.spend_keys(keys_looked_at(self.state, request, self.keys_left + 1))?;
        }
        if request.count_only {
            return Ok(());
        }
        let keys = KeyRange::new(&request.key, &request.range_end);
        let revision = if request.revision > 0 { request.revision } else { i64::MAX };
        // Sorting by value needs all values, even when only a few keys are returned.
        let limit = usize::try_from(request.limit).ok().filter(|&limit| limit > 0 && !is_by_value(request));
        let keys_max = limit.unwrap_or(usize::MAX);
        let keys_only = request.keys_only && !is_by_value(request);
        let are_first = is_in_key_order(request);
        self.check_reply(Returned { span: keys.span(), revision, keys_max, are_first, keys_only })
    }

    fn check_deleted(&mut self, request: &DeleteRangeRequest) -> Result<(), EvaluateError<V::Error>> {
        if !request.prev_kv {
            return Ok(());
        }
        let keys = KeyRange::new(&request.key, &request.range_end);
        self.check_reply(Returned {
            span: keys.span(),
            revision: i64::MAX,
            keys_max: usize::MAX,
            are_first: true,
            keys_only: false,
        })
    }

    fn check_put(&mut self, put: &PutRequest) -> Result<(), EvaluateError<V::Error>> {
        self.check_lease(put)?;
        self.check_previous(put)?;
        if put.prev_kv {
            let key = KeyRange::new(&put.key, &[]);
            self.check_reply(Returned {
                span: key.span(),
                revision: i64::MAX,
                keys_max: 1,
                are_first: true,
                keys_only: false,
            })?;
        }
        Ok(())
    }

    fn check_reply(&mut self, returned: Returned) -> Result<(), EvaluateError<V::Error>> {
        let left = self.reply_bytes_left;
        if left == usize::MAX {
            return Ok(());
        }
        let (mut keys, mut all, mut largest, mut bytes) = (0, 0, 0, 0);
        self.state.walk(returned.span, returned.revision, |key, version| {
            let value = if returned.keys_only { 0 } else { version.value_len as usize };
            let one = size_of::<KeyValue>() + key.len() + value;
            (keys, all, largest) = (keys + 1, all + one, one.max(largest));
            bytes = all.min(largest.saturating_mul(returned.keys_max));
            bytes <= left && !(returned.are_first && keys == returned.keys_max)
        });
        self.reply_bytes_left = left.checked_sub(bytes).ok_or(EvaluateError::ReplyTooLarge)?;
        Ok(())
    }

    fn check_lease(&self, put: &PutRequest) -> Result<(), EvaluateError<V::Error>> {
        match put.lease {
            0 => Ok(()),
            id if self.state.lease(id).is_some() => Ok(()),
            id => Err(EvaluateError::LeaseNotFound(id)),
        }
    }

    fn check_previous(&self, put: &PutRequest) -> Result<(), EvaluateError<V::Error>> {
        if (put.ignore_value || put.ignore_lease) && self.state.get(&put.key).is_none() {
            return Err(EvaluateError::KeyNotFound);
        }
        Ok(())
    }

    fn run_path(
        &mut self,
        request: &TxnRequest,
        path: &mut std::slice::Iter<bool>,
    ) -> Result<TxnResponse, EvaluateError<V::Error>> {
        let succeeded = *path.next().expect("one decision per transaction on the path");
        let operations = branch(request, succeeded);
        let mut responses = Vec::with_capacity(operations.len());
        for op in operations {
            let response = match &op.request {
                Some(Request::RequestRange(request)) => {
                    let mut values = Recent { rows: &self.rows, stored: self.values };
                    let mut response = range(self.state, request, &mut values)?;
                    response.header = self.header();
                    Some(Response::ResponseRange(response))
                }
                Some(Request::RequestPut(put)) => Some(Response::ResponsePut(self.run_put(put)?)),
                Some(Request::RequestDeleteRange(delete)) => {
                    Some(Response::ResponseDeleteRange(self.run_delete(delete)?))
                }
                Some(Request::RequestTxn(nested)) => {
                    let mut response = self.run_path(nested, path)?;
                    // As etcd: a nested response has a header, and it is empty.
                    response.header = Some(ResponseHeader::default());
                    Some(Response::ResponseTxn(response))
                }
                None => None,
            };
            responses.push(ResponseOp { response });
        }
        Ok(TxnResponse { header: None, succeeded, responses })
    }

    fn run_put(&mut self, put: &PutRequest) -> Result<PutResponse, EvaluateError<V::Error>> {
        let revision = self.revision;
        let old = self.state.get(&put.key);
        let old_value = match old {
            Some(old) if put.prev_kv || put.ignore_value => Some(self.load_one(old)?),
            _ => None,
        };
        let value = if put.ignore_value { old_value.clone().unwrap_or_default() } else { put.value.clone() };
        let lease = if put.ignore_lease { old.map_or(0, |old| old.lease) } else { put.lease };
        let location = self.next_location();
        let version = Version {
            mod_revision: revision,
            create_revision: old.map_or(revision, |old| old.create_revision),
            version: old.map_or(0, |old| old.version) + 1,
            lease,
            location,
            value_len: value.len() as u32,
        };
        self.state.put(&put.key, &version);
        self.record(put.key.clone(), version, value, old);
        let prev_kv = match (put.prev_kv, old, old_value) {
            (true, Some(old), Some(value)) => Some(old.key_value(put.key.clone(), value)),
            _ => None,
        };
        Ok(PutResponse { header: self.header(), prev_kv })
    }

    fn next_location(&mut self) -> u64 {
        let location = self.state.next_location;
        self.state.next_location += 1;
        location
    }

    fn record(&mut self, key: Bytes, version: Version, value: Bytes, old: Option<Version>) {
        // After the first write, a read of the latest revision inside this transaction sees the transaction's own revision.
        self.state.revision = self.revision;
        let row = Row { sub: self.rows.len() as i64, key, version, value };
        self.changeset.push(&row, old);
        self.rows.push(row);
    }

    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, EvaluateError<V::Error>> {
        Recent { rows: &self.rows, stored: self.values }.load(versions).map_err(EvaluateError::Load)
    }

    fn load_one(&mut self, version: Version) -> Result<Bytes, EvaluateError<V::Error>> {
        Ok(self.load(&[version])?.pop().expect("one value for one version"))
    }
}

/// Key-values that become a part of the reply.
struct Returned<'a> {
    span: Span<'a>,
    revision: i64,
    keys_max: usize,
    /// True if the returned keys are the first of the span; otherwise they can be any of its keys.
    are_first: bool,
    keys_only: bool,
}

fn branch(request: &TxnRequest, success: bool) -> &[RequestOp] {
    if success { &request.success } else { &request.failure }
}

fn holds(compare: &Compare, target: Option<CompareTarget>, kv: &KeyValue) -> bool {
    // If `target_union` has no value for the target, compare with zero or an empty value. An unknown target compares as equal.
    let ordering = target.map_or(Ordering::Equal, |target| match (target, &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(wanted))) => kv.version.cmp(wanted),
        (CompareTarget::Version, _) => kv.version.cmp(&0),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(wanted))) => kv.create_revision.cmp(wanted),
        (CompareTarget::Create, _) => kv.create_revision.cmp(&0),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(wanted))) => kv.mod_revision.cmp(wanted),
        (CompareTarget::Mod, _) => kv.mod_revision.cmp(&0),
        (CompareTarget::Value, Some(TargetUnion::Value(wanted))) => kv.value.cmp(wanted),
        (CompareTarget::Value, _) => kv.value.as_ref().cmp(&[]),
        (CompareTarget::Lease, Some(TargetUnion::Lease(wanted))) => kv.lease.cmp(wanted),
        (CompareTarget::Lease, _) => kv.lease.cmp(&0),
    });
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering == Ordering::Equal,
        Ok(CompareResult::NotEqual) => ordering != Ordering::Equal,
        Ok(CompareResult::Greater) => ordering == Ordering::Greater,
        Ok(CompareResult::Less) => ordering == Ordering::Less,
        // As in etcd, a compare with an unknown operator holds.
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::convert::Infallible;

    /// A source that returns the same value for every version, and counts the calls of `load`.
    struct Same(Bytes, usize);

    impl Values for Same {
        type Error = Infallible;

        fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, Infallible> {
            self.1 += 1;
            Ok(vec![self.0.clone(); versions.len()])
        }
    }

    /// Compares the values of `keys` keys under the limits for a write. Returns the outcome and the number of loads.
    fn compare(keys: usize, value: &Bytes) -> (Result<bool, EvaluateError<Infallible>>, usize) {
        let mut state = State::default();
        for location in 1..=keys as u64 {
            let value_len = value.len() as u32;
            let version = Version { mod_revision: 2, version: 1, location, value_len, ..Version::default() };
            state.put(format!("key/{location:09}").as_bytes(), &version);
        }
        let compare = Compare {
            target: CompareTarget::Value as i32,
            key: "key/".into(),
            range_end: "key0".into(),
            target_union: Some(TargetUnion::Value(value.clone())),
            ..Compare::default()
        };
        let mut values = Same(value.clone(), 0);
        let request = TxnRequest { compare: vec![compare], ..TxnRequest::default() };
        let outcome = Transaction::new(&mut state, &mut values).within(usize::MAX).txn(&request);
        (outcome.map(|response| response.succeeded), values.1)
    }

    #[test]
    fn an_unknown_target_is_equal_whatever_the_key_has() {
        let mut state = State::default();
        state.put(b"key", &Version { mod_revision: 2, version: 1, location: 1, ..Version::default() });
        let mut values = Same(Bytes::new(), 0);
        for (key, range_end) in [("key", ""), ("missing", ""), ("a", "z")] {
            for (result, expected) in [(CompareResult::Equal, true), (CompareResult::Greater, false)] {
                let (key, range_end) = (key.into(), range_end.into());
                let compare =
                    Compare { target: 99, result: result as i32, key, range_end, ..Compare::default() };
                let request = TxnRequest { compare: vec![compare], ..TxnRequest::default() };
                let response = Transaction::new(&mut state, &mut values).txn(&request).expect("in memory");
                assert_eq!(response.succeeded, expected);
            }
        }
    }

    #[test]
    fn values_are_compared_many_at_a_time_and_only_up_to_a_limit() {
        let (outcome, loads) = compare(10_000, &Bytes::from_static(b"small"));
        assert!(matches!(outcome, Ok(true)) && loads <= 3, "{outcome:?} after {loads} loads");
        let large = Bytes::from(vec![b'x'; 1 << 20]);
        let (outcome, loads) = compare(60, &large);
        assert!(matches!(outcome, Ok(true)) && loads == 60, "{outcome:?} after {loads} loads");
        let (outcome, loads) = compare(70, &large);
        assert!(matches!(outcome, Err(EvaluateError::TooMuchCompared)) && loads == 0, "{outcome:?}");
    }
}
