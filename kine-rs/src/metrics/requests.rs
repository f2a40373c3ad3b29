//! Durations of requests and commands by kind, measured as in etcd: from arrival to reply, and while a command is applied.
//!
//! The handles for a kind are looked up at its first use. Each request costs two clock readings and one histogram update.

use super::describe;
use super::{Metrics, counter, histogram_opts, register};
use crate::apply::{ApplyError, Command, Reply};
use crate::auth::AccountChange;
use prometheus::{Histogram, HistogramVec, IntCounter, Registry};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// etcd's histogram buckets: 1 ms to 8 s for requests, and 0.1 ms to 52 s for applying commands.
const REQUEST_BUCKETS: (f64, f64, usize) = (0.001, 2.0, 14);
const APPLY_BUCKETS: (f64, f64, usize) = (0.0001, 2.0, 20);

/// Kinds of requests, named as in etcd's labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Range,
    ReadonlyTxn,
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    LeaseCheckpoint,
    Alarm,
    Authenticate,
    AuthEnable,
    AuthDisable,
    AuthUserAdd,
    AuthUserDelete,
    AuthUserChangePassword,
    AuthUserGrantRole,
    AuthUserRevokeRole,
    AuthRoleAdd,
    AuthRoleDelete,
    AuthRoleGrantPermission,
    AuthRoleRevokePermission,
    DowngradeInfoSet,
}

const KINDS: usize = Kind::DowngradeInfoSet as usize + 1;

impl Kind {
    /// Returns the kind of a command, or `None` for a membership change, which etcd does not time.
    pub fn of(command: &Command) -> Option<Kind> {
        Some(match command {
            Command::PeerUrls(_) => return None,
            Command::Put(_) => Kind::Put,
            Command::DeleteRange(_) => Kind::DeleteRange,
            Command::Txn(_) => Kind::Txn,
            Command::Compact { .. } => Kind::Compaction,
            Command::LeaseGrant { .. } => Kind::LeaseGrant,
            Command::LeaseRevoke { .. } | Command::LeaseExpire { .. } => Kind::LeaseRevoke,
            Command::LeaseCheckpoint(_) => Kind::LeaseCheckpoint,
            Command::Alarm(_) => Kind::Alarm,
            Command::Authenticate { .. } => Kind::Authenticate,
            Command::Downgrade { .. } => Kind::DowngradeInfoSet,
            Command::Accounts(change) => match change {
                AccountChange::Enable => Kind::AuthEnable,
                AccountChange::Disable => Kind::AuthDisable,
                AccountChange::AddUser { .. } => Kind::AuthUserAdd,
                AccountChange::DeleteUser { .. } => Kind::AuthUserDelete,
                AccountChange::ChangePassword { .. } => Kind::AuthUserChangePassword,
                AccountChange::GrantRole { .. } => Kind::AuthUserGrantRole,
                AccountChange::RevokeRole { .. } => Kind::AuthUserRevokeRole,
                AccountChange::AddRole { .. } => Kind::AuthRoleAdd,
                AccountChange::DeleteRole { .. } => Kind::AuthRoleDelete,
                AccountChange::GrantPermission { .. } => Kind::AuthRoleGrantPermission,
                AccountChange::RevokePermission { .. } => Kind::AuthRoleRevokePermission,
            },
        })
    }
}

/// A histogram for each kind and outcome.
struct Durations {
    family: HistogramVec,
    /// Value of the label `version`, if the metric has that label. This label comes before the label for the kind.
    version: Option<&'static str>,
    cells: [[OnceLock<Histogram>; 2]; KINDS],
}

impl Durations {
    fn new(family: HistogramVec, version: Option<&'static str>) -> Self {
        Durations { family, version, cells: Default::default() }
    }

    fn observe(&self, kind: Kind, success: bool, took: Duration) {
        let resolve = || {
            let kind = format!("{kind:?}");
            let outcome = if success { "true" } else { "false" };
            let labels: Vec<&str> = self.version.into_iter().chain([kind.as_str(), outcome]).collect();
            self.family.with_label_values(&labels)
        };
        let cell = &self.cells[kind as usize][usize::from(success)];
        cell.get_or_init(resolve).observe(took.as_secs_f64());
    }
}

pub struct Requests {
    served: Durations,
    applied: Durations,
    ranges: [Histogram; 2],
    slow_applies: IntCounter,
}

impl Requests {
    pub(super) fn new(registry: &Registry) -> Self {
        let family = |name, help, buckets, labels: &[&str]| {
            let family = HistogramVec::new(histogram_opts(name, help, buckets), labels);
            register(registry, family.expect("the names are valid"))
        };
        let served = family(
            "etcd_server_request_duration_seconds",
            "Time until a request was answered, by its kind",
            REQUEST_BUCKETS,
            &["type", "success"],
        );
        let applied = family(
            "etcd_server_apply_duration_seconds",
            "Time to apply a command, by its kind",
            APPLY_BUCKETS,
            &["version", "op", "success"],
        );
        let ranges =
            family("etcd_server_range_duration_seconds", "Time to read a range", APPLY_BUCKETS, &["success"]);
        Requests {
            served: Durations::new(served, None),
            applied: Durations::new(applied, Some("v3")),
            ranges: ["false", "true"].map(|success| ranges.with_label_values(&[success])),
            slow_applies: counter(
                registry,
                "etcd_server_slow_apply_total",
                "Commands that took longer to apply than --warning-apply-duration",
            ),
        }
    }

    /// Records the duration of a request that was answered.
    pub fn observe(&self, kind: Kind, success: bool, took: Duration) {
        self.served.observe(kind, success, took);
        if kind == Kind::Range {
            self.ranges[usize::from(success)].observe(took.as_secs_f64());
        }
    }

    /// Counts a request that took too long to apply.
    pub fn count_slow(&self) {
        self.slow_applies.inc();
    }
}

/// Recorder of the time that the driver takes to apply a command.
pub struct Applied {
    pub metrics: Arc<Metrics>,
    /// Commands that take longer than this are logged. `None` turns that off.
    pub slow: Option<Duration>,
}

impl Applied {
    pub fn observe(&self, command: &Command, result: &Result<Reply, ApplyError>, took: Duration) {
        let requests = &self.metrics.requests;
        // As in etcd, compacting a revision that is compacted already counts as a success.
        let success = matches!(result, Ok(_) | Err(ApplyError::Compacted { .. }));
        if let Some(kind) = Kind::of(command) {
            requests.applied.observe(kind, success, took);
        }
        if let Some(expected) = self.slow.filter(|slow| took > *slow) {
            requests.count_slow();
            let error = result.as_ref().err().map(|error| error.to_string());
            tracing::warn!(
                ?took,
                expected_duration = ?expected,
                prefix = "",
                request = describe::command(command),
                error,
                "apply request took too long"
            );
        }
    }
}
