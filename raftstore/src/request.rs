//! A request from one member to another, as its sender and its receiver see it. `network::requests` carries it.

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("no leader can be reached: the request was not sent")]
    NotSent,
    #[error(
        "the connection to the leader broke, or the leader changed: the outcome of the request is unknown"
    )]
    Unknown,
}

/// A request on its way out.
pub struct Question {
    pub body: Bytes,
    pub answer: oneshot::Sender<Result<Bytes, RequestError>>,
}

impl Question {
    pub fn fail(self, error: RequestError) {
        // The asker may have given up.
        let _ = self.answer.send(Err(error));
    }
}

/// A request from another member. Dropping it without an answer tells the sender that the outcome is unknown.
pub struct Request {
    /// Member that asks.
    pub from: u64,
    pub body: Bytes,
    pub reply: Reply,
}

pub struct Reply {
    id: u64,
    /// Absent once the answer was sent.
    asker: Option<Asker>,
}

enum Asker {
    Connection(mpsc::Sender<(u64, Option<Bytes>)>),
    Here(oneshot::Sender<Result<Bytes, RequestError>>),
}

impl Question {
    /// Turns the question into a request to this member itself.
    pub fn ask_here(self, from: u64) -> Request {
        Request { from, body: self.body, reply: Reply { id: 0, asker: Some(Asker::Here(self.answer)) } }
    }
}

impl Reply {
    /// The reply to request `id` of a connection.
    pub(crate) fn over(answers: mpsc::Sender<(u64, Option<Bytes>)>, id: u64) -> Reply {
        Reply { id, asker: Some(Asker::Connection(answers)) }
    }

    pub fn send(mut self, answer: Bytes) {
        self.finish(Some(answer));
    }

    fn finish(&mut self, answer: Option<Bytes>) {
        match self.asker.take() {
            // The queue has room for every request that is let in.
            Some(Asker::Connection(answers)) => drop(answers.try_send((self.id, answer))),
            Some(Asker::Here(asker)) => drop(asker.send(answer.ok_or(RequestError::Unknown))),
            None => {}
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        self.finish(None);
    }
}
