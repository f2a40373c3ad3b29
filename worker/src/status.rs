//! The documents that a running k0s sends over its status socket, and their JSON.
//!
//! Invariant: keys and shapes are upstream's (`GET /status`, `GET /components?maxCount=N`), because k0sctl and scripts read
//! them. Our own fields have names of their own. `server` and `client` use these types.

pub mod client;
mod connection;
#[doc(hidden)]
pub mod detection;
pub(crate) mod refresh;
#[doc(hidden)]
pub mod report;
pub mod server;

pub use crate::host::problems;

use std::collections::BTreeMap;

use crate::supervise::ComponentStatus;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use crate::host::instance::K0sVars;
use crate::host::problems::rfc3339;

/// The whole reply to `/status`. Newer fields go here, because adding a field to the public [`Status`] would break its API.
#[doc(hidden)]
#[derive(Debug, Serialize, Deserialize)]
pub struct Extended {
    #[serde(flatten)]
    pub status: Status,
    /// Maps each virtual IP to the address of the machine that holds it.
    #[serde(rename = "VirtualAddresses", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub holders: BTreeMap<String, String>,
    #[serde(rename = "BackupReach", default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Reach>,
}

/// The range of times, in RFC 3339, to which the cluster can be restored from its scheduled backups.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Reach {
    /// Host name of the controller that writes the backups.
    pub writer: String,
    pub oldest: String,
    pub newest: String,
    /// True if every change is backed up continuously.
    #[serde(rename = "Continuous")]
    pub is_continuous: bool,
    /// Start and end of the most recent gap in the backups. The cluster cannot be restored to a time in that gap.
    pub last_gap: Option<[String; 2]>,
    /// Start and end of the last interval in which no controller sent changes to the backup target. The changes were sent later.
    pub last_pause: Option<[String; 2]>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Status {
    pub version: String,
    pub pid: u32,
    #[serde(rename = "PPid")]
    pub parent_pid: u32,
    pub role: String,
    /// These three are always empty, as in upstream.
    pub sys_init: String,
    pub stub_file: String,
    pub output: String,
    /// True if this node runs pods.
    pub workloads: bool,
    pub single_node: bool,
    pub args: Vec<String>,
    #[serde(rename = "WorkerToAPIConnectionStatus")]
    pub worker_to_api: ConnectionStatus,
    pub cluster_config: serde_json::Value,
    #[serde(rename = "K0sVars")]
    pub k0s_vars: K0sVars,
    /// Not in upstream: the database that holds the cluster's state, if the controllers share such a database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database: Option<Database>,
    /// Not in upstream: true if the start is complete and no problem prevents readiness. Absent from the status of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<bool>,
    /// Not in upstream: the current problems, the most severe first.
    #[serde(default)]
    pub problems: Vec<problems::Problem>,
    /// Not in upstream: the datastore of a controller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datastore: Option<Datastore>,
    /// Not in upstream: present on a controller with scheduled backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Backup>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Backup {
    /// Time of the newest archive in the backup target, in RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_archive: Option<String>,
    /// Age of the oldest change that the backup target lacks. Absent unless this controller sends the changes to the target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_seconds: Option<u64>,
}

/// The state of a controller's datastore. Absent fields are currently unknown, or do not apply to this kind of datastore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Datastore {
    pub kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// `leader`, `follower` or `learner`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// Entries of the leader's log that this member has not applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_entries: Option<u64>,
    pub alarms: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Database {
    /// Kind, name and address of the database, but neither user nor password.
    pub name: String,
    /// Duration of the last round trip. Absent if the database was not reached yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latency_seconds: Option<f64>,
    /// How long a change by another controller has been waiting to be applied on this controller.
    pub lag_seconds: f64,
    /// The current error. Absent if the database answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ConnectionStatus {
    pub message: String,
    pub success: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Components {
    pub health_probes: BTreeMap<String, Vec<HealthProbe>>,
    pub events: BTreeMap<String, Vec<Event>>,
    /// Not in upstream: everything that the supervisor knows about each component, in the order in which they start.
    #[serde(default)]
    pub components: Vec<ComponentStatus>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthProbe {
    pub component: String,
    /// RFC 3339.
    pub at: String,
    /// The probe's error, or `null` if the component was healthy.
    pub error: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// RFC 3339.
    pub at: String,
    pub message: String,
    pub payload: serde_json::Value,
}

impl Components {
    /// Contains the last `entries_max` probes of each component, and its last event.
    pub fn new(components: Vec<ComponentStatus>, now: OffsetDateTime, entries_max: usize) -> Components {
        let mut answer = Components::default();
        for status in components.iter().filter(|_| entries_max > 0) {
            let probes: Vec<HealthProbe> = status
                .checks
                .iter()
                .skip(status.checks.len().saturating_sub(entries_max))
                .map(|check| HealthProbe {
                    component: status.name.clone(),
                    at: rfc3339(at(check.at_unix_seconds).unwrap_or(now)),
                    error: check.error.clone(),
                })
                .collect();
            if !probes.is_empty() {
                answer.health_probes.insert(status.name.clone(), probes);
            }
            if let Some(event) = restart_event(status, now) {
                answer.events.insert(status.name.clone(), vec![event]);
            }
        }
        answer.components = components;
        answer
    }
}

/// An event for a component that was restarted.
fn restart_event(status: &ComponentStatus, now: OffsetDateTime) -> Option<Event> {
    let exit = status.last_exit?;
    let at = status.started_at_unix_seconds.and_then(at).unwrap_or(now);
    let payload = serde_json::json!({"restarts": status.restarts, "lastExit": exit});
    Some(Event { at: rfc3339(at), message: format!("{exit}; restarts: {}", status.restarts), payload })
}

fn at(unix_seconds: u64) -> Option<OffsetDateTime> {
    OffsetDateTime::from_unix_timestamp(i64::try_from(unix_seconds).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervise::{Check, Exit, State};

    #[test]
    fn components_report_what_their_probes_said_and_the_last_restart() {
        let check = |at_unix_seconds: u64, error: Option<&str>| Check {
            at_unix_seconds,
            error: error.map(str::to_owned),
        };
        let restarted = ComponentStatus {
            name: "kube-apiserver".into(),
            state: State::Ready,
            pid: Some(7),
            restarts: 2,
            started_at_unix_seconds: Some(1_800_000_000),
            last_exit: Some(Exit::Signal(9)),
            reason: None,
            checks: vec![
                check(1_800_000_010, None),
                check(1_800_000_020, Some("no answer")),
                check(1_800_000_030, None),
            ],
            last_log_lines: vec!["bye".into()],
        };
        let unasked = ComponentStatus {
            name: "kube-scheduler".into(),
            last_exit: None,
            checks: Vec::new(),
            ..restarted.clone()
        };
        let now = OffsetDateTime::from_unix_timestamp(1_800_000_060).unwrap();
        let json = |entries_max| {
            let components = Components::new(vec![restarted.clone(), unasked.clone()], now, entries_max);
            serde_json::to_value(components).unwrap()
        };
        assert_eq!(
            json(2)["healthProbes"],
            serde_json::json!({"kube-apiserver": [
                {"component": "kube-apiserver", "at": "2027-01-15T08:00:20Z", "error": "no answer"},
                {"component": "kube-apiserver", "at": "2027-01-15T08:00:30Z", "error": null},
            ]})
        );
        assert_eq!(json(0)["healthProbes"], serde_json::json!({}));
        let event = &json(1)["events"]["kube-apiserver"][0];
        assert_eq!(event["at"], "2027-01-15T08:00:00Z");
        assert_eq!(event["message"], "was killed by signal 9; restarts: 2");
        assert!(json(1)["events"]["kube-scheduler"].is_null());
    }
}
