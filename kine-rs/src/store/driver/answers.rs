//! Stores the replies to requests that other members have forwarded, so that a request takes effect once even if it is sent again.
//!
//! A member sends a request again if the leader failed without answering. Every member keeps the newest replies, because any
//! member can become the leader. A member also knows the log index after which it has all replies. If a request is older than that
//! index, the member cannot tell whether the request has taken effect.

use crate::apply::{KEPT_REPLY_BYTES_MAX, Reply};
use crate::batch::{Answered, RequestId};
use bytes::Bytes;
use std::collections::{HashMap, VecDeque};

/// Limits on the number and the total size of the kept replies. The limits are enough because a request is sent again within
/// seconds.
const ANSWERS_MAX: usize = 64 << 10;
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// A request as the leader gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forwarded {
    pub request: RequestId,
    /// The last log index that the sender knew when it first sent the request.
    pub since: u64,
    /// True if an earlier leader may have acted on the request.
    pub is_repeated: bool,
    /// True if the sender has no memory for a large reply. A request with a large reply must then be refused.
    pub wants_small_reply: bool,
}

#[derive(Default)]
pub struct Answers {
    replies: HashMap<RequestId, Bytes>,
    order: VecDeque<(u64, RequestId)>,
    /// Size of the replies.
    bytes: usize,
    /// This member has the replies to all requests that took effect after this log index.
    complete_after: u64,
}

/// Outcome of a request that may have been sent before.
pub enum Outcome {
    /// The request has not taken effect.
    New,
    Answered(Reply),
    /// The request may have taken effect, and its reply is not known.
    Unknown,
}

impl Answers {
    /// Creates the empty table for a member whose state begins at this log index.
    pub fn after(index: u64) -> Self {
        Answers { complete_after: index, ..Answers::default() }
    }

    pub fn add(&mut self, index: u64, answered: &[Answered]) {
        for Answered { request, reply } in answered {
            // A reply that is too large to keep is stored as empty. Leaders of older releases still send such a reply in full.
            let is_kept = reply.len() <= KEPT_REPLY_BYTES_MAX;
            let reply = if is_kept { Bytes::copy_from_slice(reply) } else { Bytes::new() };
            self.bytes += reply.len();
            let before = self.replies.insert(*request, reply);
            self.bytes -= before.map_or(0, |reply| reply.len());
            self.order.push_back((index, *request));
        }
        while self.order.len() > ANSWERS_MAX || self.bytes > ANSWER_BYTES_MAX {
            let Some((index, oldest)) = self.order.pop_front() else { return };
            self.bytes -= self.replies.remove(&oldest).map_or(0, |reply| reply.len());
            self.complete_after = index;
        }
    }

    pub fn outcome(&self, forwarded: &Forwarded) -> Outcome {
        match self.replies.get(&forwarded.request) {
            Some(reply) => Reply::decoded(reply.clone()).map_or(Outcome::Unknown, Outcome::Answered),
            // A request is new if it is sent for the first time, or if this member has all replies since the request was first sent.
            None if !forwarded.is_repeated || forwarded.since >= self.complete_after => Outcome::New,
            None => Outcome::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forwarded(number: u64, since: u64) -> Forwarded {
        Forwarded {
            request: RequestId { member: 1, number },
            since,
            is_repeated: true,
            wants_small_reply: false,
        }
    }

    #[test]
    fn a_request_is_new_answered_or_too_old_to_tell() {
        let mut answers = Answers::after(10);
        let reply = Reply::Done(()).encoded();
        answers.add(12, &[Answered { request: RequestId { member: 1, number: 7 }, reply }]);
        assert!(matches!(answers.outcome(&forwarded(7, 5)), Outcome::Answered(Reply::Done(()))));
        assert!(matches!(answers.outcome(&forwarded(8, 10)), Outcome::New));
        assert!(matches!(answers.outcome(&forwarded(8, 9)), Outcome::Unknown));
        let first = Forwarded { is_repeated: false, ..forwarded(8, 9) };
        assert!(matches!(answers.outcome(&first), Outcome::New));
        let request = |number| RequestId { member: 2, number };
        for number in 0..ANSWERS_MAX as u64 {
            answers.add(13 + number, &[Answered { request: request(number), reply: Bytes::new() }]);
        }
        assert!(matches!(answers.outcome(&forwarded(7, 11)), Outcome::Unknown), "forgotten");
        assert!(matches!(answers.outcome(&forwarded(9, 12)), Outcome::New));
        let reply = Bytes::from(vec![0; KEPT_REPLY_BYTES_MAX]);
        for number in 0..2 * ANSWERS_MAX as u64 {
            answers
                .add(1 << 20, &[Answered { request: RequestId { member: 3, number }, reply: reply.clone() }]);
        }
        assert_eq!(answers.replies.len(), ANSWER_BYTES_MAX / KEPT_REPLY_BYTES_MAX);
    }
}
