//! This leader's attempts to deploy a chart with its current settings, and the Chart's conditions that follow from them. Pure.

use std::time::Duration;

use kube::ResourceExt;
use tokio::time::Instant;

use super::workloads::Obstacle;
use crate::kubernetes::resources::chart::{Chart, Condition};

/// Changing this annotation makes k0s retry a stalled chart.
pub const RETRY: &str = "helm.k0sproject.io/retry";
/// Limit of failed attempts. Only attempts that have changed the cluster count: a failure to fetch the chart is retried forever.
const FAILURES_MAX: u32 = 10;
/// How long a failing chart blocks the charts with a higher `order`. The time is limited, because the failing chart may depend on
/// those charts.
const HOLDS_UP_FOR: Duration = Duration::from_secs(45);

#[derive(Debug, Clone)]
pub struct Attempts {
    pub edition: String,
    pub since: Instant,
    pub last_failure: Option<String>,
    pub failed_changes: u32,
    /// The workload that the current attempt is waiting for.
    pub obstacle: Option<Obstacle>,
    pub is_slow: bool,
}

/// Returns a string that gets a new value whenever the chart is edited in a way that might fix a failure.
pub fn edition(chart: &Chart) -> String {
    format!(
        "{:?}",
        (chart.uid(), chart.metadata.generation, &chart.spec.secrets_digest, chart.annotations().get(RETRY))
    )
}

impl Attempts {
    pub fn new(chart: &Chart) -> Attempts {
        Attempts {
            edition: edition(chart),
            since: Instant::now(),
            last_failure: None,
            failed_changes: 0,
            obstacle: None,
            is_slow: false,
        }
    }

    pub fn is_stalled(&self) -> bool {
        self.failed_changes >= FAILURES_MAX
    }

    pub fn holds_up(&self, now: Instant) -> bool {
        self.last_failure.is_none() || now - self.since < HOLDS_UP_FOR
    }
}

/// Returns the conditions `Ready`, `Failed` and `Stalled`. If this chart waits for another chart, `wait` is a message that says so.
pub fn conditions(
    chart: &Chart,
    attempts: Option<&Attempts>,
    wait: Option<&str>,
    now: &str,
) -> Vec<Condition> {
    let obstacle =
        attempts.and_then(|attempts| attempts.obstacle.as_ref()).map(|obstacle| obstacle.message.as_str());
    let (reason, message) = match (wait, attempts.and_then(|attempts| attempts.last_failure.as_deref())) {
        _ if !chart.needs_work() || chart.is_as_upstream_left_it() => ("Deployed", ""),
        (Some(wait), _) => ("Waiting", wait),
        (_, Some(failure)) if attempts.is_some_and(Attempts::is_stalled) => ("RetriesExceeded", failure),
        (_, Some(failure)) => ("Retrying", obstacle.unwrap_or(failure)),
        (_, None) => ("Deploying", obstacle.unwrap_or_default()),
    };
    let condition = |(kind, reasons): (&str, &[&str])| {
        let status = if reasons.contains(&reason) { "True" } else { "False" };
        let last = chart.status.conditions.iter().find(|last| last.r#type == kind && last.status == status);
        Condition {
            r#type: kind.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: if kind == "Ready" || status == "True" { message } else { "" }.to_owned(),
            observed_generation: chart.metadata.generation.unwrap_or_default(),
            last_transition_time: last.map_or(now, |last| &last.last_transition_time).to_owned(),
        }
    };
    [
        ("Ready", &["Deployed"][..]),
        ("Failed", &["Retrying", "RetriesExceeded"]),
        ("Stalled", &["RetriesExceeded"]),
    ]
    .map(condition)
    .into()
}
