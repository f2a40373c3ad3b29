//! Entry point for the fuzz target that decodes requests to the leader, and the leader's answers.

use super::request::{LeaderRequest, Requester};
use super::{legacy, wire};
use crate::auth::Caller;
use bytes::Bytes;

/// Decodes `request`, and then decodes `answer` as its answer, in both the current and the legacy encoding. Returns true if the
/// request was accepted.
///
/// # Panics
/// Panics if an accepted request changes when it is encoded and decoded again.
pub fn read(request: &[u8], answer: &[u8]) -> bool {
    let Some(wire::Arrived { request: Some(request), origin, .. }) =
        wire::decode_request(request.to_vec().into())
    else {
        return false;
    };
    wire::decode_answer(&request, Bytes::copy_from_slice(answer)).ok();
    legacy::decode_answer(&request, Bytes::copy_from_slice(answer)).ok();
    let encode = |request: &LeaderRequest| {
        wire::encode_request(&Requester::from(Caller::Server), request, &origin).ok()
    };
    if let Some(sent) = encode(&request) {
        let again = wire::decode_request(sent.clone())
            .and_then(|arrived| arrived.request)
            .expect("it was just encoded");
        assert_eq!(encode(&again), Some(sent));
    }
    true
}
