//! Problems that depend on time: work that is overdue, and an action that keeps failing.
//!
//! Invariant: a separate thread reports these problems, so they appear even if the work has blocked its task or the whole
//! runtime. Nothing here cancels or restarts any work.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, Once, PoisonError};
use std::time::{Duration, Instant};

use super::problems::{Reporter, Severity};

/// The subject under which a missed [`Deadline`] is reported.
pub(crate) const OVERDUE: &str = "overdue work";
/// The subject under which a [`RepeatedFailure`] is reported.
const REPEATED: &str = "repeated failure";
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// How long an action must keep failing before it is reported. Shorter failures are usual while k0s or a server starts.
const FAILING_FOR: Duration = Duration::from_secs(120);
/// An action counts as working again after this long without a failure. A success is not always recorded, because a watch
/// that works again may have no event to report.
const SERIES_ENDS_AFTER: Duration = Duration::from_secs(90);

static SCHEDULED: Mutex<BTreeMap<u64, Scheduled>> = Mutex::new(BTreeMap::new());

/// Reports a problem if this value is not dropped in time. A loop creates a deadline at the beginning of each round.
#[derive(Debug)]
#[must_use = "dropping a deadline meets it"]
pub struct Deadline {
    _key: Key,
}

/// Reports a problem while an action has kept failing for two minutes.
#[derive(Debug, Default)]
pub struct RepeatedFailure(Key);

/// Identifies an entry of [`SCHEDULED`], and removes the entry when it is dropped.
#[derive(Debug)]
struct Key(u64);

/// A problem that is scheduled to begin at a certain time, and possibly to end at a later time.
struct Scheduled {
    subject: &'static str,
    severity: Severity,
    message: String,
    remedy: &'static str,
    from: Instant,
    until: Option<Instant>,
    /// Exists once the problem has been reported.
    reporter: Option<Reporter>,
}

impl Deadline {
    /// `work` names the work in the problem's message, where it is the subject of the sentence. Example: "the check of the disks".
    pub fn new(work: impl Display, within: Duration) -> Deadline {
        let key = Key::default();
        // A limit beyond the range of the clock is never reached.
        if let Some(from) = Instant::now().checked_add(within) {
            let problem = Scheduled {
                subject: OVERDUE,
                severity: Severity::Error,
                message: format!("{work} has not finished within {} s", within.as_secs()),
                remedy: "look for a disk or a network file system that hangs (`dmesg`); \
                         otherwise run `k0s support-bundle` for a bug report, and restart k0s",
                from,
                until: None,
                reporter: None,
            };
            scheduled().insert(key.0, problem);
        }
        Deadline { _key: key }
    }
}

impl RepeatedFailure {
    /// Records a failure. The problem keeps the message that it had when it was first reported.
    pub fn add(&self, message: String) {
        self.add_at(Instant::now(), message);
    }

    /// Records a success.
    pub fn end(&self) {
        scheduled().remove(&self.0.0);
    }

    fn add_at(&self, now: Instant, message: String) {
        let mut all = scheduled();
        let problem = all.entry(self.0.0).or_insert_with(|| Scheduled {
            subject: REPEATED,
            severity: Severity::Warning,
            message: String::new(),
            remedy: "k0s keeps trying; see `k0s logs k0s`",
            from: now + FAILING_FOR,
            until: None,
            reporter: None,
        });
        problem.message = message;
        problem.until = Some(now + SERIES_ENDS_AFTER);
    }
}

impl Default for Key {
    fn default() -> Key {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        static THREAD: Once = Once::new();
        THREAD.call_once(|| {
            if let Err(error) = std::thread::Builder::new().name("deadlines".to_owned()).spawn(follow) {
                tracing::error!(
                    "k0s will not report operations that hang, because it cannot start a thread: {error}"
                );
            }
        });
        Key(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

impl Drop for Key {
    fn drop(&mut self) {
        scheduled().remove(&self.0);
    }
}

impl Scheduled {
    /// Reports the problem once `from` is reached. Returns false once `until` has passed.
    fn update(&mut self, now: Instant) -> bool {
        let is_over = self.until.is_some_and(|until| until <= now);
        // Repeated failures are reported only if the last failure occurred at or after `from`.
        let begins = self.until.map_or(now, |until| until - SERIES_ENDS_AFTER) >= self.from;
        if begins && !is_over && self.reporter.is_none() {
            let reporter = self.reporter.insert(Reporter::new(self.subject));
            reporter.report(self.severity, &self.message, self.remedy);
        }
        !is_over
    }
}

impl Drop for Scheduled {
    fn drop(&mut self) {
        self.reporter.iter().for_each(Reporter::resolve);
    }
}

fn scheduled() -> MutexGuard<'static, BTreeMap<u64, Scheduled>> {
    SCHEDULED.lock().unwrap_or_else(PoisonError::into_inner)
}

fn follow() {
    loop {
        std::thread::sleep(LOOK_EVERY);
        let now = Instant::now();
        scheduled().retain(|_, problem| problem.update(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::problems;

    fn is_shown(start: &str) -> bool {
        problems::current().iter().any(|problem| problem.to_string().starts_with(start))
    }

    #[tokio::test]
    async fn work_that_blocks_its_runtime_is_reported_until_it_finishes() {
        const LATE: &str = "overdue work: the late work has not finished within 0 s";
        let _punctual = Deadline::new("the punctual work", Duration::from_secs(3600));
        let _endless = Deadline::new("the endless work", Duration::MAX);
        let late = Deadline::new("the late work", Duration::ZERO);
        let begun = Instant::now();
        while !is_shown(LATE) {
            assert!(begun.elapsed() < 20 * LOOK_EVERY, "it is not reported");
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(!is_shown("overdue work: the punctual") && !is_shown("overdue work: the endless"));
        drop(late);
        assert!(!is_shown(LATE));
    }

    #[test]
    fn only_failures_that_go_on_are_reported() {
        let failure = RepeatedFailure::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let fail_at = |seconds| failure.add_at(at(seconds), "cannot test".to_owned());
        let is_shown_at = |seconds| {
            scheduled().retain(|key, problem| *key != failure.0.0 || problem.update(at(seconds)));
            is_shown("repeated failure: cannot test")
        };
        [0, 60].into_iter().for_each(fail_at);
        assert!(!is_shown_at(125), "it has failed for only a minute");
        fail_at(130);
        assert_eq!([131, 219, 220].map(is_shown_at), [true, true, false]);
        fail_at(300);
        assert!(!is_shown_at(301), "a new series has begun");
        [360, 420].into_iter().for_each(fail_at);
        assert!(is_shown_at(421));
        failure.end();
        assert!(!is_shown_at(422));
    }
}
