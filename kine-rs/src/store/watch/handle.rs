//! Typed handles to the hub's mailbox: `Publisher` for the driver, `Stream` for a watch stream, and `HubHandle` for the server.

use super::budget::WatchBudget;
use super::create::Create;
use super::event::WatchRefusal;
use super::message::{HubCounts, HubMessage};
use super::queue::Queue;
use crate::backend::interface::Changeset;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, oneshot};

/// Opens streams, and ends the hub.
#[derive(Clone)]
pub struct HubHandle {
    mailbox: mpsc::Sender<HubMessage>,
    next_stream: Arc<AtomicU64>,
    closed: Closed,
    memory: WatchBudget,
}

/// The ids of streams that have ended. They bypass the mailbox, which may be full when a stream is dropped. The hub checks this
/// list before every message.
#[derive(Clone, Default)]
pub(super) struct Closed(Arc<Mutex<Vec<u64>>>);

impl Closed {
    fn add(&self, stream: u64) {
        self.lock().push(stream);
    }

    pub(super) fn take(&self) -> Vec<u64> {
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<u64>> {
        self.0.lock().expect("no holder of a list of streams panics")
    }
}

impl HubHandle {
    pub(super) fn new(mailbox: mpsc::Sender<HubMessage>, closed: Closed, memory: WatchBudget) -> Self {
        HubHandle { mailbox, next_stream: Arc::default(), closed, memory }
    }

    pub fn publisher(&self) -> Publisher {
        Publisher { mailbox: self.mailbox.clone() }
    }

    /// Counts the streams, watchers and pending events. All counts are zero if the hub has stopped.
    pub async fn counts(&self) -> HubCounts {
        let (reply, answer) = oneshot::channel();
        drop(self.mailbox.send(HubMessage::Count { reply }).await);
        answer.await.unwrap_or_default()
    }

    /// Opens a stream; `None` when the hub has stopped.
    pub async fn open(&self) -> Option<Stream> {
        let id = self.next_stream.fetch_add(1, Ordering::Relaxed);
        let queue = Arc::new(Queue::new(self.memory.clone()));
        self.mailbox.send(HubMessage::Open { stream: id, queue: queue.clone() }).await.ok()?;
        Some(Stream { id, queue, mailbox: self.mailbox.clone(), closed: self.closed.clone() })
    }

    /// Ends all streams and the hub: nothing is watched any more.
    pub async fn close(&self) {
        // The send fails if the hub has stopped already.
        drop(self.mailbox.send(HubMessage::Stop).await);
    }

    pub(crate) async fn notify_all(&self) {
        drop(self.mailbox.send(HubMessage::NotifyAll).await);
    }

    /// Ends all open streams. Their clients resume their watches from the last revision that they received.
    pub(crate) async fn end_streams(&self) {
        drop(self.mailbox.send(HubMessage::EndStreams).await);
    }

    /// Ends the hub; blocks while its mailbox is full.
    pub fn stop(&self) {
        // The send fails if the hub has stopped already.
        drop(self.mailbox.blocking_send(HubMessage::Stop));
    }
}

/// The driver's handle to the hub.
pub struct Publisher {
    mailbox: mpsc::Sender<HubMessage>,
}

impl Publisher {
    /// Passes committed changesets to the hub. Blocks while the hub's mailbox is full.
    pub fn publish(&self, revision: i64, changesets: &[Arc<Changeset>]) {
        if !changesets.is_empty() {
            // The send fails only if the hub has stopped, which happens just before the process ends.
            drop(
                self.mailbox.blocking_send(HubMessage::Publish { revision, changesets: changesets.to_vec() }),
            );
        }
    }

    /// Tells the hub that the store was replaced by a store at `revision`. Watchers get the missed changes from the new
    /// store's history.
    pub fn skip_to(&self, revision: i64) {
        drop(self.mailbox.blocking_send(HubMessage::SkipTo { revision }));
    }
}

/// A watch stream's handle to the hub. Its methods send requests, and `queue` delivers the responses.
pub struct Stream {
    id: u64,
    pub queue: Arc<Queue>,
    mailbox: mpsc::Sender<HubMessage>,
    closed: Closed,
}

impl Stream {
    pub async fn create(&self, create: Create) {
        self.send(HubMessage::Create { stream: self.id, create }).await;
    }

    /// Answers a create request that was refused before it reached the hub. The answer keeps its place in the order of requests.
    pub async fn refuse(&self, reason: String) {
        self.send(HubMessage::Refuse { stream: self.id, refusal: WatchRefusal::Denied(reason) }).await;
    }

    pub async fn cancel(&self, watch_id: i64) {
        self.send(HubMessage::Cancel { stream: self.id, watch_id }).await;
    }

    pub async fn progress(&self) {
        self.send(HubMessage::Progress { stream: self.id }).await;
    }

    async fn send(&self, message: HubMessage) {
        if self.mailbox.send(message).await.is_err() {
            self.queue.close();
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // Close the queue first, so that the hub does not register the stream if its `Open` message is still in the mailbox.
        self.queue.close();
        self.closed.add(self.id);
        // If the mailbox is full, the messages in it wake the hub anyway.
        self.mailbox.try_send(HubMessage::Wake).ok();
    }
}
