//! The wire format of the messages between members.
//!
//! raft-rs has message types of its own. Messages are converted to those types field by field, because the decoder of raft-rs must
//! not see bytes from the network (RUSTSEC-2024-0437). Incoming messages are also validated, because raft-rs panics on messages
//! that no correct member sends.

use crate::log::Kind;
use crate::membership::Lineage;
use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{self, EntryType, MessageType};

/// A raft message.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Message {
    #[prost(uint32, tag = "1")]
    pub kind: u32,
    #[prost(uint64, tag = "2")]
    pub to: u64,
    #[prost(uint64, tag = "3")]
    pub from: u64,
    #[prost(uint64, tag = "4")]
    pub term: u64,
    #[prost(uint64, tag = "5")]
    pub log_term: u64,
    #[prost(uint64, tag = "6")]
    pub index: u64,
    #[prost(message, repeated, tag = "7")]
    pub entries: Vec<Entry>,
    #[prost(uint64, tag = "8")]
    pub commit: u64,
    #[prost(bool, tag = "9")]
    pub reject: bool,
    #[prost(uint64, tag = "10")]
    pub reject_hint: u64,
    #[prost(bytes = "bytes", tag = "11")]
    pub context: Bytes,
    /// Term of the entry at `commit`. Heartbeats of older releases have none.
    #[prost(uint64, tag = "12")]
    pub commit_term: u64,
    /// The sender's data is damaged, so it needs a snapshot that reaches at least this index.
    #[prost(uint64, tag = "13")]
    pub request_snapshot: u64,
    /// Identifies the sender's history. `None` if the sender runs an older release, which does not send this field.
    #[prost(message, optional, tag = "14")]
    pub lineage: Option<Lineage>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Entry {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub index: u64,
    #[prost(bool, tag = "3")]
    pub change: bool,
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
}

/// Builds an entry of raft-rs.
pub fn entry(index: u64, term: u64, kind: Kind, data: Bytes) -> eraftpb::Entry {
    let entry_type = if kind == Kind::Change { EntryType::EntryConfChange } else { EntryType::EntryNormal };
    eraftpb::Entry { index, term, entry_type, data, ..eraftpb::Entry::default() }
}

/// Kinds of messages that members send each other, with their numbers on the wire. Proposals are left out, so that raft-rs
/// cannot silently forward them from a follower.
const KINDS: [(u32, MessageType); 11] = [
    (1, MessageType::MsgAppend),
    (2, MessageType::MsgAppendResponse),
    (3, MessageType::MsgRequestVote),
    (4, MessageType::MsgRequestVoteResponse),
    (5, MessageType::MsgHeartbeat),
    (6, MessageType::MsgHeartbeatResponse),
    (7, MessageType::MsgTimeoutNow),
    (8, MessageType::MsgReadIndex),
    (9, MessageType::MsgReadIndexResp),
    (10, MessageType::MsgRequestPreVote),
    (11, MessageType::MsgRequestPreVoteResponse),
];

/// The sender has lost the entries after `index`, although it had confirmed them. raft-rs does not know this message kind, or
/// the kinds below.
pub const LOST_ENTRIES: u32 = 12;

/// The sender's disk is full.
pub const FULL: u32 = 13;

/// Asks for the term that the receiver has on disk. The answer has the same index.
pub const ASK_TERM: u32 = 14;

/// Answers [`ASK_TERM`], with the sender's membership in `context`. Members of an older release don't answer.
pub const TERM: u32 = 15;

/// The sender has made no progress for `index` ticks. Older releases ignore this kind and those below.
pub const STALLED: u32 = 16;

/// The sender is receiving entries, although perhaps slowly.
pub const RECEIVING: u32 = 17;

/// The receiver has confirmed entries that the leader does not have.
pub const DIVERGED: u32 = 18;

/// `context` lists the members that have connected to the sender from addresses that are not in the membership.
pub const ADDRESSES: u32 = 19;

/// The sender's requests to the leader get no answers. `index` is 1 if its urgent requests are affected.
pub const WAITING: u32 = 20;

/// A large message that tests a link. The leader sends it with index 0, and the follower sends it back with index 1.
pub const PROBE: u32 = 21;

/// Carries only the sender's lineage, which identifies its history.
pub const LINEAGE: u32 = 22;

impl Message {
    /// Converts a message of raft-rs. Returns `None` if messages of its kind are never sent.
    pub fn from_raft(message: eraftpb::Message) -> Option<Message> {
        let (kind, _) = KINDS.into_iter().find(|(_, kind)| *kind == message.msg_type)?;
        let entries = message.entries.into_vec().into_iter().map(|entry| Entry {
            term: entry.term,
            index: entry.index,
            change: entry.entry_type == EntryType::EntryConfChange,
            data: entry.data,
        });
        Some(Message {
            kind,
            to: message.to,
            from: message.from,
            term: message.term,
            log_term: message.log_term,
            index: message.index,
            entries: entries.collect(),
            commit: message.commit,
            reject: message.reject,
            reject_hint: message.reject_hint,
            context: message.context,
            commit_term: message.commit_term,
            request_snapshot: message.request_snapshot,
            lineage: None,
        })
    }

    /// Splits a message whose entries have more than `bytes_max` bytes. Each part has at least one entry.
    pub fn split(self, bytes_max: usize) -> impl Iterator<Item = Message> {
        let mut rest = Some(self);
        std::iter::from_fn(move || {
            let mut message = rest.take()?;
            let mut bytes = 0;
            let is_too_much = |(at, entry): (usize, &Entry)| {
                bytes += entry.data.len();
                at > 0 && bytes > bytes_max
            };
            if let Some(end) = message.entries.iter().enumerate().position(is_too_much) {
                let entries = message.entries.split_off(end);
                let Entry { index, term, .. } = message.entries[end - 1];
                rest = Some(Message {
                    index,
                    log_term: term,
                    entries,
                    context: message.context.clone(),
                    ..message
                });
            }
            Some(message)
        })
    }

    /// Converts a received message. Returns `None` if no correct member would send such a message.
    pub fn into_raft(self) -> Option<eraftpb::Message> {
        let (_, kind) = KINDS.into_iter().find(|(number, _)| *number == self.kind)?;
        let reads = matches!(kind, MessageType::MsgReadIndex | MessageType::MsgReadIndexResp);
        let sound = match kind {
            MessageType::MsgAppend => {
                let follows = |(entry, offset): (&Entry, u64)| {
                    self.index.checked_add(offset) == Some(entry.index) && entry.term <= self.term
                };
                self.entries.iter().zip(1..).all(follows)
            }
            _ if reads => self.entries.len() == 1,
            _ => self.entries.is_empty(),
        };
        // Every message except `MsgReadIndex` must have a term. raft-rs treats a message without a term as local, and skips
        // all its checks.
        if !sound || (self.term == 0) != (kind == MessageType::MsgReadIndex) {
            return None;
        }
        let entries: Vec<eraftpb::Entry> = self
            .entries
            .into_iter()
            .map(|one| {
                entry(one.index, one.term, if one.change { Kind::Change } else { Kind::Entry }, one.data)
            })
            .collect();
        Some(eraftpb::Message {
            msg_type: kind,
            to: self.to,
            from: self.from,
            term: self.term,
            log_term: self.log_term,
            index: self.index,
            entries: entries.into(),
            commit: self.commit,
            reject: self.reject,
            reject_hint: self.reject_hint,
            context: self.context,
            commit_term: self.commit_term,
            request_snapshot: self.request_snapshot,
            ..eraftpb::Message::default()
        })
    }

    /// True if the message grants or refuses a vote.
    #[cfg(any(test, feature = "simulator"))]
    pub fn is_vote(&self) -> bool {
        self.kind == 4
    }

    pub fn is_heartbeat(&self) -> bool {
        self.kind == 5
    }

    /// True for entries and heartbeats.
    pub fn is_from_leader(&self) -> bool {
        self.kind == 1 || self.is_heartbeat()
    }

    pub fn is_heartbeat_response(&self) -> bool {
        self.kind == 6
    }

    /// True if the message must not wait behind large messages: every kind except entries, their confirmations, and probes.
    pub fn is_urgent(&self) -> bool {
        self.kind > 2 && self.kind != PROBE
    }
}

/// The fields of a membership change entry that followers read, encoded like the `ConfChange` of raft-rs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ConfChange {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(int32, tag = "2")]
    pub change_type: i32,
    #[prost(uint64, tag = "3")]
    pub node_id: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub context: Bytes,
}

impl ConfChange {
    pub fn read(data: &[u8]) -> Option<ConfChange> {
        ConfChange::decode(data).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_message_follow_each_other() {
        let entry = |(index, bytes)| Entry {
            term: 10 + index,
            index,
            data: vec![7; bytes].into(),
            ..Entry::default()
        };
        let entries: Vec<Entry> = (5..).zip([3, 3, 1, 9, 0, 6]).map(entry).collect();
        let message = Message { kind: 1, index: 4, log_term: 14, commit: 3, entries, ..Message::default() };
        let parts: Vec<Message> = message.clone().split(6).collect();
        assert_eq!(parts.iter().map(|part| part.entries.len()).collect::<Vec<_>>(), [2, 1, 1, 2]);
        assert!(parts.iter().all(|part| (part.log_term, part.commit) == (10 + part.index, 3)));
        assert_eq!(parts.into_iter().flat_map(|part| part.entries).collect::<Vec<_>>(), message.entries);
    }
}
