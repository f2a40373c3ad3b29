//! The memory budget of all watches together. It counts the encoded events and the entries of the queues.
//!
//! An event is counted once, even if it is in several queues. It counts from its encoding until the last queue has sent it. The
//! limit of every queue shrinks with the free memory, so that clients that do not read leave room for the other clients. Nothing
//! waits for memory: events that don't fit into a queue are read from history later.

use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Clone)]
pub struct WatchBudget {
    used: Arc<AtomicUsize>,
    bytes_max: usize,
}

impl WatchBudget {
    pub fn new(bytes_max: usize) -> Self {
        WatchBudget { used: Arc::default(), bytes_max }
    }

    pub fn free(&self) -> usize {
        self.bytes_max.saturating_sub(self.used.load(Ordering::Relaxed))
    }

    pub(super) fn add(&self, bytes: usize) {
        self.used.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn remove(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Wraps `bytes` so that they count toward the budget until the last clone is dropped.
    pub(super) fn counted(&self, bytes: Vec<u8>) -> Bytes {
        self.add(bytes.len());
        Bytes::from_owner(Counted { bytes, memory: self.clone() })
    }
}

struct Counted {
    bytes: Vec<u8>,
    memory: WatchBudget,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.memory.remove(self.bytes.len());
    }
}
