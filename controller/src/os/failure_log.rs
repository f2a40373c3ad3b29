//! Logs the failures of a retry loop, without writing a warning for every attempt.
//!
//! `k0s status` shows a warning when the failures continue for minutes. Use `kubernetes::reconcile` instead if the status must
//! show failures sooner.

use std::fmt::Display;
use std::time::{Duration, Instant};

use worker::host::timed::RepeatedFailure;

/// Failures that last less than this time are logged only at debug level, because they are normal while a server restarts.
const QUIET_FOR: Duration = Duration::from_secs(10);
const REPEAT_EVERY: Duration = Duration::from_secs(300);

pub struct FailureLog {
    subject: String,
    /// When the next warning is due. `None` after a success.
    due: Option<Instant>,
    problem: RepeatedFailure,
}

impl FailureLog {
    /// `subject` begins each line, as in "cannot renew the lease".
    pub fn new(subject: impl Into<String>) -> FailureLog {
        FailureLog { subject: subject.into(), due: None, problem: RepeatedFailure::default() }
    }

    /// Logs an error and returns `None`, or returns the value of a success.
    pub fn note<T>(&mut self, result: Result<T, impl Display>) -> Option<T> {
        match &result {
            Ok(_) => self.problem.end(),
            Err(error) => self.problem.add(format!("{}: {error}", self.subject)),
        }
        match &result {
            Ok(_) => self.due = None,
            Err(error) if self.is_due(Instant::now()) => tracing::warn!("{}: {error}", self.subject),
            Err(error) => tracing::debug!("{}: {error}", self.subject),
        }
        result.ok()
    }

    fn is_due(&mut self, now: Instant) -> bool {
        let is_due = now >= *self.due.get_or_insert(now + QUIET_FOR);
        if is_due {
            self.due = Some(now + REPEAT_EVERY);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_logged_when_it_has_lasted_and_then_rarely() {
        let mut log = FailureLog::new("test");
        let start = Instant::now();
        let at = |log: &mut FailureLog, seconds| log.is_due(start + Duration::from_secs(seconds));
        assert_eq!(
            [0, 9, 10, 11, 310].map(|seconds| at(&mut log, seconds)),
            [false, false, true, false, true]
        );
        assert_eq!(log.note(Ok::<_, String>(1)), Some(1));
        assert!(!at(&mut log, 1000));
    }
}
