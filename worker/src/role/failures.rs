//! Logs the errors of an action that a loop repeats until it works.
//!
//! Such an action usually fails for a while during a start, and the node's readiness already reports an unreachable API. So each error is
//! logged at the level debug, and becomes a warning only when the action has kept failing. The status then shows the error, too.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use tower::BoxError;

use super::START_USUALLY_WITHIN;
use crate::host::causes::with_causes;
use crate::host::timed::RepeatedFailure;

const WARN_AFTER: Duration = START_USUALLY_WITHIN;
const WARN_AGAIN_EVERY: Duration = Duration::from_secs(600);

pub(super) struct Failures {
    /// Completes the sentence "cannot ...".
    action: &'static str,
    /// The time from which a failure is a warning. `None` if the last attempt succeeded.
    warn_from: Mutex<Option<Instant>>,
    problem: RepeatedFailure,
}

impl Failures {
    pub fn new(action: &'static str) -> Failures {
        Failures { action, warn_from: Mutex::new(None), problem: RepeatedFailure::default() }
    }

    /// Returns the value of a successful attempt, and logs the error of a failed one.
    pub fn note<T>(&self, attempt: Result<T, impl Into<BoxError>>) -> Option<T> {
        self.note_at(Instant::now(), attempt.map_err(Into::into))
    }

    /// Logs the error of a step that prepares the action. Such a step does not use [`Failures::note`], because its success does
    /// not mean that the action works.
    pub fn log(&self, error: impl Into<BoxError>) {
        self.note::<()>(Err(error));
    }

    fn note_at<T>(&self, now: Instant, attempt: Result<T, BoxError>) -> Option<T> {
        let mut warn_from = self.warn_from.lock().expect("no holder panics");
        let error = match attempt {
            Ok(value) => {
                *warn_from = None;
                self.problem.end();
                return Some(value);
            }
            Err(error) => with_causes(&*error),
        };
        self.problem.add(format!("cannot {}: {error}", self.action));
        if now < *warn_from.get_or_insert(now + WARN_AFTER) {
            tracing::debug!("cannot {}: {error}", self.action);
        } else {
            tracing::warn!("still cannot {}: {error}", self.action);
            *warn_from = Some(now + WARN_AGAIN_EVERY);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_a_lasting_failure_is_a_warning_and_that_is_repeated_rarely() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::DEBUG)
            .with_writer(log.reopen().unwrap());
        let subscriber = subscriber.without_time().with_target(false).with_ansi(false).finish();
        let failures = Failures::new("write");
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let fail_at = |seconds| {
            assert_eq!(failures.note_at::<()>(at(seconds), Err(format!("at {seconds}").into())), None)
        };
        tracing::subscriber::with_default(subscriber, || {
            [0, 119, 120, 719, 720].into_iter().for_each(fail_at);
            assert_eq!(failures.note_at(at(721), Ok(7)), Some(7));
            [2000, 2120].into_iter().for_each(fail_at);
        });
        assert_eq!(
            Vec::from_iter(fs::read_to_string(log.path()).unwrap().lines().map(str::trim)),
            [
                "DEBUG cannot write: at 0",
                "DEBUG cannot write: at 119",
                "WARN still cannot write: at 120",
                "DEBUG cannot write: at 719",
                "WARN still cannot write: at 720",
                "DEBUG cannot write: at 2000",
                "WARN still cannot write: at 2120",
            ]
        );
    }
}
