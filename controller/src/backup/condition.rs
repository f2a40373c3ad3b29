//! The state of the scheduled backups, for `k0s status` and the metrics.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use worker::status;

#[derive(Default)]
pub(super) struct Condition {
    pub last_archive: Option<Timestamp>,
    pub is_continuous: bool,
    /// Since when the oldest change waits that is in no file yet, and the oldest one of the file in flight.
    pub collected: Option<Instant>,
    pub in_flight: Option<Instant>,
}

/// Clones share the state, which exists while this controller takes the backups.
#[derive(Clone, Default)]
pub struct Monitor(Arc<Mutex<Option<Condition>>>);

/// While it exists, this controller takes the backups.
pub(super) struct InCharge(Monitor);

impl InCharge {
    pub fn new(monitor: &Monitor, is_continuous: bool) -> InCharge {
        *monitor.lock() =
            Some(Condition { is_continuous, collected: Some(Instant::now()), ..Condition::default() });
        InCharge(monitor.clone())
    }

    pub fn note(&self, change: impl FnOnce(&mut Condition)) {
        self.0.lock().as_mut().map(change);
    }
}

impl Drop for InCharge {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

impl Monitor {
    pub fn current(&self) -> Option<status::Backup> {
        self.lock().as_ref().map(|condition| {
            let lag =
                condition.in_flight.or(condition.collected).map_or(0, |since| since.elapsed().as_secs());
            status::Backup {
                last_archive: condition.last_archive.map(|time| format!("{time:.0}")),
                lag_seconds: condition.is_continuous.then_some(lag),
            }
        })
    }

    /// Gives the last changes the time to reach the target before a stop.
    pub async fn until_sent(&self) {
        const WITHIN: Duration = Duration::from_secs(5);
        const LOOK_EVERY: Duration = Duration::from_millis(50);
        let is_waiting = || {
            self.lock()
                .as_ref()
                .is_some_and(|now| now.is_continuous && now.in_flight.or(now.collected).is_some())
        };
        let begun = Instant::now();
        while is_waiting() && begun.elapsed() < WITHIN {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Condition>> {
        self.0.lock().expect("no holder panics")
    }
}
