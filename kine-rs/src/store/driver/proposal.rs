//! A command on its way through the driver: its place in the bounded queue, and the channel for its reply.

use super::answers::Forwarded;
use crate::apply::{ApplyError, Command, Reply};
use crate::auth::Caller;
use crate::store::budget::Reserved;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::oneshot;

pub type Outcome = Result<WriteReply, ApplyError>;

/// Reply to a command, and the memory that is reserved for it when it is large.
pub struct WriteReply {
    pub reply: Reply,
    pub held: Option<Reserved>,
}

/// A command on its way through the driver.
pub struct Proposal {
    pub caller: Caller,
    pub command: Command,
    /// `None`: nobody waits for the reply.
    pub reply: Option<oneshot::Sender<Outcome>>,
    pub weight: QueuedBytes,
    pub answer: AnswerAt,
    /// Set if the command comes from a request that another member has forwarded.
    pub forwarded: Option<Forwarded>,
}

/// The point at which a command is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnswerAt {
    Commit,
    /// Once the rows that a compaction made invisible are removed, except for rows that a client is still reading.
    Removal,
}

/// Commands that were sent to the driver and are not answered yet.
#[derive(Default)]
pub struct Waiting {
    pub commands: AtomicUsize,
    bytes: AtomicUsize,
}

/// Counts a command and its bytes in `Waiting`, until the command is answered or dropped.
pub struct QueuedBytes {
    pub(super) bytes: usize,
    waiting: Arc<Waiting>,
}

impl QueuedBytes {
    /// Counts a command as waiting. Returns `None` if the waiting commands would then exceed `bytes_max`.
    pub fn add(waiting: &Arc<Waiting>, command: &Command, bytes_max: usize) -> Option<QueuedBytes> {
        let bytes = command.bytes();
        let weight = QueuedBytes { bytes, waiting: waiting.clone() };
        waiting.commands.fetch_add(1, Ordering::Relaxed);
        let before = waiting.bytes.fetch_add(bytes, Ordering::Relaxed);
        (before + bytes <= bytes_max).then_some(weight)
    }
}

impl Drop for QueuedBytes {
    fn drop(&mut self) {
        self.waiting.commands.fetch_sub(1, Ordering::Relaxed);
        self.waiting.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Sends replies. A reply to a client that has gone is dropped.
pub fn answer(answers: impl IntoIterator<Item = (Option<oneshot::Sender<Outcome>>, Outcome)>) {
    for (waiter, outcome) in answers {
        if let Some(waiter) = waiter {
            drop(waiter.send(outcome));
        }
    }
}
