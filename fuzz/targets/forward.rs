//! Fuzzes a request that a member forwards to the raft leader, and the answer to it. Nothing may panic, and an accepted request
//! must stay the same when it is forwarded again.

#![no_main]

use kine_rs::store::forward::fuzzing::read;
use libfuzzer_sys::fuzz_target;
use prost::encoding::uint32;

/// Protobuf field number of a request's kind (see `docs/internals/formats/forwarding.md`).
const KIND: u32 = 16;
/// An empty payload.
const PAYLOAD: &[u8] = b"\x8a\x01\x00";

fuzz_target!(init: fuzz::write_all(of_each_kind()), |data: &[u8]| {
    let (request, answer) = fuzz::split(data);
    read(request, answer);
});

fn of_each_kind() -> Vec<Vec<u8>> {
    let request = |kind: u32| {
        let mut request = Vec::new();
        uint32::encode(KIND, &kind, &mut request);
        [&request, PAYLOAD].concat()
    };
    assert!(read(&request(1), PAYLOAD));
    (1..=20).map(|kind| fuzz::join(request(kind), request(1))).collect()
}
