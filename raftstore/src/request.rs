//! A request from one member to another, as its sender and its receiver see it. `network::requests` carries it.

use bytes::Bytes;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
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

/// An outgoing request.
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
    /// Turns this outgoing request into an incoming request, for the case that this member asks itself.
    pub fn ask_here(self, from: u64) -> Request {
        Request { from, body: self.body, reply: Reply { id: 0, asker: Some(Asker::Here(self.answer)) } }
    }
}

impl Reply {
    /// Creates the handle for replying to request `id` on a connection.
    pub(crate) fn over(answers: mpsc::Sender<(u64, Option<Bytes>)>, id: u64) -> Reply {
        Reply { id, asker: Some(Asker::Connection(answers)) }
    }

    pub fn send(mut self, answer: Bytes) {
        self.finish(Some(answer));
    }

    fn finish(&mut self, answer: Option<Bytes>) {
        match self.asker.take() {
            // This cannot fail for lack of room, because the queue has a place for every admitted request.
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

/// Tracks whether requests of one kind get answers.
#[derive(Default)]
pub struct Watch {
    waiting: AtomicUsize,
    has_asked: AtomicBool,
    has_answer: AtomicBool,
}

impl Watch {
    pub async fn of(
        &self,
        request: impl Future<Output = Result<Bytes, RequestError>>,
    ) -> Result<Bytes, RequestError> {
        struct Waiting<'a>(&'a AtomicUsize);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Ordering::Relaxed);
            }
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(&self.waiting);
        self.has_asked.store(true, Ordering::Relaxed);
        request.await.inspect(|_| self.has_answer.store(true, Ordering::Relaxed))
    }

    /// True if requests have waited since the last call, and none was answered.
    pub fn is_unanswered(&self) -> bool {
        let [has_asked, has_answer] =
            [&self.has_asked, &self.has_answer].map(|flag| flag.swap(false, Ordering::Relaxed));
        (has_asked || self.waiting.load(Ordering::Relaxed) > 0) && !has_answer
    }
}
