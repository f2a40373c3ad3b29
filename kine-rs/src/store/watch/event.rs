//! Events on the wire: encoded once, shared by every watcher that gets them.

use super::budget::WatchBudget;
use crate::apply::Identity;
use crate::backend::interface::{KeyChange, Row};
use crate::mvcc::ReadView;
use bytes::{BufMut, Bytes, BytesMut};
use prost::{Message, length_delimiter_len};
use proto::etcdserverpb::WatchResponse;
use proto::mvccpb::{Event, KeyValue, event::EventType};
use std::sync::Arc;

/// Tag of `WatchResponse.events`: field 11, length-delimited.
const EVENTS_TAG: u8 = 11 << 3 | 2;

/// The reason why a watch was not created. `api::error` turns it into the text for the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchRefusal {
    /// The start revision is below zero.
    NegativeStart,
    EmptyRange,
    DuplicateId,
    TooManyWatchers,
    /// The watch was refused before it reached the hub. The string is the reason for the client.
    Denied(String),
}

/// An item to send on a watch stream.
#[derive(Debug)]
pub enum Item {
    /// A response without events.
    Answer(WatchResponse),
    Refused {
        revision: i64,
        refusal: WatchRefusal,
    },
    Events {
        watch_id: i64,
        revision: i64,
        fragment: bool,
        events: Events,
    },
}

#[derive(Clone, Debug)]
pub enum Events {
    One(Bytes),
    Many(Arc<[Bytes]>),
}

impl Events {
    pub fn as_slice(&self) -> &[Bytes] {
        match self {
            Events::One(event) => std::slice::from_ref(event),
            Events::Many(events) => events,
        }
    }
}

impl Item {
    /// Memory that the item takes in a queue, not counting the bytes of its events.
    pub fn place_bytes(&self) -> usize {
        let own = size_of::<Item>() + size_of::<usize>();
        match self {
            Item::Refused { refusal: WatchRefusal::Denied(text), .. } => own + text.len(),
            Item::Answer(_) | Item::Refused { .. } => own,
            Item::Events { events: Events::One(_), .. } => own,
            Item::Events { events: Events::Many(events), .. } => own + size_of_val::<[Bytes]>(events),
        }
    }

    pub fn event_bytes(&self) -> usize {
        match self {
            Item::Answer(_) | Item::Refused { .. } => 0,
            Item::Events { events, .. } => events.as_slice().iter().map(Bytes::len).sum(),
        }
    }

    /// The memory address of the item's event, if it has exactly one. A queue uses it to recognise a shared event.
    pub fn address(&self) -> Option<usize> {
        match self {
            Item::Events { events: Events::One(event), .. } => Some(event.as_ptr().addr()),
            _ => None,
        }
    }

    pub fn event_count(&self) -> usize {
        match self {
            Item::Answer(_) | Item::Refused { .. } => 0,
            Item::Events { events, .. } => events.as_slice().len(),
        }
    }

    /// Returns the responses for this item. There is one, unless the watcher wants fragments and the item is larger than
    /// `fragment_bytes`. `text` formats a refusal.
    pub fn into_frames(
        self,
        identity: &Identity,
        fragment_bytes: usize,
        text: impl FnOnce(WatchRefusal) -> String,
    ) -> Vec<Frame> {
        let (watch_id, revision, fragment, events) = match self {
            Item::Answer(response) => return vec![Frame { head: response, events: Vec::new() }],
            Item::Refused { revision, refusal } => {
                let head = WatchResponse {
                    header: Some(identity.header(revision)),
                    watch_id: -1,
                    created: true,
                    canceled: true,
                    cancel_reason: text(refusal),
                    ..Default::default()
                };
                return vec![Frame { head, events: Vec::new() }];
            }
            Item::Events { watch_id, revision, fragment, events } => (watch_id, revision, fragment, events),
        };
        let head = WatchResponse { header: Some(identity.header(revision)), watch_id, ..Default::default() };
        let events = events.as_slice();
        let head_len = head.encoded_len() + 2;
        let mut frames = Vec::with_capacity(1);
        let mut rest = events;
        while !rest.is_empty() {
            let mut take = rest.len();
            if fragment {
                let mut bytes = head_len;
                take = rest
                    .iter()
                    .take_while(|event| {
                        bytes += event.len();
                        bytes < fragment_bytes
                    })
                    .count()
                    .max(1);
            }
            let (now, later) = rest.split_at(take);
            let head = WatchResponse { fragment: !later.is_empty(), ..head.clone() };
            frames.push(Frame { head, events: now.to_vec() });
            rest = later;
        }
        frames
    }
}

/// A response whose events are encoded already.
#[derive(Debug)]
pub struct Frame {
    /// Everything but the events.
    pub head: WatchResponse,
    /// The encoded events, each with its protobuf tag and length.
    pub events: Vec<Bytes>,
}

impl Frame {
    pub fn encode(&self, out: &mut impl BufMut) {
        self.head.encode(out).expect("the gRPC buffer grows");
        for event in &self.events {
            out.put_slice(event);
        }
    }

    pub fn encoded_len(&self) -> usize {
        self.head.encoded_len() + self.events.iter().map(Bytes::len).sum::<usize>()
    }

    /// The decoded message, for callers inside this process.
    pub fn into_response(self) -> WatchResponse {
        let mut bytes = BytesMut::with_capacity(self.encoded_len());
        self.encode(&mut bytes);
        WatchResponse::decode(bytes.freeze()).expect("what was encoded decodes")
    }
}

/// Encodes one change as a field of a response.
pub fn encode(change: &KeyChange, prev_kv: Option<KeyValue>, memory: &WatchBudget) -> Bytes {
    let version = &change.version;
    let (kind, kv) = if version.is_tombstone() {
        let kv =
            KeyValue { key: change.key.clone(), mod_revision: version.mod_revision, ..Default::default() };
        (EventType::Delete, kv)
    } else {
        (EventType::Put, version.key_value(change.key.clone(), change.value.clone()))
    };
    let event = Event { r#type: kind as i32, kv: Some(kv), prev_kv };
    let length = event.encoded_len();
    let mut out = Vec::with_capacity(1 + length_delimiter_len(length) + length);
    out.push(EVENTS_TAG);
    event.encode_length_delimited(&mut out).expect("the buffer grows");
    memory.counted(out)
}

/// Converts a stored row into a change.
pub(super) fn change(view: &ReadView, row: Row) -> KeyChange {
    let created = !row.version.is_tombstone() && row.version.version == 1;
    // As in etcd, a value from before the compact revision is not returned, even if it is still stored.
    let readable = row.version.mod_revision > view.compact_revision;
    let old = if created || !readable { None } else { view.before(&row.key, row.version.mod_revision) };
    KeyChange { key: row.key, version: row.version, value: row.value, old }
}
