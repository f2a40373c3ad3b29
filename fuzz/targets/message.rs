//! Fuzzes a raft message from another member. It must be dropped or accepted, and an accepted message must stay the same when it
//! is encoded again. Nothing may panic.

#![no_main]

use libfuzzer_sys::fuzz_target;
use raftstore::fuzzing::{message, read_message};

/// A number that is greater than the number of every kind of message.
const KINDS: u32 = 24;

fuzz_target!(init: fuzz::write_all(messages()), |data: &[u8]| read_message(data));

fn messages() -> impl Iterator<Item = Vec<u8>> {
    (1..KINDS).flat_map(|kind| [0, 1, 3].map(|entries| message(kind, vec![b"payload".to_vec(); entries])))
}
