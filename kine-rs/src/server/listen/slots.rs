//! The limit on client connections. `accept` takes a slot for each connection, and `connection` closes an idle connection when the
//! slots have run out.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// The slots for client connections, shared by all listeners.
pub struct Slots {
    free: Arc<Semaphore>,
    total: usize,
    /// Wakes every connection, so that it closes if it is idle.
    pub wanted: Notify,
    /// The time at which idle connections were last asked to close. They are asked at most once per `idle_max`.
    asked: Mutex<Option<Instant>>,
    idle_max: Duration,
}

impl Slots {
    pub fn new(total: usize, idle_max: Duration) -> Arc<Self> {
        let free = Arc::new(Semaphore::new(total));
        Arc::new(Slots { free, total, wanted: Notify::new(), asked: Mutex::default(), idle_max })
    }

    /// Takes a slot. If none is free, asks idle connections to close and returns `None`.
    pub fn take(&self) -> Option<OwnedSemaphorePermit> {
        let slot = self.free.clone().try_acquire_owned().ok();
        if slot.is_none() {
            self.ask_for_room();
        }
        slot
    }

    fn ask_for_room(&self) {
        let mut asked = self.asked.lock().expect("no holder of an instant panics");
        if asked.is_none_or(|asked| asked.elapsed() >= self.idle_max) {
            *asked = Some(Instant::now());
            let total = self.total;
            tracing::warn!(total, "too many connections: new ones are refused, idle ones are closed");
            self.wanted.notify_waiters();
        }
    }
}
