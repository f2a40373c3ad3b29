//! Evaluates a Range request against one state.
//!
//! Keys are selected, filtered, sorted and counted on the index alone. Values are loaded last, and only for the returned keys,
//! unless the request sorts by value. Reads, transactions and compares all use this module, so a range means the same everywhere.

use super::{State, Version, tree::Span};
use bytes::Bytes;
use proto::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, range_request::SortOrder, range_request::SortTarget,
};
use proto::mvccpb::KeyValue;

/// Loads the values of versions, in their order.
pub trait Values {
    type Error;
    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, Self::Error>;
}

#[derive(Debug, thiserror::Error)]
pub enum RangeError<E> {
    #[error("revision {requested} is below the compact revision {compact_revision}")]
    Compacted { requested: i64, compact_revision: i64 },
    #[error("revision {requested} is above the current revision {revision}")]
    Future { requested: i64, revision: i64 },
    #[error("reading values failed")]
    Load(E),
}

/// The keys that an etcd `(key, range_end)` pair means. An empty end means a single key, and the end `\0` means an open end.
pub struct KeyRange<'a> {
    start: &'a [u8],
    end: End<'a>,
}

enum End<'a> {
    Single(Vec<u8>),
    Bound(&'a [u8]),
    Open,
}

impl<'a> KeyRange<'a> {
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        let end = match range_end {
            [] => End::Single([key, &[0]].concat()),
            [0] => End::Open,
            end => End::Bound(end),
        };
        KeyRange { start: key, end }
    }

    pub fn span(&self) -> Span<'_> {
        let end = match &self.end {
            End::Single(end) => Some(end.as_slice()),
            End::Bound(end) => Some(*end),
            End::Open => None,
        };
        Span { start: self.start, end }
    }
}

/// Answers `request` on `state`. The response's header carries only the state's revision.
pub fn range<V: Values>(
    state: &State,
    request: &RangeRequest,
    values: &mut V,
) -> Result<RangeResponse, RangeError<V::Error>> {
    let revision = read_revision(state, request.revision)?;
    let keys = KeyRange::new(&request.key, &request.range_end);
    let header = Some(ResponseHeader { revision: state.revision, ..Default::default() });
    if request.range_end.is_empty() && request.limit <= 1 && !has_filters(request) && !request.count_only {
        let found = state.get_at(&request.key, revision);
        let kvs = match found {
            Some(version) => vec![one(request, version, values).map_err(RangeError::Load)?],
            None => Vec::new(),
        };
        return Ok(RangeResponse { header, count: kvs.len() as i64, kvs, more: false });
    }
    let count = state.count(keys.span(), revision) as i64;
    if request.count_only {
        return Ok(RangeResponse { header, count, kvs: Vec::new(), more: false });
    }
    let (kvs, more) = select(state, request, &keys, revision, values).map_err(RangeError::Load)?;
    Ok(RangeResponse { header, kvs, more, count })
}

/// Returns the revision at which a request reads. Fails if that revision is in the future or compacted.
pub fn read_revision<E>(state: &State, requested: i64) -> Result<i64, RangeError<E>> {
    if requested > state.revision {
        return Err(RangeError::Future { requested, revision: state.revision });
    }
    if requested <= 0 {
        return Ok(state.revision);
    }
    if requested < state.compact_revision {
        return Err(RangeError::Compacted { requested, compact_revision: state.compact_revision });
    }
    Ok(requested)
}

fn one<V: Values>(request: &RangeRequest, version: Version, values: &mut V) -> Result<KeyValue, V::Error> {
    let value = if request.keys_only {
        Bytes::new()
    } else {
        values.load(&[version])?.pop().expect("one value for one version")
    };
    Ok(key_value(request, request.key.clone(), version, value))
}

fn select<V: Values>(
    state: &State,
    request: &RangeRequest,
    keys: &KeyRange,
    revision: i64,
    values: &mut V,
) -> Result<(Vec<KeyValue>, bool), V::Error> {
    let (mut found, more) = arrange(state, request, keys, revision, |versions| values.load(versions))?;
    if !is_by_value(request) && !request.keys_only {
        let versions: Vec<Version> = found.iter().map(|(_, version, _)| *version).collect();
        for ((_, _, value), loaded) in found.iter_mut().zip(values.load(&versions)?) {
            *value = loaded;
        }
    }
    let kvs = found
        .into_iter()
        .map(|(key, version, value)| {
            let value = if request.keys_only { Bytes::new() } else { value };
            key_value(request, key, version, value)
        })
        .collect();
    Ok((kvs, more))
}

/// Keys with their versions, and with their values if the values were needed.
type Found = Vec<(Bytes, Version, Bytes)>;

/// Versions are collected and sorted in groups of this many bytes. After each sort, those beyond the request's limit are dropped.
const TOGETHER_BYTES: usize = 1 << 20;

/// Returns the versions for a request in the requested order, and whether there are more. Values are loaded only to sort by value.
fn arrange<E>(
    state: &State,
    request: &RangeRequest,
    keys: &KeyRange,
    revision: i64,
    mut load: impl FnMut(&[Version]) -> Result<Vec<Bytes>, E>,
) -> Result<(Found, bool), E> {
    let wanted_max = limit(request).unwrap_or(usize::MAX);
    // Keep one version more than the limit, to learn whether there are more.
    let kept_max = wanted_max.saturating_add(1);
    // The limit normally applies after sorting. But etcd applies it first if the request has a sort target, and neither a sort
    // order nor filters.
    let is_cut_first =
        is_in_key_order(request) || request.sort_order == SortOrder::None as i32 && !has_filters(request);
    let (mut found, mut result) = (Found::new(), Ok(()));
    let (mut sorted, mut new_bytes) = (0, 0);
    state.walk(keys.span(), revision, |key, version| {
        if !passes(request, &version) {
            return true;
        }
        found.push((Bytes::copy_from_slice(key), version, Bytes::new()));
        if is_cut_first {
            return found.len() < kept_max;
        }
        new_bytes += found_bytes(request, key, &version);
        if new_bytes >= TOGETHER_BYTES && found.len() / 2 >= kept_max {
            result = sort(request, &mut found, sorted, &mut load);
            found.truncate(kept_max);
            (sorted, new_bytes) = (kept_max, 0);
        }
        result.is_ok()
    });
    result?;
    sort(request, &mut found, sorted, &mut load)?;
    let more = found.len() > wanted_max;
    found.truncate(wanted_max);
    Ok((found, more))
}

/// Sorts as the request asks, keeping equal entries in key order. To sort by value, loads the values of `found[sorted..]`.
fn sort<E>(
    request: &RangeRequest,
    found: &mut Found,
    sorted: usize,
    load: &mut impl FnMut(&[Version]) -> Result<Vec<Bytes>, E>,
) -> Result<(), E> {
    if is_in_key_order(request) {
        return Ok(());
    }
    if is_by_value(request) {
        let versions: Vec<Version> = found[sorted..].iter().map(|(_, version, _)| *version).collect();
        for ((_, _, value), loaded) in found[sorted..].iter_mut().zip(load(&versions)?) {
            *value = loaded;
        }
    }
    let target = SortTarget::try_from(request.sort_target).unwrap_or(SortTarget::Key);
    let compare = |a: &(Bytes, Version, Bytes), b: &(Bytes, Version, Bytes)| match target {
        SortTarget::Key => a.0.cmp(&b.0),
        SortTarget::Version => a.1.version.cmp(&b.1.version),
        SortTarget::Create => a.1.create_revision.cmp(&b.1.create_revision),
        SortTarget::Mod => a.1.mod_revision.cmp(&b.1.mod_revision),
        SortTarget::Value => a.2.cmp(&b.2),
    };
    if request.sort_order == SortOrder::Descend as i32 {
        found.sort_by(|a, b| compare(b, a));
    } else {
        found.sort_by(compare);
    }
    Ok(())
}

/// Memory that a version takes while it is sorted.
fn found_bytes(request: &RangeRequest, key: &[u8], version: &Version) -> usize {
    let value = if is_by_value(request) { version.value_len as usize } else { 0 };
    key.len() + size_of::<(Bytes, Version, Bytes)>() + value
}

/// Upper bound for the memory needed to sort the answer to `request`. It is 0 for a request in key order.
pub fn sorting_bytes(state: &State, request: &RangeRequest) -> usize {
    if is_in_key_order(request) || request.count_only {
        return 0;
    }
    let keys = KeyRange::new(&request.key, &request.range_end);
    let Ok(revision) = read_revision::<std::convert::Infallible>(state, request.revision) else { return 0 };
    let (mut all, mut largest) = (0, 0);
    state.walk(keys.span(), revision, |key, version| {
        if passes(request, &version) {
            let bytes = found_bytes(request, key, &version);
            (all, largest) = (all + bytes, bytes.max(largest));
        }
        true
    });
    // `arrange` collects twice as many versions as it keeps, plus up to `TOGETHER_BYTES`, before it drops any.
    let kept = limit(request).map_or(usize::MAX, |limit| largest.saturating_mul(limit.saturating_add(1)));
    all.min(kept.saturating_mul(2).saturating_add(TOGETHER_BYTES))
}

/// The versions that a range request will return, without their values. The values can be loaded in pieces, in this order.
pub struct Plan {
    /// Revision of the state.
    pub revision: i64,
    pub count: i64,
    pub more: bool,
    pub versions: Versions,
}

/// The versions that a range request will return, see `Plan`.
pub enum Versions {
    /// The versions are in key order, so they are not listed. They are looked up again, piece by piece, as the reply is written.
    Walked(Walk),
    Listed(RangeRequest, std::vec::IntoIter<(Bytes, Version)>),
}

/// A walk over the versions that a request returns, which can be paused and resumed.
#[derive(Clone)]
pub struct Walk {
    /// The remaining part of the request. Its `key` advances as versions are consumed.
    request: RangeRequest,
    revision: i64,
    left: usize,
}

/// Selects the versions that answer `request` on `state`. Values are loaded only to sort by value, and are dropped afterwards.
pub fn plan<V: Values>(
    state: &State,
    request: &RangeRequest,
    values: &mut V,
) -> Result<Plan, RangeError<V::Error>> {
    let revision = read_revision(state, request.revision)?;
    if request.range_end.is_empty() && request.limit <= 1 && !has_filters(request) && !request.count_only {
        let found = state.get_at(&request.key, revision).map(|version| (request.key.clone(), version));
        let found: Vec<_> = found.into_iter().collect();
        let count = found.len() as i64;
        let versions = Versions::Listed(request.clone(), found.into_iter());
        return Ok(Plan { revision: state.revision, count, more: false, versions });
    }
    let keys = KeyRange::new(&request.key, &request.range_end);
    let count = state.count(keys.span(), revision) as i64;
    let plan = |more, versions| Plan { revision: state.revision, count, more, versions };
    if request.count_only {
        return Ok(plan(false, Versions::Listed(request.clone(), Vec::new().into_iter())));
    }
    if is_in_key_order(request) {
        let left = limit(request).unwrap_or(usize::MAX);
        let mut passing = 0;
        if has_filters(request) {
            state.walk(keys.span(), revision, |_, version| {
                passing += usize::from(passes(request, &version));
                passing <= left
            });
        } else {
            passing = count as usize;
        }
        return Ok(plan(passing > left, Versions::Walked(Walk { request: request.clone(), revision, left })));
    }
    let arranged = arrange(state, request, &keys, revision, |versions| values.load(versions));
    let (found, more) = arranged.map_err(RangeError::Load)?;
    let listed: Vec<_> = found.into_iter().map(|(key, version, _)| (key, version)).collect();
    Ok(plan(more, Versions::Listed(request.clone(), listed.into_iter())))
}

impl Versions {
    /// Calls `visit` with each remaining version, in order, without consuming the versions.
    pub fn each(&self, state: &State, mut visit: impl FnMut(&[u8], &Version)) {
        match self {
            Versions::Walked(walk) => walk.each(state, |key, version| {
                visit(key, &version);
                true
            }),
            Versions::Listed(_, listed) => {
                listed.as_slice().iter().for_each(|(key, version)| visit(key, version))
            }
        }
    }

    /// Consumes versions until `took` returns false. The version that `took` rejected comes first in the next call.
    pub fn take(&mut self, state: &State, mut took: impl FnMut(&[u8], &Version) -> bool) {
        match self {
            Versions::Walked(walk) => walk.take(state, took),
            Versions::Listed(_, listed) => {
                let taken = listed.as_slice().iter().take_while(|(key, version)| took(key, version)).count();
                listed.by_ref().take(taken).for_each(drop);
            }
        }
    }

    pub fn shown(&self) -> Shown {
        shown(self.request())
    }

    /// Memory taken by the listed keys and versions.
    pub fn held_bytes(&self) -> usize {
        match self {
            Versions::Walked(_) => 0,
            Versions::Listed(_, listed) => {
                let listed = listed.as_slice();
                size_of_val(listed) + listed.iter().map(|(key, _)| key.len()).sum::<usize>()
            }
        }
    }

    fn request(&self) -> &RangeRequest {
        match self {
            Versions::Walked(walk) => &walk.request,
            Versions::Listed(request, _) => request,
        }
    }
}

impl Walk {
    fn each(&self, state: &State, mut visit: impl FnMut(&[u8], Version) -> bool) {
        let keys = KeyRange::new(&self.request.key, &self.request.range_end);
        let mut left = self.left;
        if left > 0 {
            state.walk(keys.span(), self.revision, |key, version| {
                if !passes(&self.request, &version) {
                    return true;
                }
                left -= 1;
                visit(key, version) && left > 0
            });
        }
    }

    fn take(&mut self, state: &State, mut took: impl FnMut(&[u8], &Version) -> bool) {
        let (mut taken, mut next) = (0, None);
        self.each(state, |key, version| {
            let took = took(key, &version);
            if took {
                taken += 1;
            } else {
                next = Some(Bytes::copy_from_slice(key));
            }
            took
        });
        match next {
            Some(key) => {
                self.left -= taken;
                self.request.key = key;
            }
            None => self.left = 0,
        }
    }
}

pub fn is_in_key_order(request: &RangeRequest) -> bool {
    request.sort_order != SortOrder::Descend as i32 && request.sort_target == SortTarget::Key as i32
}

/// True if the values are needed to put the keys in order.
pub fn is_by_value(request: &RangeRequest) -> bool {
    request.sort_target == SortTarget::Value as i32
}

fn limit(request: &RangeRequest) -> Option<usize> {
    usize::try_from(request.limit).ok().filter(|&limit| limit > 0)
}

pub fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn passes(request: &RangeRequest, version: &Version) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(version.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(version.create_revision, request.min_create_revision, request.max_create_revision)
}

/// Parts of a version that a reply includes, besides its key and its numbers.
#[derive(Clone, Copy, Debug)]
pub struct Shown {
    pub value: bool,
    pub lease: bool,
}

/// etcd's fast path for `keys_only` never reads the value and so reports no lease.
fn shown(request: &RangeRequest) -> Shown {
    Shown { value: !request.keys_only, lease: !request.keys_only || is_by_value(request) }
}

/// Builds one key-value pair of a reply.
fn key_value(request: &RangeRequest, key: Bytes, version: Version, value: Bytes) -> KeyValue {
    let lease = if shown(request).lease { version.lease } else { 0 };
    KeyValue { lease, ..version.key_value(key, value) }
}

impl Version {
    pub fn key_value(&self, key: Bytes, value: Bytes) -> KeyValue {
        KeyValue {
            key,
            value,
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::convert::Infallible;

    /// A source of values in which the same value recurs every hundred rows.
    struct Repeated;

    impl Values for Repeated {
        type Error = Infallible;

        fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, Infallible> {
            Ok(versions.iter().map(|version| vec![(version.location % 100) as u8; 100].into()).collect())
        }
    }

    #[test]
    fn a_limit_cuts_every_order_where_it_begins_to_be_too_long() {
        const KEYS: u64 = 50_000;
        let mut state = State { revision: KEYS as i64, ..State::default() };
        for location in 1..=KEYS {
            let number = |factor: u64| (location * factor % 1_009) as i64 + 1;
            let (mod_revision, create_revision, version) = (number(7), number(11), number(13));
            let version =
                Version { mod_revision, create_revision, version, location, value_len: 100, lease: 0 };
            state.put(format!("{location:06}").as_bytes(), &version);
        }
        let all = RangeRequest { key: "0".into(), range_end: "1".into(), ..RangeRequest::default() };
        for (order, target) in (1..=2).flat_map(|order| (0..=4).map(move |target| (order, target))) {
            let sorted = RangeRequest { sort_order: order, sort_target: target, ..all.clone() };
            let whole = range(&state, &sorted, &mut Repeated).expect("in memory").kvs;
            assert_eq!(whole.len(), KEYS as usize);
            for limit in [1, 2_000] {
                let limited = RangeRequest { limit, ..sorted.clone() };
                assert!(target == 0 && order == 1 || sorting_bytes(&state, &limited) < 2 * TOGETHER_BYTES);
                let cut = range(&state, &limited, &mut Repeated).expect("in memory");
                assert!(cut.kvs == whole[..limit as usize] && cut.more, "{limited:?}");
            }
        }
    }
}
