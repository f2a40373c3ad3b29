//! Encodes replies, either in one step or in pieces while the client reads them.
//!
//! A [`Message`] describes a reply: its exact length, and parts that are either bytes or key-values still to be loaded.
//! It is encoded at once, or by [`Long`] piece by piece from a view that is protected from compaction. So a reply of any size takes
//! the memory of a few pieces. Once the length of a message has been announced, either the whole message is sent or the stream is
//! reset. [`HeldReply`] is a reply's reservation in the memory budget. It lasts from the selection of the keys until the last byte
//! is sent.
//!
//! `read` builds the replies, and `server` sends them.

use super::error::COMPACTED;
use crate::backend::interface::ReadError;
use crate::backend::pin::{Pin, PinLost};
use crate::bbolt::etcd::KeyValueLen;
use crate::mvcc::range::{Plan, Shown, Versions};
use crate::mvcc::{Location, ReadView, Version};
use crate::store::Store;
use crate::store::budget::Reserved;
use bytes::{BufMut, Bytes, BytesMut};
use futures::task::AtomicWaker;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Frame;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use proto::etcdserverpb::{RangeResponse, ResponseHeader};
use std::collections::VecDeque;
use std::pin::Pin as Pinned;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use tokio::task::JoinHandle;
use tonic::Status;

/// Bytes that are encoded at a time. This is large enough to make the hand-over to a blocking thread negligible.
pub const PIECE_BYTES: usize = 128 << 10;
/// The largest message gRPC sends, as in etcd.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;
/// Protobuf field number of `RangeResponse.kvs`.
const KVS: u32 = 2;
/// The number of bytes of one response that a connection may buffer before it stops accepting more.
pub const SEND_BUFFER_BYTES: usize = 256 << 10;
/// Length of gRPC's header of a message.
const HEADER_BYTES: usize = 5;
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The encoded reply to a call of the KV service.
pub struct Encoded {
    pub body: Body,
    /// The memory reservation that the reply keeps until it is sent. Small replies have no reservation.
    pub held: Option<HeldReply>,
    pub outline: Outline,
}

pub enum Body {
    /// One message, with gRPC's header.
    Whole(Bytes),
    Pieces(Long),
}

/// A reply's size and counts, for the log of slow requests.
#[derive(Clone, Default)]
pub struct Outline {
    pub bytes: usize,
    pub ranges: Vec<Counts>,
    /// For a transaction: true if its compares were true.
    pub succeeded: bool,
}

/// The key counts of one range response.
#[derive(Clone, Copy)]
pub struct Counts {
    /// Key-values in the answer.
    pub returned: usize,
    /// Number of all keys in the range, including those that were not returned.
    pub all: i64,
}

impl Encoded {
    pub fn of(message: &impl prost::Message, reserved: Option<Reserved>) -> Self {
        let bytes = message.encoded_len();
        let mut encoded = with_header(bytes);
        message.encode(&mut encoded).expect("the buffer has room for the message");
        let outline = Outline { bytes, ..Outline::default() };
        Encoded { body: Body::Whole(encoded.freeze()), held: reserved.map(HeldReply::from), outline }
    }
}

/// Writes gRPC's message header: a flag for "not compressed", and the length.
pub(super) fn put_header(len: usize, out: &mut BytesMut) {
    out.put_u8(0);
    out.put_u32(u32::try_from(len).expect("the length was checked"));
}

pub(super) fn check_len(len: usize) -> Result<(), Status> {
    if len > MESSAGE_BYTES_MAX {
        let text = format!("grpc: trying to send message larger than max ({len} vs. {MESSAGE_BYTES_MAX})");
        return Err(Status::resource_exhausted(text));
    }
    Ok(())
}

fn with_header(len: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + len);
    put_header(len, &mut out);
    out
}

/// A message to be written: its length, and its parts.
#[derive(Default)]
pub struct Message {
    len: usize,
    parts: VecDeque<Part>,
    value_bytes_max: usize,
    ranges: Vec<Counts>,
    /// For a transaction: true if its compares were true.
    pub succeeded: bool,
}

enum Part {
    Bytes(Bytes),
    KeyValues(Versions),
}

impl Message {
    /// A `RangeResponse` with the key-values that `plan` selects, which are looked up again in `view`.
    pub fn range(header: Option<ResponseHeader>, plan: Plan, view: &ReadView) -> Self {
        let head = RangeResponse { header, ..Default::default() };
        let tail = RangeResponse { more: plan.more, count: plan.count, ..Default::default() };
        let mut message = Message::of(&head);
        let mut returned = 0;
        message.append(Message::key_values(plan.versions, view, |_| returned += 1));
        message.append(Message::of(&tail));
        message.ranges.push(Counts { returned, all: plan.count });
        message
    }

    /// Wraps a protobuf message that has no values left to load.
    pub fn of(message: &impl prost::Message) -> Self {
        let bytes = Bytes::from(message.encode_to_vec());
        Message { len: bytes.len(), parts: VecDeque::from([Part::Bytes(bytes)]), ..Message::default() }
    }

    /// Builds the field `kvs` of a `RangeResponse`. Calls `seen` with every key.
    pub fn key_values(versions: Versions, view: &ReadView, mut seen: impl FnMut(&[u8])) -> Self {
        let shown = versions.shown();
        let (mut len, mut value_bytes_max) = (0, 0);
        versions.each(view, |key, version| {
            let record = record(key.len(), version, shown).encoded_len();
            len += key_len(KVS) + encoded_len_varint(record as u64) + record;
            value_bytes_max = value_bytes_max.max(version.value_len as usize);
            seen(key);
        });
        let parts = VecDeque::from([Part::KeyValues(versions)]);
        Message { len, parts, value_bytes_max, ..Message::default() }
    }

    /// Encodes the whole message. `show` must load the values of the given key versions. It must pass each value to its callback,
    /// together with that version's position in the slice.
    pub fn encode(
        self,
        view: &ReadView,
        reserved: Option<Reserved>,
        mut show: impl FnMut(&[Version], &mut dyn FnMut(usize, &[u8])) -> Result<(), Failed>,
    ) -> Result<Encoded, Failed> {
        let outline = self.outline();
        let mut encoded = with_header(self.len);
        for part in self.parts {
            match part {
                Part::Bytes(bytes) => encoded.put_slice(&bytes),
                Part::KeyValues(mut versions) => {
                    write_key_values(view, &mut versions, &mut encoded, usize::MAX, &mut show)?;
                }
            }
        }
        match (HEADER_BYTES + outline.bytes).checked_sub(encoded.len()) {
            Some(0) => Ok(Encoded {
                body: Body::Whole(encoded.freeze()),
                held: reserved.map(HeldReply::from),
                outline,
            }),
            missing => Err(Failed::Length(missing.unwrap_or(0))),
        }
    }

    /// Wraps the message as a field of another one.
    pub fn within(mut self, field: u32) -> Self {
        let mut head = BytesMut::new();
        encode_key(field, WireType::LengthDelimited, &mut head);
        encode_varint(self.len as u64, &mut head);
        self.len += head.len();
        self.parts.push_front(Part::Bytes(head.freeze()));
        self
    }

    pub fn append(&mut self, other: Message) {
        self.len += other.len;
        self.value_bytes_max = self.value_bytes_max.max(other.value_bytes_max);
        self.parts.extend(other.parts);
        self.ranges.extend(other.ranges);
    }

    pub fn outline(&self) -> Outline {
        Outline { bytes: self.len, ranges: self.ranges.clone(), succeeded: self.succeeded }
    }

    pub fn bytes(&self) -> usize {
        self.len
    }

    /// Refuses a message that is too large for gRPC, with gRPC's error.
    pub fn check_len(&self) -> Result<(), Status> {
        check_len(self.len)
    }

    /// The most memory that the message takes while it is written. That is the connection's buffer, three pieces (one that fills
    /// the buffer, one that waits for the connection, and the next one), and the values from which the next piece is built.
    pub fn writing_bytes(&self) -> usize {
        SEND_BUFFER_BYTES + 4 * PIECE_BYTES.max(self.value_bytes_max)
    }

    /// The memory that the message takes before it is written. It is small, unless the key-values had to be sorted.
    pub fn held_bytes(&self) -> usize {
        self.parts.iter().map(Part::held_bytes).sum()
    }
}

impl Part {
    fn held_bytes(&self) -> usize {
        match self {
            Part::Bytes(bytes) => bytes.len(),
            Part::KeyValues(versions) => versions.held_bytes(),
        }
    }
}

/// A version's `KeyValue`, with only the lengths of its key and value.
fn record(key_len: usize, version: &Version, shown: Shown) -> KeyValueLen {
    KeyValueLen {
        key_len,
        create_revision: version.create_revision,
        mod_revision: version.mod_revision,
        version: version.version,
        value_len: if shown.value { version.value_len as usize } else { 0 },
        lease: if shown.lease { version.lease } else { 0 },
    }
}

/// The messages of a long reply, and the view of the store from which their keys are selected.
pub struct LongReply {
    pub store: Store,
    pub view: ReadView,
    pub rows: Rows,
    pub messages: Box<dyn Iterator<Item = Message> + Send>,
    /// The reservation for the extra memory that the messages need if their key-values had to be sorted.
    pub _sorted: Option<Reserved>,
}

/// Protection of a reply's rows from compaction.
pub enum Rows {
    /// The rows are pinned, so they are not removed until the reply is written.
    Pinned(Pin),
    /// The rows are protected only while one message is built, so each message is built in one step. As in etcd, the reply ends with
    /// an error once `revision` is compacted.
    Until { revision: i64 },
}

#[derive(Debug, thiserror::Error)]
pub enum Failed {
    #[error("a value is not in memory")]
    NotInMemory,
    #[error("{COMPACTED}")]
    Compacted,
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Slow(#[from] PinLost),
    #[error("{0} bytes of the message are missing")]
    Length(usize),
    #[error("the length of the value in row {0} differs from the length in the key index")]
    Value(Location),
}

impl From<Failed> for Status {
    fn from(error: Failed) -> Self {
        match error {
            Failed::Compacted => Status::out_of_range(COMPACTED),
            Failed::Read(error) => error.into(),
            error => Status::internal(format!("etcdserver: {error}")),
        }
    }
}

/// A reply that is being written.
struct Writing {
    source: LongReply,
    parts: VecDeque<Part>,
    /// Bytes of the current message that are not written yet.
    left: usize,
    /// Length of the previous message, which the connection may still be sending.
    before: usize,
    /// The reply's memory reservation. It is kept while a thread builds a piece, even if the client disconnects during that time.
    held: HeldReply,
}

impl Writing {
    /// Builds the next piece, which never spans two messages. Returns an empty piece at the end. Blocks.
    fn piece(&mut self) -> Result<Bytes, Failed> {
        match &self.source.rows {
            Rows::Pinned(pin) => {
                pin.touch()?;
                self.write(PIECE_BYTES)
            }
            Rows::Until { revision } => {
                let (newest, _pin) = self.source.store.pin(None);
                if newest.compact_revision > *revision {
                    return Err(Failed::Compacted);
                }
                self.write(usize::MAX)
            }
        }
    }

    /// Writes about `bytes_max` bytes, or fewer if the message ends first.
    fn write(&mut self, bytes_max: usize) -> Result<Bytes, Failed> {
        let mut piece = BytesMut::with_capacity(PIECE_BYTES);
        while piece.len() < bytes_max {
            let before = piece.len();
            match self.parts.front_mut() {
                Some(Part::Bytes(bytes)) => {
                    piece.put_slice(bytes);
                    self.parts.pop_front();
                }
                Some(Part::KeyValues(versions)) => {
                    let LongReply { store, view, .. } = &self.source;
                    let end = before - before % PIECE_BYTES + PIECE_BYTES;
                    let mut show = |versions: &[Version], each: &mut dyn FnMut(usize, &[u8])| {
                        Ok(store.visit_values(versions, each)?)
                    };
                    if !write_key_values(view, versions, &mut piece, end, &mut show)? {
                        self.parts.pop_front();
                    }
                }
                None if self.left > 0 => return Err(Failed::Length(self.left)),
                None if !piece.is_empty() => break,
                None => match self.source.messages.next() {
                    Some(message) => {
                        let whole = match self.source.rows {
                            Rows::Pinned(_) => 0,
                            Rows::Until { .. } => SEND_BUFFER_BYTES + self.before + message.len,
                        };
                        self.held.grow(message.writing_bytes().max(whole));
                        put_header(message.len, &mut piece);
                        (self.before, self.left, self.parts) = (message.len, message.len, message.parts);
                        continue;
                    }
                    None => break,
                },
            }
            let written = piece.len() - before;
            self.left = self.left.checked_sub(written).ok_or(Failed::Length(self.left))?;
        }
        Ok(piece.freeze())
    }
}

type Show<'a> = dyn FnMut(&[Version], &mut dyn FnMut(usize, &[u8])) -> Result<(), Failed> + 'a;

/// Appends key-values until `piece` has `end` bytes, but at least one key-value. Returns false if there were no more. Everything
/// but the values is written first. The values are then read in storage order and copied into their gaps.
fn write_key_values(
    view: &ReadView,
    versions: &mut Versions,
    piece: &mut BytesMut,
    end: usize,
    show: &mut Show,
) -> Result<bool, Failed> {
    let shown = versions.shown();
    let begin = piece.len();
    let (mut wanted, mut places) = (Vec::new(), Vec::new());
    versions.take(view, |key, version| {
        let record = record(key.len(), version, shown);
        let len = record.encoded_len();
        if piece.len() > begin && piece.len() + key_len(KVS) + encoded_len_varint(len as u64) + len > end {
            return false;
        }
        encode_key(KVS, WireType::LengthDelimited, piece);
        encode_varint(len as u64, piece);
        let place = record.encode_around(key, piece);
        if !place.is_empty() {
            wanted.push(*version);
            places.push(place);
        }
        true
    });
    let mut wrong = None;
    show(&wanted, &mut |at, value| {
        let place = &mut piece[places[at].clone()];
        if place.len() == value.len() {
            place.copy_from_slice(value);
        } else {
            wrong = Some(wanted[at].location);
        }
    })?;
    match wrong {
        Some(location) => Err(Failed::Value(location)),
        None => Ok(piece.len() > begin),
    }
}

/// The body of a reply that is written in pieces. Each piece is built on a blocking thread while the previous piece is sent.
pub struct Long {
    stage: Stage,
}

enum Stage {
    Planned(Box<Writing>),
    Working(JoinHandle<(Box<Writing>, Result<Bytes, Failed>)>),
    Done,
}

impl Long {
    pub fn new(source: LongReply, held: HeldReply) -> Self {
        let writing = Writing { source, parts: VecDeque::new(), left: 0, before: 0, held };
        Long { stage: Stage::Planned(Box::new(writing)) }
    }
}

/// Starts building the next piece on a blocking thread.
fn begin(mut writing: Box<Writing>) -> Stage {
    Stage::Working(tokio::task::spawn_blocking(move || {
        let piece = writing.piece();
        (writing, piece)
    }))
}

impl http_body::Body for Long {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pinned<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Stage::Planned(_) = self.stage
            && let Stage::Planned(writing) = std::mem::replace(&mut self.stage, Stage::Done)
        {
            self.stage = begin(writing);
        }
        let Stage::Working(work) = &mut self.stage else { return Poll::Ready(None) };
        let (writing, piece) = ready!(Pinned::new(work).poll(context))
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
        self.stage = Stage::Done;
        Poll::Ready(Some(match piece {
            Ok(piece) if piece.is_empty() => {
                Ok(Frame::trailers(HeaderMap::from_iter([(GRPC_STATUS, HeaderValue::from_static("0"))])))
            }
            Ok(piece) => {
                self.stage = begin(writing);
                Ok(Frame::data(piece))
            }
            Err(Failed::Compacted) => {
                let mut trailers = HeaderMap::new();
                Status::out_of_range(COMPACTED).add_header(&mut trailers)?;
                Ok(Frame::trailers(trailers))
            }
            Err(error) => {
                tracing::warn!(%error, "a reply was aborted before it was complete");
                Err(Status::unavailable(error.to_string()))
            }
        }))
    }
}

/// The memory reservation that a reply keeps until its last byte is sent.
#[derive(Clone)]
pub struct HeldReply(Arc<Lent>);

struct Lent {
    taken: Mutex<Reserved>,
    /// Number of pieces that the connection currently holds.
    out: AtomicUsize,
    /// Number of pieces that the connection has written or discarded.
    written: AtomicUsize,
    idle: AtomicWaker,
}

/// The number of pieces that the connection holds (`out`) and has finished (`written`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub out: usize,
    pub written: usize,
}

impl From<Reserved> for HeldReply {
    fn from(taken: Reserved) -> Self {
        HeldReply(Arc::new(Lent {
            taken: Mutex::new(taken),
            out: AtomicUsize::new(0),
            written: AtomicUsize::new(0),
            idle: AtomicWaker::new(),
        }))
    }
}

impl HeldReply {
    /// Wraps a piece for the connection. The piece counts as held by the connection until the connection drops it.
    pub fn lend(&self, bytes: Bytes) -> Bytes {
        self.0.out.fetch_add(1, Ordering::Relaxed);
        Bytes::from_owner(Piece { bytes, lent: self.0.clone() })
    }

    /// Grows the reservation to `bytes`, even beyond the budget. Called when the reply is larger than expected.
    fn grow(&self, bytes: usize) {
        self.0.taken.lock().expect("no holder of a reply's memory panics").grow(bytes);
    }

    pub fn progress(&self) -> Progress {
        let written = self.0.written.load(Ordering::Acquire);
        Progress { out: self.0.out.load(Ordering::Acquire), written }
    }

    /// Ready once the connection has dropped all pieces.
    pub fn poll_returned(&self, context: &mut Context<'_>) -> Poll<()> {
        self.0.idle.register(context.waker());
        if self.0.out.load(Ordering::Acquire) == 0 { Poll::Ready(()) } else { Poll::Pending }
    }
}

struct Piece {
    bytes: Bytes,
    lent: Arc<Lent>,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        self.lent.written.fetch_add(1, Ordering::Relaxed);
        if self.lent.out.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.lent.idle.wake();
        }
    }
}
