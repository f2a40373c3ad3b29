//! Failures of reconcilers (parts), and the rule for showing them in the status. A lasting failure is shown at once, and a
//! transient failure after [`QUIET_FOR`].

use std::time::Duration;

use backoff::Backoff;
use tokio::time::Instant;
use worker::status::problems::{Reporter, Severity};

use super::api;

const QUIET_FOR: Duration = Duration::from_secs(10);
pub const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
/// The status shows at most this many problems and this many failures for one reconciler (part). Failed steps that are not shown
/// are still retried.
pub const SHOWN_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// A fact is missing until a watch delivers it. When `observe` returns this, it is not a failure: the part just waits.
    #[error("the cluster's state is not known yet")]
    Unknown,
    /// A failure that usually goes away by itself: a conflict, or a server that is starting, busy or not answering.
    #[error("{0}")]
    Transient(String),
    /// A failure that persists until someone changes something, such as a request that the API rejects.
    #[error("{0}")]
    Lasting(String),
}

impl Failure {
    pub(super) fn is_shown(&self, lasted: Duration) -> bool {
        matches!(self, Failure::Lasting(_)) || lasted >= QUIET_FOR
    }
}

impl From<kube::Error> for Failure {
    fn from(error: kube::Error) -> Failure {
        match &error {
            // 401 and 404 are transient, because a new API server learns its tokens and creates its namespaces shortly after
            // it is ready.
            kube::Error::Api(status) if !matches!(status.code, 401 | 404 | 409 | 410 | 429 | 500..) => {
                Failure::Lasting(api::reason(&error))
            }
            _ => Failure::Transient(api::reason(&error)),
        }
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Failure {
        match error.kind() {
            std::io::ErrorKind::InvalidData => Failure::Lasting(error.to_string()),
            _ => Failure::Transient(error.to_string()),
        }
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Failure {
        Failure::Lasting(message)
    }
}

pub trait Describe<T> {
    /// Puts `text` and a colon before the failure's message.
    fn describe(self, text: &str) -> Result<T, Failure>;
}

impl<T, E: Into<Failure>> Describe<T> for Result<T, E> {
    fn describe(self, text: &str) -> Result<T, Failure> {
        self.map_err(|error| match error.into() {
            Failure::Unknown => Failure::Unknown,
            Failure::Transient(reason) => Failure::Transient(format!("{text}: {reason}")),
            Failure::Lasting(reason) => Failure::Lasting(format!("{text}: {reason}")),
        })
    }
}

/// The thing that a step or a problem is about, as `k0s status` shows it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    pub(super) name: String,
    pub(super) key: String,
    pub(super) severity: Severity,
    pub(super) remedy: String,
}

impl Subject {
    pub fn new(severity: Severity, name: impl Into<String>) -> Subject {
        Subject { name: name.into(), key: String::new(), severity, remedy: String::new() }
    }

    pub fn warning(name: impl Into<String>) -> Subject {
        Subject::new(Severity::Warning, name)
    }

    pub fn error(name: impl Into<String>) -> Subject {
        Subject::new(Severity::Error, name)
    }

    pub fn remedy(self, remedy: impl Into<String>) -> Subject {
        Subject { remedy: remedy.into(), ..self }
    }

    /// Distinguishes subjects that have the same name, so that their steps do not wait for each other.
    pub fn key(self, key: impl Into<String>) -> Subject {
        Subject { key: key.into(), ..self }
    }
}

/// The consecutive failures of one subject.
pub struct Streak {
    subject: Subject,
    reporter: Reporter,
    /// Beginning of the first attempt that failed.
    pub since: Option<Instant>,
    pub retry: Backoff,
}

impl Streak {
    pub fn new(subject: Subject, retry: Backoff) -> Streak {
        Streak { reporter: Reporter::new(&subject.name), subject, since: None, retry }
    }

    /// Records a failure, and returns the pause before the next attempt.
    pub fn add(&mut self, failure: &Failure, begun: Instant) -> Duration {
        match failure.is_shown(self.since.get_or_insert(begun).elapsed()) {
            true => self.reporter.report(self.subject.severity, failure.to_string(), &self.subject.remedy),
            false => tracing::debug!("{}: {failure}", self.subject.name),
        }
        self.retry.next_pause()
    }

    pub fn end(&mut self) {
        self.since = None;
        self.retry.reset();
        self.reporter.resolve();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_shown_at_once_and_any_other_failure_when_it_has_lasted() {
        for (code, is_refusal) in
            [(400, true), (403, true), (422, true), (404, false), (409, false), (429, false), (503, false)]
        {
            let failure =
                Failure::from(kube::Error::Api(Box::new(kube::core::Status { code, ..Default::default() })));
            assert_eq!(
                [Duration::ZERO, QUIET_FOR].map(|lasted| failure.is_shown(lasted)),
                [is_refusal, true],
                "{code}"
            );
        }
    }
}
