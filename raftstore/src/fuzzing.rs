//! Entry points for fuzzing the messages between members, whose encoding is private to this crate.

use crate::membership::Membership;
use crate::wire::{ConfChange, Entry, Message};
use prost::Message as _;

/// Reads bytes as a member reads a message.
///
/// # Panics
/// If an accepted message changes when it is encoded and decoded again, or when it is split.
pub fn read_message(bytes: &[u8]) {
    let Ok(message) = Message::decode(bytes) else { return };
    Membership::decode(&message.context[..]).ok();
    for entry in &message.entries {
        ConfChange::read(&entry.data);
    }
    let Some(accepted) = message.into_raft() else { return };
    let sent = Message::from_raft(accepted.clone()).expect("its kind travels");
    let received = Message::decode(&sent.encode_to_vec()[..]).expect("it was just encoded");
    assert_eq!(received.into_raft(), Some(accepted));
    let parts: Vec<Message> = sent.clone().split(8).collect();
    assert!(parts.iter().flat_map(|part| &part.entries).eq(&sent.entries));
    assert!(parts.into_iter().all(|part| part.into_raft().is_some()));
}

/// Encodes a message of the given kind, with one entry for each payload.
pub fn message(kind: u32, payloads: Vec<Vec<u8>>) -> Vec<u8> {
    let entry =
        |(index, data): (u64, Vec<u8>)| Entry { term: 2, index, change: index == 7, data: data.into() };
    let entries = (6..).zip(payloads).map(entry).collect();
    Message { kind, to: 1, from: 2, term: 2, log_term: 1, index: 5, commit: 4, entries, ..Message::default() }
        .encode_to_vec()
}
