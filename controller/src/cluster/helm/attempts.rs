//! This leader's attempts at a chart's current settings, and the conditions that follow from them. Pure.

use std::time::Duration;

use kube::ResourceExt;
use tokio::time::Instant;

use super::workloads::Obstacle;
use crate::kubernetes::resources::chart::{Chart, Condition};

/// Annotation whose change has a stalled chart tried again.
pub const RETRY: &str = "helm.k0sproject.io/retry";
/// Failed attempts that have changed the cluster. Those that could not get the chart go on for ever.
const FAILURES_MAX: u32 = 10;
/// Time for which a chart that fails holds up those of a higher order, which may be what it needs.
const HOLDS_UP_FOR: Duration = Duration::from_secs(45);

#[derive(Debug, Clone)]
pub struct Attempts {
    pub edition: String,
    pub since: Instant,
    pub last_failure: Option<String>,
    pub failed_changes: u32,
    /// Of the attempt in flight.
    pub obstacle: Option<Obstacle>,
    pub is_slow: bool,
}

/// Changes with everything that may mend a chart.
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

/// `Ready`, `Failed` and `Stalled`. `wait` says which chart this one waits for.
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
