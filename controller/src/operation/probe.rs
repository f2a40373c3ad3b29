//! The probes of `k0s check` and their failures, in the format that machines of different releases store and exchange.

use std::fmt;

use serde::{Deserialize, Serialize};
use worker::status::detection;
use worker::status::problems::Problem;

/// The probes, in the order in which `k0s check` prints them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Probe {
    Status,
    Write,
    Api,
    Admission,
    Pod,
    PodToPod,
    Service,
    HostPort,
    Dns,
    Logs,
    Exec,
    SystemPods,
    Metrics,
    VirtualAddress,
    Clock,
    Certificates,
    Disk,
    /// Stands for the check as a whole. It appears only if something prevented the check from running.
    #[serde(other)]
    Check,
}

/// A probe that has failed. Machines of different releases exchange it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failed {
    pub probe: Probe,
    pub subject: String,
    /// Distinguishes several failures of one subject. It names a workload, or the subject of a problem that a machine reports.
    pub part: String,
    pub cause: String,
    /// The releases that would have found this failure. Only the machine that has run the check needs this field, to decide
    /// whether the failure counts against a new release.
    #[serde(skip)]
    pub detected_by: DetectedBy,
}

/// The releases that would have found a failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DetectedBy {
    /// Every release that has `k0s check`.
    #[default]
    All,
    /// The releases from this number on.
    Since(u32),
    /// Possibly only this release.
    Unknown,
}

impl DetectedBy {
    pub fn of(problem: &Problem) -> DetectedBy {
        match detection::first_release(problem) {
            Some(detection::FIRST) => DetectedBy::All,
            Some(number) => DetectedBy::Since(number),
            None => DetectedBy::Unknown,
        }
    }
}

impl Failed {
    pub fn of_cluster(probe: Probe, cause: impl Into<String>) -> Failed {
        Failed {
            probe,
            subject: String::new(),
            part: String::new(),
            cause: cause.into(),
            detected_by: DetectedBy::All,
        }
    }

    pub fn concerns(&self, machine: &str) -> bool {
        self.subject.split(" to ").any(|named| named == machine)
    }
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = if self.subject.is_empty() { String::new() } else { format!(" for {}", self.subject) };
        write!(
            f,
            "the probe {} fails{place}: {}",
            serde_json::json!(self.probe),
            self.cause.replace(char::is_control, " ")
        )
    }
}
