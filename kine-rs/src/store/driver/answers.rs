//! Replies to requests that other members have sent for their clients, so that a request that is sent again takes effect once.
//!
//! A member sends a request again when the leader went away without an answer. Every member keeps the newest replies, because each
//! can be the next leader. It also knows the place in the log after which it has all replies. Whether an older request has taken effect is
//! unknown.

use crate::apply::{KEPT_REPLY_BYTES_MAX, Reply};
use crate::batch::{Answered, RequestId};
use bytes::Bytes;
use std::collections::{HashMap, VecDeque};

/// Replies kept, by number and by size. A request is sent again within seconds.
const ANSWERS_MAX: usize = 64 << 10;
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// A request as the leader gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forwarded {
    pub request: RequestId,
    /// The last place in the log that the sender knew when it sent the request for the first time.
    pub since: u64,
    /// An earlier leader may have acted on the request: the sender doesn't know.
    pub is_repeated: bool,
    /// The sender has no memory for a large reply: the request is to be refused if it has one.
    pub wants_small_reply: bool,
}

#[derive(Default)]
pub struct Answers {
    replies: HashMap<RequestId, Bytes>,
    order: VecDeque<(u64, RequestId)>,
    /// Size of the replies.
    bytes: usize,
    /// All replies after this place in the log are known.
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
    /// For a member whose state begins at this place in the log.
    pub fn after(index: u64) -> Self {
        Answers { complete_after: index, ..Answers::default() }
    }

    pub fn add(&mut self, index: u64, answered: &[Answered]) {
        for Answered { request, reply } in answered {
            // An empty reply stands for one that was too large to keep. Leaders of older releases send it whole.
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
            // No other leader has had a request that is sent for the first time.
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
