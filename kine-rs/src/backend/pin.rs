//! Pins protect rows from compaction while a reader reads them in several steps.
//!
//! A pin protects the rows that are visible at or above the compact revision at which it was taken. Compaction still takes
//! effect for all clients, and still removes the rows that were already invisible. So a long read holds back only the rows that
//! were compacted since it began.
//!
//! A reader takes a pin first and loads its view afterwards. The driver first reads the published compact revision and then
//! looks at the pins, so it cannot miss a pin whose view needs a row. If the driver has to wait for a pin, the driver is woken
//! when that pin ends. A reader that is idle for too long, or takes too long in total, loses its pin and gets an error.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

/// A pin expires if its holder does not call `touch` for this long.
const IDLE_MAX: Duration = Duration::from_secs(60);

pub struct Pin {
    used: Arc<Mutex<Used>>,
    pins: Pins,
}

struct Used {
    /// Rows that are visible at or above this revision are not removed.
    compact_revision: i64,
    /// The time of the last use. It is `None` once the pin has expired or was dropped.
    last: Option<Instant>,
    /// The time at which the pin expires even if it is still used.
    until: Option<Instant>,
}

/// The pin has expired, because it was idle or was held for too long. Rows of the reader's view may have been removed.
#[derive(Debug, thiserror::Error)]
#[error("the data was read too slowly: the reader paused for {} seconds, or took too long in total", IDLE_MAX.as_secs())]
pub struct PinLost;

impl Pin {
    /// Reports that the holder is still reading.
    pub fn touch(&self) -> Result<(), PinLost> {
        let mut used = self.used.lock().expect("no holder of a pin's lock panics");
        *used.last.as_mut().ok_or(PinLost)? = Instant::now();
        Ok(())
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        // Clear the pin before waking the driver, so that the driver finds it gone.
        self.used.lock().expect("no holder of a pin's lock panics").last = None;
        self.pins.ended();
    }
}

/// All pins that are held.
#[derive(Clone, Default)]
pub struct Pins(Arc<Held>);

#[derive(Default)]
struct Held {
    all: Mutex<Vec<Weak<Mutex<Used>>>>,
    /// True if the driver is waiting for a pin to end, so that it can remove rows.
    awaited: AtomicBool,
    wake: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl Pins {
    /// Creates a set of pins that calls `wake` when a pin ends while the driver is waiting.
    pub fn waking(wake: impl Fn() + Send + Sync + 'static) -> Self {
        Pins(Arc::new(Held { wake: OnceLock::from(Box::new(wake) as Box<_>), ..Held::default() }))
    }

    /// Pins all rows that are visible at or above `compact_revision`, for at most `held_max`. If `held_max` is `None`, the pin
    /// lasts as long as it is used.
    pub fn take(&self, compact_revision: i64, now: Instant, held_max: Option<Duration>) -> Pin {
        let until = held_max.map(|held_max| now + held_max);
        let used = Arc::new(Mutex::new(Used { compact_revision, last: Some(now), until }));
        self.all().push(Arc::downgrade(&used));
        Pin { used, pins: self.clone() }
    }

    /// Returns the compact revision up to which rows may be removed: `published`, or the lowest pinned revision if that is
    /// lower. Also expires pins that were left untouched or held for too long.
    pub fn removable(&self, published: i64, now: Instant) -> i64 {
        // Set the flag before reading the pins, so that a pin that ends while they are read still wakes the driver.
        self.0.awaited.store(true, Ordering::SeqCst);
        let mut lowest = published;
        self.all().retain(|pin| {
            let held = pin.upgrade().and_then(|used| held_revision(&used, now));
            lowest = lowest.min(held.unwrap_or(published));
            held.is_some()
        });
        self.0.awaited.store(lowest < published, Ordering::SeqCst);
        lowest
    }

    pub(crate) fn end_all(&self) {
        for used in self.all().drain(..).filter_map(|pin| pin.upgrade()) {
            used.lock().expect("no holder of a pin's lock panics").last = None;
        }
    }

    fn ended(&self) {
        if self.0.awaited.load(Ordering::SeqCst)
            && let Some(wake) = self.0.wake.get()
        {
            wake();
        }
    }

    fn all(&self) -> std::sync::MutexGuard<'_, Vec<Weak<Mutex<Used>>>> {
        self.0.all.lock().expect("no holder of the pins panics")
    }
}

/// The compact revision of a pin that is still held.
fn held_revision(used: &Mutex<Used>, now: Instant) -> Option<i64> {
    let mut used = used.lock().expect("no holder of a pin's lock panics");
    let over = used.until.is_some_and(|until| until <= now);
    used.last = used.last.filter(|last| !over && now.saturating_duration_since(*last) < IDLE_MAX);
    used.last.map(|_| used.compact_revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pin_holds_until_it_is_dropped_or_forgotten() {
        let (pins, now) = (Pins::default(), Instant::now());
        assert_eq!(pins.removable(9, now), 9);
        let (kept, dropped) = (pins.take(5, now, None), pins.take(3, now, None));
        assert_eq!(pins.removable(9, now), 3);
        drop(dropped);
        assert_eq!(pins.removable(9, now + IDLE_MAX / 2), 5);
        kept.touch().expect("in time");
        assert_eq!(pins.removable(9, now + IDLE_MAX * 2), 9);
        assert!(kept.touch().is_err());
    }

    #[test]
    fn a_pin_ends_at_its_time_however_much_it_is_used() {
        let (pins, now) = (Pins::default(), Instant::now());
        let pin = pins.take(5, now, Some(IDLE_MAX / 4));
        pin.touch().expect("in time");
        assert_eq!(pins.removable(9, now + IDLE_MAX / 8), 5);
        assert_eq!(pins.removable(9, now + IDLE_MAX / 4), 9);
        assert!(pin.touch().is_err());
    }

    #[test]
    fn pins_of_later_views_do_not_hold_back_what_was_compacted_before() {
        let (pins, now) = (Pins::default(), Instant::now());
        let mut held = pins.take(1, now, None);
        for compacted in 2..100 {
            // Simulate overlapping reads: each pin is taken before the previous one is dropped.
            held = pins.take(compacted, now, None);
            assert_eq!(pins.removable(compacted, now), compacted);
        }
        drop(held);
    }
}
