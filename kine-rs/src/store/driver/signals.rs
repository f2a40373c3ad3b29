//! State that the driver shares with other threads. Those threads wake the driver, wait for it, and read its gauges.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::{Notify, watch};

/// Signals from other threads to the driver, in addition to the commands in its mailbox.
pub struct Signals {
    pub(super) wake: Notify,
    stop: AtomicBool,
    /// True if this process may append.
    pub(super) leads: AtomicBool,
    /// Number of the last linearizable read that can be answered.
    readable: watch::Sender<u64>,
    /// Log index of the last batch of another process that this process has published.
    pub(super) absorbed: watch::Sender<u64>,
}

impl Default for Signals {
    fn default() -> Self {
        Signals {
            wake: Notify::new(),
            stop: AtomicBool::new(false),
            leads: AtomicBool::new(true),
            readable: watch::Sender::new(0),
            absorbed: watch::Sender::new(0),
        }
    }
}

impl Signals {
    /// Wakes the driver, so that it checks the log, the indexer, the removal of compacted rows and the pins for changes.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    pub fn leads(&self) -> bool {
        self.leads.load(Ordering::Relaxed)
    }

    /// Lets the linearizable reads up to this number proceed.
    pub fn answer(&self, number: u64) {
        // Never lower the number. Another thread can report an earlier read after a later read.
        let is_later = |last: &mut u64| {
            let is_later = number > *last;
            *last = number.max(*last);
            is_later
        };
        self.readable.send_if_modified(is_later);
    }

    /// Waits until the read with this number can be answered.
    pub async fn readable(&self, number: u64) {
        let mut readable = self.readable.subscribe();
        readable.wait_for(|answered| *answered >= number).await.expect("the sender is part of this");
    }

    /// Waits until the batch at this log index, and all earlier batches, are published on this member.
    pub async fn absorbed(&self, index: u64) {
        let mut absorbed = self.absorbed.subscribe();
        absorbed.wait_for(|absorbed| *absorbed >= index).await.expect("the sender is part of this");
    }

    pub fn is_stopping(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }

    /// Ends the driver after it has handled the commands that were sent before this call.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Release);
        self.wake();
    }
}

/// Measurements of the driver that other threads can read.
#[derive(Default)]
pub struct Gauges {
    /// Bytes that the store had allocated after the last commit, for the quota.
    pub allocated: AtomicU64,
    /// The last batch did not fit on the disk.
    pub disk_full: AtomicBool,
}
