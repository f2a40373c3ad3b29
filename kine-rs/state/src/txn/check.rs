//! Checks that need only the request, in etcd's order.

use bytes::Bytes;
use proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, range_request::SortOrder,
    range_request::SortTarget, request_op::Request,
};
use std::collections::{BTreeMap, HashSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("key is empty")]
    EmptyKey,
    #[error("ignore_value with a value")]
    ValueProvided,
    #[error("ignore_lease with a lease")]
    LeaseProvided,
    #[error("unknown sort order or target")]
    InvalidSortOption,
    #[error("an operation of the transaction has no request")]
    EmptyOperation,
    #[error("too many operations in one transaction")]
    TooManyOperations,
    #[error("a transaction changes one key twice")]
    DuplicateKey,
}

pub fn check_range(request: &RangeRequest) -> Result<(), RequestError> {
    if request.key.is_empty() {
        return Err(RequestError::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(RequestError::InvalidSortOption);
    }
    Ok(())
}

pub fn check_put(request: &PutRequest) -> Result<(), RequestError> {
    if request.key.is_empty() {
        return Err(RequestError::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(RequestError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(RequestError::LeaseProvided);
    }
    Ok(())
}

pub fn check_delete(request: &DeleteRangeRequest) -> Result<(), RequestError> {
    if request.key.is_empty() { Err(RequestError::EmptyKey) } else { Ok(()) }
}

/// A transaction and all its nested transactions together may have this many times the operation limit of one level. etcd has no
/// such total limit: a request of 660 KB can hold 74,000 operations and stay within etcd's limits.
const NESTED_OPERATIONS: usize = 64;

/// Checks everything except duplicate keys. Returns the number of operations, including nested ones.
pub fn check_txn(request: &TxnRequest, operations_max: usize) -> Result<usize, RequestError> {
    let total_max = operations_max.saturating_mul(NESTED_OPERATIONS);
    let mut left = total_max;
    check_shape(request, operations_max, &mut left)?;
    Ok(total_max - left)
}

/// Checks that no key is changed twice. Takes O(n log n) for every level of nesting.
pub fn check_txn_keys(request: &TxnRequest) -> Result<(), RequestError> {
    changes(&request.success)?;
    changes(&request.failure)?;
    Ok(())
}

/// `operations_max` limits this level of nesting, and `left` is the number of operations still allowed in all levels together.
fn check_shape(request: &TxnRequest, operations_max: usize, left: &mut usize) -> Result<(), RequestError> {
    let TxnRequest { compare, success, failure } = request;
    let operations = compare.len().max(success.len()).max(failure.len());
    if operations > operations_max {
        return Err(RequestError::TooManyOperations);
    }
    let all = compare.len() + success.len() + failure.len();
    *left = left.checked_sub(all).ok_or(RequestError::TooManyOperations)?;
    if compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(RequestError::EmptyKey);
    }
    for op in success.iter().chain(failure) {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(range)?,
            Some(Request::RequestPut(put)) => check_put(put)?,
            Some(Request::RequestDeleteRange(delete)) => check_delete(delete)?,
            Some(Request::RequestTxn(txn)) => check_shape(txn, operations_max - operations, left)?,
            None => return Err(RequestError::EmptyOperation),
        }
    }
    Ok(())
}

/// Keys that a list of operations may put, and intervals that it may delete.
#[derive(Default)]
struct Changes<'a> {
    puts: HashSet<&'a Bytes>,
    deletes: Intervals<'a>,
}

impl<'a> Changes<'a> {
    fn put(&mut self, key: &'a Bytes) -> Result<(), RequestError> {
        if self.deletes.contains(key) || !self.puts.insert(key) {
            return Err(RequestError::DuplicateKey);
        }
        Ok(())
    }
}

/// Intervals of keys, merged where they overlap, as a map from start to end.
#[derive(Default)]
struct Intervals<'a>(BTreeMap<&'a [u8], End<'a>>);

/// The end of an interval. Ends are compared by the first key that is outside the interval.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct End<'a> {
    key: &'a [u8],
    /// True if `key` itself is part of the interval.
    inclusive: bool,
}

impl<'a> Intervals<'a> {
    /// Adds the range of a delete. As in etcd, the end is compared as plain bytes, so an open end (`\0`) covers no key here.
    fn insert_delete(&mut self, delete: &'a DeleteRangeRequest) {
        let single = delete.range_end.is_empty();
        let end = End { key: if single { &delete.key } else { &delete.range_end }, inclusive: single };
        if single || delete.key < delete.range_end {
            self.insert(&delete.key, end);
        }
    }

    fn insert(&mut self, mut start: &'a [u8], mut end: End<'a>) {
        while let Some((&other, &other_end)) = self.0.range(..=end.key).next_back()
            && other_end.reaches(start)
        {
            self.0.remove(other);
            start = start.min(other);
            end = end.max(other_end);
        }
        self.0.insert(start, end);
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.0.range(..=key).next_back().is_some_and(|(_, end)| end.reaches(key))
    }

    fn append(&mut self, other: Intervals<'a>) {
        other.0.into_iter().for_each(|(start, end)| self.insert(start, end));
    }
}

impl End<'_> {
    fn reaches(self, key: &[u8]) -> bool {
        key < self.key || (self.inclusive && key == self.key)
    }
}

/// Collects the changes of one level and of the transactions nested in it. The checks run in etcd's order, so that the same
/// requests pass: the puts of a nested transaction are compared only with the deletes of this level and of earlier siblings.
fn changes(operations: &[RequestOp]) -> Result<Changes<'_>, RequestError> {
    let mut all = Changes::default();
    for op in operations {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            all.deletes.insert_delete(delete);
        }
    }
    for op in operations {
        let Some(Request::RequestTxn(txn)) = &op.request else { continue };
        let (success, failure) = (changes(&txn.success)?, changes(&txn.failure)?);
        for key in &success.puts {
            all.put(key)?;
        }
        // Both branches may put the same key: only one of them runs.
        for key in failure.puts.difference(&success.puts) {
            all.put(key)?;
        }
        all.deletes.append(success.deletes);
        all.deletes.append(failure.deletes);
    }
    for op in operations {
        if let Some(Request::RequestPut(put)) = &op.request {
            all.put(&put.key)?;
        }
    }
    Ok(all)
}

/// True if neither branch can change anything. As in etcd a nested transaction counts as a write even when it only reads.
pub fn is_read_only(request: &TxnRequest) -> bool {
    ranges(request).all(|range| range.is_some())
}

/// True if every operation is a serializable range, or if there are no operations.
pub fn is_serializable(request: &TxnRequest) -> bool {
    ranges(request).all(|range| range.is_some_and(|range| range.serializable))
}

fn ranges(request: &TxnRequest) -> impl Iterator<Item = Option<&RangeRequest>> {
    request.success.iter().chain(&request.failure).map(|op| match &op.request {
        Some(Request::RequestRange(range)) => Some(range),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::etcdserverpb::PutRequest;

    fn operation(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    fn delete(key: &'static str, range_end: &'static str) -> DeleteRangeRequest {
        DeleteRangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
    }

    #[test]
    fn merged_intervals_cover_what_their_deletes_cover() {
        let deletes = [
            delete("b", "d"),
            delete("d", ""),
            delete("f", "b"),
            delete("h", "\0"),
            delete("k", "m"),
            delete("l", "p"),
            delete("a", ""),
            delete("x", "y"),
            delete("w", "z"),
        ];
        let covers = |delete: &DeleteRangeRequest, key: &[u8]| match delete.range_end.as_ref() {
            [] => delete.key == key,
            end => delete.key <= key && key < end,
        };
        for first in 0..deletes.len() {
            let mut intervals = Intervals::default();
            let mut seen = Vec::new();
            for at in 0..deletes.len() {
                let delete = &deletes[(first + at * 2) % deletes.len()];
                intervals.insert_delete(delete);
                seen.push(delete);
                for key in b'a'..=b'z' {
                    for key in [&[key][..], &[key, 0], &[key, b'q']] {
                        let expected = seen.iter().any(|delete| covers(delete, key));
                        assert_eq!(intervals.contains(key), expected, "{key:?} after {seen:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn operations_are_counted_through_all_levels() {
        let put = |n: usize| {
            let put = PutRequest { key: n.to_string().into(), ..Default::default() };
            operation(Request::RequestPut(put))
        };
        let nested = |count: usize| {
            let inner = TxnRequest { success: (0..42).map(put).collect(), ..Default::default() };
            let success = vec![operation(Request::RequestTxn(inner)); count];
            TxnRequest { success, ..Default::default() }
        };
        assert_eq!(check_txn(&nested(40), 128), Ok(40 + 40 * 42));
        let outer = vec![operation(Request::RequestTxn(nested(40))); 5];
        let outer = TxnRequest { success: outer, ..Default::default() };
        assert_eq!(check_txn(&outer, 128), Err(RequestError::TooManyOperations));
    }
}
