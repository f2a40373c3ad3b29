//! Current problems of this k0s process: what is wrong now, and what the operator can do about it.
//!
//! The log says what has happened, while this list says what is still wrong. `k0s status` shows it. Like the log, it is global to
//! the process.
//!
//! Invariant: a problem is logged only when it appears, changes or is resolved, and it disappears when its [`Reporter`] is
//! dropped.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::watch;

/// Longer messages are cut off: they may quote the reply of another program.
const MESSAGE_BYTES_MAX: usize = 2048;

/// The current problems, keyed by the number of their reporter.
static CURRENT: LazyLock<watch::Sender<BTreeMap<u64, Problem>>> = LazyLock::new(Default::default);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Problem {
    /// The part that has the problem, such as `stack web`.
    pub subject: String,
    pub severity: Severity,
    /// Describes the problem and its likely cause.
    pub message: String,
    /// The action that the operator should take. Empty if the message already says so, or if waiting is enough.
    pub remedy: String,
    /// The time since which the subject has had a problem without interruption, in RFC 3339 format.
    pub since: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Severity {
    /// This machine is not ready, and will not be until the cause is gone.
    NotReady,
    /// This machine is not ready yet, as is usual during a start.
    Waiting,
    /// One feature does not work, but everything else does.
    Error,
    /// Everything works, but something was ignored or will stop working.
    Warning,
}

/// Reports the problem of one subject (a part of k0s or of the cluster). A subject has at most one problem at a time. Dropping the
/// reporter removes the problem without logging.
#[derive(Debug)]
pub struct Reporter {
    number: u64,
    subject: String,
}

impl Severity {
    pub fn prevents_readiness(self) -> bool {
        matches!(self, Severity::NotReady | Severity::Waiting)
    }
}

impl Reporter {
    pub fn new(subject: impl Into<String>) -> Reporter {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Reporter { number: NEXT.fetch_add(1, Ordering::Relaxed), subject: subject.into() }
    }

    /// Sets the subject's problem, and logs it as `subject: message; remedy` unless it is the same as before. Neither text may contain a
    /// secret, or a number that changes at each call.
    pub fn report(&self, severity: Severity, message: impl Into<String>, remedy: impl Into<String>) {
        let mut message = message.into();
        let remedy = remedy.into();
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        let since = rfc3339(OffsetDateTime::now_utc().truncate_to_second());
        let mut problem = Problem { subject: self.subject.clone(), severity, message, remedy, since };
        let is_new = CURRENT.send_if_modified(|current| {
            if let Some(last) = current.get(&self.number) {
                problem.since.clone_from(&last.since);
            }
            current.insert(self.number, problem.clone()).as_ref() != Some(&problem)
        });
        match severity {
            _ if !is_new => {}
            Severity::Waiting => tracing::info!("{problem}"),
            Severity::Warning => tracing::warn!("{problem}"),
            Severity::NotReady | Severity::Error => tracing::error!("{problem}"),
        }
    }

    /// Reports the message as a problem, or resolves the problem if the message is `None`.
    #[doc(hidden)]
    pub fn show(&self, severity: Severity, message: Option<String>, remedy: &str) {
        match message {
            Some(message) => self.report(severity, message, remedy),
            None => self.resolve(),
        }
    }

    /// Ends the subject's problem, if it has one.
    pub fn resolve(&self) {
        if self.withdraw().is_some_and(|problem| problem.severity != Severity::Waiting) {
            tracing::info!("{}: the problem is resolved", self.subject);
        }
    }

    fn withdraw(&self) -> Option<Problem> {
        let mut withdrawn = None;
        CURRENT.send_if_modified(|current| {
            withdrawn = current.remove(&self.number);
            withdrawn.is_some()
        });
        withdrawn
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Problem { subject, message, remedy, .. } = self;
        match remedy.is_empty() {
            true => write!(f, "{subject}: {message}"),
            false => write!(f, "{subject}: {message}; {remedy}"),
        }
    }
}

/// All problems, the most severe first.
pub fn current() -> Vec<Problem> {
    let mut problems: Vec<Problem> = CURRENT.borrow().values().cloned().collect();
    problems.sort_by_key(|problem| problem.severity);
    problems
}

/// Waits until no problem keeps this machine from being ready.
pub async fn until_ready() {
    let mut current = CURRENT.subscribe();
    let ready = current.wait_for(|all| !all.values().any(|problem| problem.severity.prevents_readiness()));
    ready.await.map(drop).expect("the sender is never dropped");
}

pub(crate) fn rfc3339(time: OffsetDateTime) -> String {
    time.format(&Rfc3339).expect("years of this era can be written")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_lasts_until_it_is_resolved_or_its_reporter_is_gone() {
        let of_test = || current().into_iter().filter(|problem| problem.subject.starts_with("test "));
        let listed = || of_test().map(|problem| problem.to_string()).collect::<Vec<_>>();
        let disk = Reporter::new("test disk");
        let stack = Reporter::new("test stack");
        disk.report(Severity::Warning, "is nearly full", "free some space");
        stack.report(Severity::Error, "a is refused", "");
        stack.report(Severity::Error, "b is refused", "");
        assert_eq!(listed(), ["test stack: b is refused", "test disk: is nearly full; free some space"]);
        stack.resolve();
        assert_eq!(listed().len(), 1);
        drop(disk);
        assert!(listed().is_empty());
    }
}
