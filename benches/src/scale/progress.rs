//! Times out a wait when it makes no progress, instead of after a total time. So one limit fits every cluster size and machine.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::{Instant, sleep};

/// Longest time without progress. It is longer than an event's time to live, and than the two minutes until the first compaction.
const STALL_MAX: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_secs(2);
const REPORT_EVERY: Duration = Duration::from_secs(30);

pub struct Progress {
    subject: String,
    least: u64,
    advanced_at: Instant,
    reported_at: Option<Instant>,
}

impl Progress {
    /// `subject` names the things that are counted.
    pub fn of(subject: impl Into<String>) -> Self {
        Self { subject: subject.into(), least: u64::MAX, advanced_at: Instant::now(), reported_at: None }
    }

    /// Returns false if nothing remains. Otherwise pauses and returns true, and the caller should count again.
    ///
    /// # Errors
    /// If `remaining` has reached no new minimum for [`STALL_MAX`].
    pub async fn wait_for(&mut self, remaining: u64) -> Result<bool> {
        let now = Instant::now();
        if remaining == 0 || self.reported_at.is_none_or(|at| now - at >= REPORT_EVERY) {
            eprintln!("{}: {remaining} left", self.subject);
            self.reported_at = Some(now);
        }
        if remaining == 0 {
            return Ok(false);
        }
        self.record(remaining, now)?;
        sleep(POLL).await;
        Ok(true)
    }

    fn record(&mut self, remaining: u64, now: Instant) -> Result<()> {
        if remaining < self.least {
            (self.least, self.advanced_at) = (remaining, now);
        }
        let stalled = now - self.advanced_at > STALL_MAX;
        ensure!(!stalled, "{}: {remaining} left, and no progress for {STALL_MAX:?}", self.subject);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_minimum_is_progress() {
        let mut progress = Progress::of("pods");
        let start = Instant::now();
        progress.record(9, start).unwrap();
        progress.record(8, start + STALL_MAX * 2).unwrap();
        progress.record(9, start + STALL_MAX * 3).unwrap();
        assert!(progress.record(8, start + STALL_MAX * 3 + POLL).is_err());
    }
}
