//! The queue of one watch stream: items still to be sent, in order.
//!
//! The bytes of queued events are bounded, and the bound shrinks with the free memory of all watches. When the queue is full, the
//! hub lets the watcher fall behind. Answers to the client's own requests always fit, because the stream takes no further request
//! while the queue is full.

use super::budget::WatchBudget;
use super::event::Item;
use super::long::Long;
use crate::backend::interface::ReadError;
use crate::threshold::Threshold;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

/// Most bytes that may wait in one stream. This bounds the memory held by a client that does not read.
const BYTES_MAX: Threshold = Threshold::new(8 << 20, 64 << 10);
/// Bytes that a stream may always have in its queue, even when the memory budget is used up.
const SHARE_BYTES: usize = 64 << 10;
/// A queue may take this fraction (one half) of the free memory.
const FREE_PART: usize = 2;

pub struct Queue {
    memory: WatchBudget,
    state: Mutex<QueueState>,
    readable: Notify,
    writable: Notify,
}

#[derive(Default)]
struct QueueState {
    items: VecDeque<Waiting>,
    bytes: usize,
    /// Address of the last queued event. An event that is queued for several watchers in a row counts only once.
    last: Option<usize>,
    closed: bool,
}

pub enum Outgoing {
    Item(Item),
    Long(Box<Long>),
}

impl Outgoing {
    fn item(&self) -> Option<&Item> {
        if let Outgoing::Item(item) = self { Some(item) } else { None }
    }

    fn place_bytes(&self) -> usize {
        self.item().map_or(size_of::<Long>(), Item::place_bytes)
    }

    /// Returns the item, and reads a large revision into memory completely. For callers inside this process.
    pub async fn whole(self) -> Result<Item, ReadError> {
        match self {
            Outgoing::Item(item) => Ok(item),
            Outgoing::Long(long) => long.whole().await,
        }
    }
}

struct Waiting {
    item: Outgoing,
    /// Bytes that the item adds to the size of this queue. An event that it shares with the previous item is not counted.
    bytes: usize,
}

impl Queue {
    pub fn new(memory: WatchBudget) -> Self {
        Queue { memory, state: Mutex::default(), readable: Notify::new(), writable: Notify::new() }
    }

    /// Adds an answer, even if the queue is full.
    pub(super) fn push(&self, item: Item) {
        let mut state = self.lock();
        self.add(&mut state, Outgoing::Item(item));
    }

    /// Adds an event unless the queue is full; false: it was not added.
    pub(super) fn try_push(&self, item: Item) -> bool {
        let mut state = self.lock();
        BYTES_MAX.note(state.bytes);
        let fits = state.bytes < self.bytes_max();
        if fits {
            self.add(&mut state, Outgoing::Item(item));
        }
        fits
    }

    /// Adds events of a watcher, unless the watcher has been cancelled.
    pub(super) fn push_unless(&self, cancelled: &AtomicBool, item: Outgoing) {
        let mut state = self.lock();
        if !cancelled.load(Ordering::Acquire) {
            self.add(&mut state, item);
        }
    }

    /// Marks a watcher as cancelled and adds the answer. Both happen under one lock, so no event of the watcher
    /// follows the answer.
    pub(super) fn cancel(&self, cancelled: &AtomicBool, answer: Option<Item>) {
        let mut state = self.lock();
        cancelled.store(true, Ordering::Release);
        if let Some(answer) = answer {
            self.add(&mut state, Outgoing::Item(answer));
        }
    }

    /// The next item; `None` once the queue is closed.
    pub async fn pop(&self) -> Option<Item> {
        self.next().await?.whole().await.inspect_err(|_| self.close()).ok()
    }

    /// Like `pop`, but returns a large revision as a `Long`, which the caller reads in pieces.
    pub(crate) async fn next(&self) -> Option<Outgoing> {
        loop {
            let readable = self.readable.notified();
            {
                let mut state = self.lock();
                if state.closed {
                    return None;
                }
                if let Some(Waiting { item, bytes }) = state.items.pop_front() {
                    state.bytes -= bytes;
                    self.memory.remove(item.place_bytes());
                    if self.has_room_in(&state) {
                        self.writable.notify_waiters();
                    }
                    return Some(item);
                }
            }
            readable.await;
        }
    }

    /// Waits until the queue is at most half full; false once it is closed.
    pub async fn room(&self) -> bool {
        loop {
            let writable = self.writable.notified();
            tokio::pin!(writable);
            writable.as_mut().enable();
            {
                let state = self.lock();
                if state.closed {
                    return false;
                }
                if self.has_room_in(&state) {
                    return true;
                }
            }
            writable.await;
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.has_room_in(&self.lock())
    }

    /// The number of queued events.
    pub(super) fn event_count(&self) -> usize {
        self.lock().items.iter().filter_map(|waiting| waiting.item.item()).map(Item::event_count).sum()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.lock().closed
    }

    pub fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        for Waiting { item, .. } in std::mem::take(&mut state.items) {
            self.memory.remove(item.place_bytes());
        }
        drop(state);
        self.readable.notify_one();
        self.writable.notify_waiters();
    }

    fn add(&self, state: &mut QueueState, item: Outgoing) {
        if state.closed {
            return;
        }
        let place = item.place_bytes();
        let address = item.item().and_then(Item::address);
        let known = address.is_some() && address == state.last;
        state.last = address;
        // A large revision counts as `BYTES_MAX`, so that it fills the queue.
        let bytes =
            if known { place } else { place + item.item().map_or(BYTES_MAX.get(), Item::event_bytes) };
        state.bytes += bytes;
        self.memory.add(place);
        state.items.push_back(Waiting { item, bytes });
        self.readable.notify_one();
    }

    fn has_room_in(&self, state: &QueueState) -> bool {
        state.bytes <= self.bytes_max() / 2
    }

    /// The current limit on the bytes in this queue.
    fn bytes_max(&self) -> usize {
        (self.memory.free() / FREE_PART).clamp(SHARE_BYTES, BYTES_MAX.get())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, QueueState> {
        self.state.lock().expect("no holder of a watch queue panics")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::watch::event::Events;

    fn event(memory: &WatchBudget, bytes: usize) -> Item {
        item(memory.counted(vec![7; bytes]))
    }

    fn item(event: bytes::Bytes) -> Item {
        Item::Events { watch_id: 0, revision: 1, fragment: false, events: Events::One(event) }
    }

    /// Fills a queue with events of `bytes` bytes each, and returns how many it took.
    fn fill(queue: &Queue, memory: &WatchBudget, bytes: usize) -> usize {
        (0..).take_while(|_| queue.try_push(event(memory, bytes))).count()
    }

    #[test]
    fn queues_that_are_not_read_leave_room_for_others() {
        let memory = WatchBudget::new(4 * BYTES_MAX.get());
        let queues: Vec<Queue> = (0..100).map(|_| Queue::new(memory.clone())).collect();
        let taken: Vec<usize> = queues.iter().map(|queue| fill(queue, &memory, 8 << 10)).collect();
        assert!(taken[0] * (8 << 10) >= BYTES_MAX.get() * 9 / 10, "{taken:?}");
        assert!(taken.iter().all(|&taken| taken * (8 << 10) >= SHARE_BYTES * 9 / 10), "{taken:?}");
        let held: usize = taken.iter().sum::<usize>() * (8 << 10);
        assert!(held <= 4 * BYTES_MAX.get() + 100 * 2 * SHARE_BYTES, "{held}");
        queues.iter().for_each(Queue::close);
        assert_eq!(memory.free(), 4 * BYTES_MAX.get(), "all was given back");
    }

    #[test]
    fn an_event_for_many_watchers_of_a_stream_counts_once() {
        let memory = WatchBudget::new(1 << 30);
        let queue = Queue::new(memory.clone());
        let shared = memory.counted(vec![7; 1 << 20]);
        for _ in 0..1000 {
            assert!(queue.try_push(item(shared.clone())));
        }
        assert!(fill(&queue, &memory, 1 << 20) >= 6);
    }
}
