//! State of a component at one moment, as `k0s status components` shows it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Phase of a component's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The process runs and is not ready yet.
    Starting,
    Ready,
    /// The process has exited, and the supervisor is waiting before the restart.
    Backoff,
    /// The supervisor was asked to stop the component.
    Stopped,
    /// The component never became ready and is not started again, or it could not be killed. `reason` says which.
    Failed,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            State::Starting => "starting",
            State::Ready => "ready",
            State::Backoff => "backoff",
            State::Stopped => "stopped",
            State::Failed => "failed",
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComponentStatus {
    pub name: String,
    pub state: State,
    /// Pid of the main process while it runs.
    pub pid: Option<u32>,
    /// Number of times that the supervisor has started the process again.
    pub restarts: u32,
    /// When the current (or last) process was started.
    pub started_at_unix_seconds: Option<u64>,
    pub last_exit: Option<Exit>,
    /// Reason why the component is not ready, or no longer healthy: the probe's answer, or the error of its start.
    pub reason: Option<String>,
    /// The last answers of the component's probe, oldest first. Empty if the component has no probe.
    #[serde(default)]
    pub checks: Vec<Check>,
    /// The last lines of the component's output, oldest first, kept across restarts.
    pub last_log_lines: Vec<String>,
}

/// Number of probe answers that are kept for each component, as in upstream k0s.
const CHECKS_KEPT_MAX: usize = 3;

/// One answer of a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    pub at_unix_seconds: u64,
    /// The probe's error, or `None` if the component was healthy.
    pub error: Option<String>,
}

impl ComponentStatus {
    pub(super) fn note(&mut self, check: Check) {
        self.reason = check.error.clone();
        if self.checks.len() == CHECKS_KEPT_MAX {
            self.checks.remove(0);
        }
        self.checks.push(check);
    }
}

/// Exit status of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Exit {
    Code(i32),
    Signal(i32),
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Exit::Code(code) => write!(f, "exited with code {code}"),
            Exit::Signal(signal) => write!(f, "was killed by signal {signal}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_answers_of_a_probe_are_kept() {
        let mut status = ComponentStatus {
            name: "x".to_owned(),
            state: State::Ready,
            pid: None,
            restarts: 0,
            started_at_unix_seconds: None,
            last_exit: None,
            reason: None,
            checks: Vec::new(),
            last_log_lines: Vec::new(),
        };
        for second in 0..5 {
            let error = (second % 2 == 0).then(|| "shut".to_owned());
            status.note(Check { at_unix_seconds: second, error });
        }
        let seconds: Vec<u64> = status.checks.iter().map(|check| check.at_unix_seconds).collect();
        assert_eq!((seconds, status.reason.as_deref()), (vec![2, 3, 4], Some("shut")));
    }
}
