//! Access to the hub for the writer and for streams: its mailbox, behind one type for each of them.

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

/// Streams that have ended. Beside the mailbox, which may be full when a stream is dropped; the hub looks at it before every
/// message.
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

    /// All zero when the hub has stopped.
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
        // Gone already: nothing to end.
        drop(self.mailbox.send(HubMessage::Stop).await);
    }

    pub(crate) async fn notify_all(&self) {
        drop(self.mailbox.send(HubMessage::NotifyAll).await);
    }

    /// Ends the streams that exist. Their clients resume by revision.
    pub(crate) async fn end_streams(&self) {
        drop(self.mailbox.send(HubMessage::EndStreams).await);
    }

    /// Ends the hub; blocks while its mailbox is full.
    pub fn stop(&self) {
        // Gone already: nothing to stop.
        drop(self.mailbox.blocking_send(HubMessage::Stop));
    }
}

/// The driver's end.
pub struct Publisher {
    mailbox: mpsc::Sender<HubMessage>,
}

impl Publisher {
    /// Hands over what was committed; blocks while the hub's mailbox is full.
    pub fn publish(&self, revision: i64, changesets: &[Arc<Changeset>]) {
        if !changesets.is_empty() {
            // The hub has stopped only when the process is about to.
            drop(
                self.mailbox.blocking_send(HubMessage::Publish { revision, changesets: changesets.to_vec() }),
            );
        }
    }

    /// The store was replaced by one at `revision`: watchers get what they missed from its history.
    pub fn skip_to(&self, revision: i64) {
        drop(self.mailbox.blocking_send(HubMessage::SkipTo { revision }));
    }
}

/// A stream's end: requests go to the hub, `queue` brings what to send.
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

    /// Answers a creation that was refused before it reached the hub, in the order of the requests.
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
        // In this order: the hub does not register a stream that has closed already.
        self.queue.close();
        self.closed.add(self.id);
        // A full mailbox has messages that wake the hub.
        self.mailbox.try_send(HubMessage::Wake).ok();
    }
}
