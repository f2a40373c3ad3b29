//! State of the connection to the database, for the people who operate it.
//!
//! `follow` records here whether the database answers, and the driver records whether writes commit. An embedding program keeps
//! a clone of `Health` and can ask for a report at any time, even while the store is still being opened.

use super::failure::Failure;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A write that has waited this long counts as an outage. A normal wait for another process's lock (see `turn`) is shorter.
const STALLED_AFTER: Duration = Duration::from_secs(4);
/// Time for which a successful commit counts as evidence that writes work.
const PROVEN_FOR: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(5);

#[derive(Clone, Debug, Default)]
pub struct Health(Arc<Mutex<Observed>>);

#[derive(Debug, Default)]
struct Observed {
    /// Duration of the last round trip, or `None` before the first one.
    latency: Option<Duration>,
    /// The time at which the pending query was sent, if there is one.
    asked: Option<Instant>,
    outage: Option<Outage>,
    /// The time at which the write in flight began, if there is one.
    writing: Option<Instant>,
    committed: Option<Instant>,
    /// An outage of writes. Only a successful commit ends it.
    write_outage: Option<Outage>,
    /// The database's own description of what it is waiting for.
    wait: Option<String>,
    /// Set while this process knows of another process's batch that is not yet visible to readers here. It holds the time at
    /// which the batch was first seen.
    behind_since: Option<Instant>,
}

#[derive(Clone, Debug)]
struct Outage {
    since: Instant,
    reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthReport {
    /// Duration of the last round trip, or of the pending round trip if that has already taken longer. `None` if the database was
    /// never reached.
    pub latency: Option<Duration>,
    /// How long this process has known of another process's change that is not yet visible to readers here.
    pub lag: Duration,
    /// `None`: the database answers and commits.
    pub outage: Option<OutageReport>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutageReport {
    pub duration: Duration,
    /// The text contains neither the name of the database nor its password.
    pub reason: String,
}

/// Two `Health` values are equal if they belong to the same store.
impl PartialEq for Health {
    fn eq(&self, other: &Health) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Health {
    pub fn report(&self) -> HealthReport {
        let observed = self.observed();
        let waiting = observed.asked.map(|asked| asked.elapsed()).unwrap_or_default();
        let stalled = observed.writing.filter(|since| since.elapsed() >= STALLED_AFTER);
        let stalled =
            stalled.map(|since| Outage { since, reason: "a write is taking too long to commit".to_owned() });
        let wait = observed.wait.as_ref().map(|wait| format!("; {wait}")).unwrap_or_default();
        HealthReport {
            latency: observed.latency.map(|last| last.max(waiting)),
            lag: observed.behind_since.map(|since| since.elapsed()).unwrap_or_default(),
            outage: observed.outage.as_ref().or(observed.write_outage.as_ref()).or(stalled.as_ref()).map(
                |outage| OutageReport {
                    duration: outage.since.elapsed(),
                    reason: outage.reason.clone() + &wait,
                },
            ),
        }
    }

    pub(super) fn asked(&self) {
        self.observed().asked = Some(Instant::now());
    }

    pub(super) fn answered(&self) {
        let mut observed = self.observed();
        observed.latency = observed.asked.take().map(|asked| asked.elapsed());
        observed.outage = None;
    }

    pub(super) fn failed(&self, failure: &Failure) {
        let mut observed = self.observed();
        observed.asked = None;
        prolong(&mut observed.outage, failure);
    }

    /// Runs statements that may wait for a lock or a commit.
    pub(super) async fn writing<T>(&self, statements: impl Future<Output = T>) -> T {
        self.observed().writing = Some(Instant::now());
        let outcome = statements.await;
        self.observed().writing = None;
        outcome
    }

    pub(super) fn writing_for(&self) -> Duration {
        self.observed().writing.map(|since| since.elapsed()).unwrap_or_default()
    }

    pub(super) fn write_failed(&self, failure: &Failure) {
        prolong(&mut self.observed().write_outage, failure);
    }

    pub(super) fn committed(&self) {
        let mut observed = self.observed();
        (observed.committed, observed.write_outage, observed.wait) = (Some(Instant::now()), None, None);
    }

    /// Records what the database is waiting for. Returns true if that has changed.
    pub(super) fn waits(&self, wait: &str) -> bool {
        self.observed().wait.replace(wait.to_owned()).as_deref() != Some(wait)
    }

    /// Waits until there is a recent commit or an outage. If there is neither when this function is called, it calls `probe` once
    /// to request a test write.
    pub(super) async fn confirm_writes(&self, probe: impl FnOnce()) -> Result<(), String> {
        let mut probe = Some(probe);
        loop {
            if let Some(outage) = self.report().outage {
                return Err(outage.reason);
            }
            if self.observed().committed.is_some_and(|at| at.elapsed() < PROVEN_FOR) {
                return Ok(());
            }
            probe.take().into_iter().for_each(|probe| probe());
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    pub(super) fn is_behind(&self) {
        self.observed().behind_since.get_or_insert_with(Instant::now);
    }

    /// Records that all batches seen so far are published. Returns how long this process was behind.
    pub(super) fn caught_up(&self) -> Option<Duration> {
        self.observed().behind_since.take().map(|since| since.elapsed())
    }

    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.0.lock().expect("no holder of the observations panics")
    }
}

fn prolong(outage: &mut Option<Outage>, failure: &Failure) {
    let since = outage.as_ref().map_or_else(Instant::now, |outage| outage.since);
    *outage = Some(Outage { since, reason: failure.reason.clone() });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_lasts_from_the_first_failure_to_the_next_answer() {
        let health = Health::default();
        assert_eq!(health.report(), HealthReport { latency: None, lag: Duration::ZERO, outage: None });
        let failed = |reason: &str| {
            health.asked();
            health.failed(&Failure::refused(&"a database", reason.to_owned()));
            health.report().outage.expect("it has failed")
        };
        let (first, second) = (failed("starting up"), failed("recovering"));
        assert!(second.reason == "recovering" && second.duration >= first.duration);
        health.asked();
        assert_eq!(health.report().latency, None, "it was never reached");
        health.answered();
        let report = health.report();
        assert!(report.outage.is_none() && report.latency.is_some());
        health.asked();
        let waiting = health.report().latency;
        assert!(waiting >= report.latency, "a question that is not answered counts");
    }

    #[test]
    fn lag_grows_until_everything_is_published() {
        let health = Health::default();
        health.is_behind();
        let lag = health.report().lag;
        health.is_behind();
        assert!(health.report().lag >= lag, "the first missing change counts");
        assert!(health.caught_up().is_some() && health.caught_up().is_none());
        assert_eq!(health.report().lag, Duration::ZERO);
    }
}
