//! Waiting for a condition. Tests wait for progress, never for a fixed time.

use std::time::{Duration, Instant};

/// Time limit for anything that should take a few seconds. It is so long because five nodes that start on two
/// busy cores need a minute and a half.
pub const PATIENCE: Duration = Duration::from_secs(240);
/// The pause between polls doubles from `PAUSE_FIRST` to `PAUSE_MAX`, so quick events are seen soon and long waits are cheap.
const PAUSE_FIRST: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// After a costly poll, such as a run of kubectl, the pause is twice as long as the poll took, up to this limit. Otherwise the
/// polling would use a whole core, and slow down the programs that the test waits for.
const PAUSE_AFTER_COSTLY_MAX: Duration = Duration::from_secs(1);

/// Calls `ask` repeatedly until it returns `Some`.
///
/// # Panics
/// After [`PATIENCE`]. The message includes `what`, which describes the awaited event.
pub fn until<T>(what: &str, mut ask: impl FnMut() -> Option<T>) -> T {
    let mut pauses = Pauses::new();
    loop {
        if let Some(answer) = ask() {
            return answer;
        }
        std::thread::sleep(pauses.next(what));
    }
}

/// [`until`] for asynchronous tests.
pub async fn until_async<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let mut pauses = Pauses::new();
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        tokio::time::sleep(pauses.next(what)).await;
    }
}

struct Pauses {
    started: Instant,
    /// Time at which the last pause ended.
    asked: Instant,
    next: Duration,
}

impl Pauses {
    fn new() -> Pauses {
        let now = Instant::now();
        Pauses { started: now, asked: now, next: PAUSE_FIRST }
    }

    fn next(&mut self, what: &str) -> Duration {
        assert!(self.started.elapsed() < PATIENCE, "waited {PATIENCE:?} for {what}");
        let pause = self.next.max(PAUSE_AFTER_COSTLY_MAX.min(2 * self.asked.elapsed()));
        self.next = PAUSE_MAX.min(2 * self.next);
        self.asked = Instant::now() + pause;
        pause
    }
}
