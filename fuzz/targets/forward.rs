//! Bytes as a request to the leader, and as its answer. Nothing panics, and an accepted request stays the same when it is sent on.

#![no_main]

use kine_rs::store::forward::fuzzing::read;
use libfuzzer_sys::fuzz_target;
use prost::encoding::uint32;

/// Field of a request's kind, as `docs/internals/formats/forwarding.md` has it.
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
