//! Answers reads: ranges, read-only transactions, and ranges in a stream.
//!
//! Every reply is a [`Message`], which is built in two steps. *Planning* selects the keys in a view of the store, and computes the
//! reply's length. The reply is then encoded from the index and the values. A read that is short and finds its values in memory is
//! answered at once. Other reads are planned on a thread that may block, and a pin protects the rows of their view from compaction.
//! A large reply is written in pieces while the client reads it (see `reply`).
//!
//! All replies but the smallest reserve memory from one budget until they are sent. If the budget is used up, a read waits in a
//! queue. If that queue is full, the read fails with etcd's "too many requests".

use super::Api;
use super::blocking::blocking;
use super::reply::{Body, Encoded, Failed, HeldReply, Long, LongReply, Message, Outline, Rows};
use crate::apply::Identity;
use crate::auth::{Caller, Refusal};
use crate::backend::interface::ReadError;
use crate::mvcc::range::{Values, is_by_value, plan, range, read_revision, sorting_bytes};
use crate::mvcc::{ReadView, State, Version};
use crate::permit;
use crate::store::budget::{Reserved, UNCOUNTED_BYTES_MAX};
use crate::store::{Freshness, Store};
use crate::threshold::Threshold;
use crate::txn::{EvaluateError, Transaction, is_serializable, keys_looked_at, keys_looked_at_by_txn};
use bytes::Bytes;
use prost::Message as _;
use proto::etcdserverpb::range_request::SortTarget;
use proto::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
    request_op::Request as Op,
};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::{Response, Status};

/// A request that visits at most this many keys is answered on the runtime's thread. A larger request would delay others there.
const INLINE_KEYS_MAX: Threshold = Threshold::new(1000, 20);
/// A reply up to this size is built in one step, and a larger reply is written in pieces. A page of a list is usually smaller.
const WHOLE_BYTES_MAX: Threshold = Threshold::new(1 << 20, 32 << 10);
/// Small replies reserve no memory while at most this many requests are in flight. With more requests, every reply reserves memory.
const SMALL_REPLIES_MAX: usize = 4096;
/// The longest time for which a reply may keep compacted rows from being removed.
const PIN_MAX: Duration = Duration::from_secs(600);
/// Number of keys in the first message of a stream, as in etcd.
const FIRST_CHUNK_KEYS: i64 = 10;
/// Protobuf field numbers: `ResponseOp.response_range`, `TxnResponse.responses` and `RangeStreamResponse.range_response`.
const RESPONSE_RANGE: u32 = 1;
const RESPONSES: u32 = 3;
const RANGE_RESPONSE: u32 = 1;

/// A read-only request. The keys for its reply are selected a second time if the first attempt needs the disk or takes too long.
pub trait Read: Clone + Send + 'static {
    fn freshness(&self) -> Freshness;
    fn permit(&self, view: &State) -> Result<(), Refusal>;
    /// An upper bound on the number of keys that `plan` visits. Counting may stop once the number exceeds `INLINE_KEYS_MAX`.
    fn keys_looked_at(&self, view: &State) -> u64;
    /// An upper bound on the memory needed to sort the reply.
    fn sorting_bytes(&self, view: &State) -> usize;
    fn sorts_values(&self) -> bool;
    /// Selects the keys for the reply. Values are loaded only if the sort order or a comparison needs them.
    fn plan<V: Values>(
        &self,
        view: &ReadView,
        identity: &Identity,
        values: &mut V,
    ) -> Result<Message, EvaluateError<V::Error>>;
    /// Counts the operations of an answered request.
    fn count(&self, _store: &Store, _outline: &Outline) {}
}

#[derive(Clone)]
pub struct RangeRead {
    pub caller: Caller,
    pub request: RangeRequest,
}

impl Read for RangeRead {
    fn freshness(&self) -> Freshness {
        Freshness::of(self.request.serializable)
    }

    fn permit(&self, view: &State) -> Result<(), Refusal> {
        permit::range(view, &self.caller, &self.request)
    }

    fn keys_looked_at(&self, view: &State) -> u64 {
        keys_looked_at(view, &self.request, INLINE_KEYS_MAX.get() as u64 + 1)
    }

    fn sorting_bytes(&self, view: &State) -> usize {
        sorting_bytes(view, &self.request)
    }

    fn sorts_values(&self) -> bool {
        is_by_value(&self.request)
    }

    fn plan<V: Values>(
        &self,
        view: &ReadView,
        identity: &Identity,
        values: &mut V,
    ) -> Result<Message, EvaluateError<V::Error>> {
        let plan = plan(view, &self.request, values)?;
        Ok(Message::range(Some(identity.header(plan.revision)), plan, view))
    }
}

#[derive(Clone)]
pub struct TxnRead {
    pub caller: Caller,
    pub request: Arc<TxnRequest>,
}

impl TxnRead {
    fn ranges(&self) -> impl Iterator<Item = &RangeRequest> {
        let operations = self.request.success.iter().chain(&self.request.failure);
        operations.filter_map(|RequestOp { request }| match request {
            Some(Op::RequestRange(range)) => Some(range),
            _ => None,
        })
    }
}

impl Read for TxnRead {
    fn freshness(&self) -> Freshness {
        Freshness::of(is_serializable(&self.request))
    }

    fn permit(&self, view: &State) -> Result<(), Refusal> {
        permit::txn(view, &self.caller, &self.request)
    }

    fn keys_looked_at(&self, view: &State) -> u64 {
        keys_looked_at_by_txn(view, &self.request, INLINE_KEYS_MAX.get() as u64 + 1)
    }

    fn sorting_bytes(&self, view: &State) -> usize {
        self.ranges().map(|range| sorting_bytes(view, range)).sum()
    }

    fn sorts_values(&self) -> bool {
        self.ranges().any(is_by_value)
    }

    fn plan<V: Values>(
        &self,
        view: &ReadView,
        identity: &Identity,
        values: &mut V,
    ) -> Result<Message, EvaluateError<V::Error>> {
        let mut state = State::clone(view);
        let plan = Transaction::new(&mut state, values).plan(&self.request)?;
        let header = Some(identity.header(view.revision));
        let head = TxnResponse { header, succeeded: plan.succeeded, responses: Vec::new() };
        let mut message = Message::of(&head);
        message.succeeded = plan.succeeded;
        for range in plan.responses {
            // As in etcd, the headers of nested responses have only the revision.
            let header = Some(ResponseHeader { revision: view.revision, ..Default::default() });
            message.append(Message::range(header, range, view).within(RESPONSE_RANGE).within(RESPONSES));
            // The message is already too long, and the caller will refuse it, so the remaining ranges need not be added.
            if message.check_len().is_err() {
                break;
            }
        }
        Ok(message)
    }

    fn count(&self, store: &Store, outline: &Outline) {
        store.metrics().operations.count_ranges(outline.ranges.len());
    }
}

impl Api {
    /// Answers a read at the newest state.
    pub(super) async fn read(&self, read: &impl Read) -> Result<Encoded, Status> {
        let view = self.store.read(read.freshness()).await?;
        read.permit(&view)?;
        match self.read_at_once(read, &view) {
            Ok(answer) => Ok(answer),
            // Boxed, so that the future of a short read stays small.
            Err(missed) => Box::pin(self.read_later(read, missed)).await,
        }
    }

    /// Answers a read from memory. Returns `Missed` if the read needs the disk, takes long, has a large reply or fails.
    fn read_at_once(&self, read: &impl Read, view: &ReadView) -> Result<Encoded, Missed> {
        if INLINE_KEYS_MAX.is_exceeded(read.keys_looked_at(view)) {
            return Err(Missed { bytes: WHOLE_BYTES_MAX.get() });
        }
        let planned = read.plan(view, self.store.identity(), &mut InMemory(&self.store));
        let message = planned.map_err(|_| Missed { bytes: WHOLE_BYTES_MAX.get() })?;
        let bytes = message.bytes();
        if WHOLE_BYTES_MAX.is_exceeded(bytes) {
            return Err(Missed { bytes: WHOLE_BYTES_MAX.get() });
        }
        // If so many requests are in flight that small replies must reserve memory, the next attempt must reserve memory too.
        let missed =
            || Missed { bytes: if self.are_many() { bytes.max(UNCOUNTED_BYTES_MAX + 1) } else { bytes } };
        let reserved = self.counted(bytes).ok_or_else(missed)?;
        let show = |versions: &[Version], each: &mut dyn FnMut(usize, &[u8])| {
            self.store.visit_cached_values(versions, each).ok_or(Failed::NotInMemory)
        };
        let answer = message.encode(view, reserved, show).map_err(|_| missed())?;
        read.count(&self.store, &answer.outline);
        Ok(answer)
    }

    /// Reserves memory for a reply of this size. Returns `Some(None)` if the reply is so small that it needs no reservation, and
    /// `None` if the budget is used up.
    pub(super) fn counted(&self, bytes: usize) -> Option<Option<Reserved>> {
        if bytes <= UNCOUNTED_BYTES_MAX && !self.are_many() {
            return Some(None);
        }
        self.store.replies().try_take(bytes).map(Some)
    }

    /// True if so many requests are in flight that even small replies must reserve memory.
    fn are_many(&self) -> bool {
        self.requests.load(Ordering::Relaxed) > SMALL_REPLIES_MAX
    }

    /// Reserves memory for selecting the reply's keys, selects them on a thread that may block, and returns the reply.
    async fn read_later(&self, read: &impl Read, missed: Missed) -> Result<Encoded, Status> {
        let mut sorted = self.reserve_sorting(read).await?;
        let Missed { bytes } = missed;
        let planning =
            if bytes > UNCOUNTED_BYTES_MAX { Some(self.store.replies().take(bytes).await?) } else { None };
        let (api, read) = (self.clone(), read.clone());
        let planned = blocking(move || {
            let (view, pin) = api.store.pin(Some(PIN_MAX));
            read.permit(&view)?;
            let message = read.plan(&view, api.store.identity(), &mut StoreValues(&api.store))?;
            message.check_len()?;
            read.count(&api.store, &message.outline());
            if WHOLE_BYTES_MAX.is_exceeded(message.bytes()) {
                let rows = Rows::Pinned(pin);
                return Ok(Planned::Long { view, rows, message, planning });
            }
            let reserved = api.fit(planning, message.bytes());
            let show = |versions: &[Version], each: &mut dyn FnMut(usize, &[u8])| {
                Ok(api.store.visit_reply(versions, each)?)
            };
            Ok(Planned::Whole(message.encode(&view, reserved, show)?))
        })
        .await?;
        match planned {
            Planned::Whole(answer) => Ok(answer),
            Planned::Long { view, rows, message, planning } => {
                // A reply with a very large value can need more than the whole budget. Reserve at most the budget now: the
                // reservation grows to the full size when the reply is written.
                let bytes = message.writing_bytes().min(self.store.replies().bytes_max());
                let reserved = match planning {
                    Some(mut reserved) if reserved.bytes() >= bytes => {
                        reserved.shrink(bytes);
                        reserved
                    }
                    // Release the old reservation first, because a read must not hold memory while it waits for more.
                    planning => {
                        drop(planning);
                        self.store.replies().take(bytes).await?
                    }
                };
                let outline = message.outline();
                if let Some(sorted) = &mut sorted {
                    sorted.shrink(message.held_bytes());
                }
                let messages = Box::new(std::iter::once(message));
                let source = LongReply { store: self.store.clone(), view, rows, messages, _sorted: sorted };
                Ok(Encoded { outline, ..in_pieces(source, reserved) })
            }
        }
    }

    /// Reserves memory to sort a reply. Sorting has its own budget, so that other reads need not wait for it.
    async fn reserve_sorting(&self, read: &impl Read) -> Result<Option<Reserved>, Status> {
        let view = self.store.view();
        let bytes = if INLINE_KEYS_MAX.is_exceeded(read.keys_looked_at(&view)) {
            let read = read.clone();
            blocking(move || Ok(read.sorting_bytes(&view))).await?
        } else {
            read.sorting_bytes(&view)
        };
        let budget = self.store.sorting();
        // A sort that does not use values may exceed the budget, and then runs alone. That is safe because the index fits in memory
        // too. A sort by values must fit into the budget, because the values can be many times larger than the index.
        let bytes = if read.sorts_values() { bytes } else { bytes.min(budget.bytes_max()) };
        Ok(if bytes > UNCOUNTED_BYTES_MAX { Some(budget.take(bytes).await?) } else { None })
    }

    /// Adjusts the memory reservation, which was made before the keys were selected, to the actual size of the reply.
    fn fit(&self, planning: Option<Reserved>, bytes: usize) -> Option<Reserved> {
        match planning {
            Some(mut reserved) => {
                reserved.shrink(bytes);
                Some(reserved)
            }
            // The reply has become larger than it was when its size was estimated.
            None => (bytes > UNCOUNTED_BYTES_MAX).then(|| self.store.replies().owe(bytes)),
        }
    }

    /// Reads a range with only a few keys, for this server's own use.
    pub(super) async fn read_range(
        &self,
        caller: &Caller,
        request: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        let (store, caller) = (self.store.clone(), caller.clone());
        let view = store.read(Freshness::of(request.serializable)).await?;
        permit::range(&view, &caller, &request)?;
        if !INLINE_KEYS_MAX.is_exceeded(keys_looked_at(&view, &request, INLINE_KEYS_MAX.get() as u64 + 1))
            && let Ok(response) = range(&view, &request, &mut InMemory(&store))
        {
            return Ok(response);
        }
        blocking(move || {
            let (view, _pin) = store.pin(Some(PIN_MAX));
            permit::range(&view, &caller, &request)?;
            Ok(range(&view, &request, &mut StoreValues(&store))?)
        })
        .await
    }

    /// Streams a range from one view of the store. The messages grow until they have half the maximum size of a request.
    pub(super) async fn stream(&self, read: RangeRead) -> Result<Encoded, Status> {
        if read.request.sort_target != SortTarget::Key as i32 && !read.request.count_only {
            return self.read(&SortedStream(read)).await;
        }
        let view = self.store.read(read.freshness()).await?;
        read.permit(&view)?;
        let request = read.request;
        let revision = read_revision::<ReadError>(&view, request.revision)?;
        let chunks = Chunks {
            header: self.store.header(view.revision),
            view: view.clone(),
            request_bytes_max: self.limits.request_bytes_max,
            limit: request.limit,
            next: Some(RangeRequest { revision, sort_order: 0, sort_target: 0, ..request }),
            chunk_keys: FIRST_CHUNK_KEYS,
            sent: 0,
        };
        // Later messages may need more memory. `reply` then grows the reservation.
        let reserved = self.store.replies().take(Message::default().writing_bytes()).await?;
        let rows = Rows::Until { revision };
        let source =
            LongReply { store: self.store.clone(), view, rows, messages: Box::new(chunks), _sorted: None };
        Ok(in_pieces(source, reserved))
    }
}

/// A range stream that is not sorted by key. It has a single message, because the first key is known only after all keys were
/// visited. etcd instead sorts each message separately, and begins the next message after the previous message's last key.
#[derive(Clone)]
struct SortedStream(RangeRead);

impl Read for SortedStream {
    fn freshness(&self) -> Freshness {
        self.0.freshness()
    }

    fn permit(&self, view: &State) -> Result<(), Refusal> {
        self.0.permit(view)
    }

    fn keys_looked_at(&self, view: &State) -> u64 {
        self.0.keys_looked_at(view)
    }

    fn sorting_bytes(&self, view: &State) -> usize {
        self.0.sorting_bytes(view)
    }

    fn sorts_values(&self) -> bool {
        self.0.sorts_values()
    }

    fn plan<V: Values>(
        &self,
        view: &ReadView,
        identity: &Identity,
        values: &mut V,
    ) -> Result<Message, EvaluateError<V::Error>> {
        Ok(self.0.plan(view, identity, values)?.within(RANGE_RESPONSE))
    }
}

/// A read that was not answered at once, and the memory that it needs for the next attempt.
struct Missed {
    bytes: usize,
}

/// A reply whose keys have been selected.
enum Planned {
    Whole(Encoded),
    Long { view: ReadView, rows: Rows, message: Message, planning: Option<Reserved> },
}

/// A tonic response that keeps its memory reservation until it is sent.
pub(super) fn holding<T>(message: T, reserved: Option<Reserved>) -> Response<T> {
    let mut response = Response::new(message);
    if let Some(reserved) = reserved {
        response.extensions_mut().insert(HeldReply::from(reserved));
    }
    response
}

/// A reply that is written while the client reads it.
fn in_pieces(source: LongReply, reserved: Reserved) -> Encoded {
    let held = HeldReply::from(reserved);
    let body = Body::Pieces(Long::new(source, held.clone()));
    Encoded { body, held: Some(held), outline: Outline::default() }
}

/// Loads values from the cache only.
struct InMemory<'a>(&'a Store);

/// A value is not in memory.
#[derive(Debug)]
struct NotInMemory;

impl Values for InMemory<'_> {
    type Error = NotInMemory;

    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, NotInMemory> {
        self.0.cached_values(versions).ok_or(NotInMemory)
    }
}

/// Loads values from the cache or the disk, and may block.
struct StoreValues<'a>(&'a Store);

impl Values for StoreValues<'_> {
    type Error = ReadError;

    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        self.0.stored_values(versions)
    }
}

/// The messages of a range stream, in chunks that grow as they do in etcd.
struct Chunks {
    view: ReadView,
    header: ResponseHeader,
    request_bytes_max: usize,
    limit: i64,
    /// The part of the range that was not sent yet. It is `None` after the last message.
    next: Option<RangeRequest>,
    chunk_keys: i64,
    sent: i64,
}

impl Iterator for Chunks {
    type Item = Message;

    fn next(&mut self) -> Option<Message> {
        let mut request = self.next.take()?;
        let left = if self.limit > 0 { self.limit - self.sent } else { i64::MAX };
        request.limit = if request.count_only { self.limit } else { self.chunk_keys.min(left) };
        let plan = plan(&self.view, &request, &mut Unneeded).expect("the view has not changed");
        let keys = if request.count_only { 0 } else { plan.count.min(request.limit) };
        self.sent += keys;
        let mut last_key = Vec::new();
        let key_values = Message::key_values(plan.versions, &self.view, |key| {
            last_key.clear();
            last_key.extend_from_slice(key);
        });
        let chunk = if request.count_only || !plan.more || self.sent == self.limit {
            let unsent = if request.count_only { 0 } else { plan.count - keys };
            let count = if request.count_only { plan.count } else { self.sent + unsent };
            let header = RangeResponse { header: Some(self.header), ..Default::default() };
            let mut chunk = Message::of(&header);
            chunk.append(key_values);
            chunk.append(Message::of(&RangeResponse { more: unsent > 0, count, ..Default::default() }));
            chunk
        } else {
            let rest = RangeResponse {
                header: Some(self.header),
                more: plan.more,
                count: plan.count,
                ..Default::default()
            };
            let bytes = key_values.bytes() + rest.encoded_len();
            if bytes < self.request_bytes_max / 2 {
                self.chunk_keys = self.chunk_keys.saturating_mul(2);
            } else if bytes > self.request_bytes_max * 2 {
                self.chunk_keys = (self.chunk_keys / 2).max(1);
            }
            last_key.push(0);
            self.next = Some(RangeRequest { key: last_key.into(), ..request });
            key_values
        };
        Some(chunk.within(RANGE_RESPONSE))
    }
}

/// A source of values that is never called, because no values are needed to select the keys of a range in key order.
struct Unneeded;

impl Values for Unneeded {
    type Error = std::convert::Infallible;

    fn load(&mut self, _: &[Version]) -> Result<Vec<Bytes>, Self::Error> {
        unreachable!("values of a range in key order are loaded when they are written")
    }
}
