//! Bytes as a message of another member: it is dropped or accepted, and an accepted one stays the same when it is sent on. Nothing panics.

#![no_main]

use libfuzzer_sys::fuzz_target;
use raftstore::fuzzing::{message, read_message};

/// Beyond the last kind of message.
const KINDS: u32 = 24;

fuzz_target!(init: fuzz::write_all(messages()), |data: &[u8]| read_message(data));

fn messages() -> impl Iterator<Item = Vec<u8>> {
    (1..KINDS).flat_map(|kind| [0, 1, 3].map(|entries| message(kind, vec![b"payload".to_vec(); entries])))
}
