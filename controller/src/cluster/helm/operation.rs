//! One operation on the release of a Chart object: installation, upgrade or removal, with the result in the object's status.

use std::pin::pin;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};

use super::attempts::Attempts;
use super::chart::{CREATED, DEPLOYED, FINALIZER};
use super::program::Program;
use super::release::{Release, change_within, is_unfinished};
use super::{repository, values, workloads};
use crate::config::{GoDuration, Repository};
use crate::kubernetes::reconcile::{Describe, Failure, api};
use crate::kubernetes::resources::chart::{Chart, Status};
use crate::os::failure_log::FailureLog;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);

/// Interval at which the workloads that Helm waits for are examined.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// An operation that takes longer than this is mostly waiting, so it no longer counts against `concurrencyLevel`.
const SLOW_AFTER: Duration = Duration::from_secs(20);

/// A callback that applies a change to the chart's [`Attempts`].
pub type Note<'a> = &'a (dyn Fn(&dyn Fn(&mut Attempts)) + Sync);

pub struct Operation {
    pub chart: Chart,
    pub repositories: Vec<Repository>,
    /// See [`Chart::rival`].
    pub rival: Option<String>,
}

impl Operation {
    pub async fn run(&self, client: &Client, program: &Program, note: Note<'_>) -> Result<(), Failure> {
        note(&|attempts| attempts.is_slow = false);
        let mut work = pin!(self.work(client, program, note));
        let outcome = match tokio::time::timeout(SLOW_AFTER, &mut work).await {
            Ok(outcome) => outcome,
            Err(_) => {
                note(&|attempts| attempts.is_slow = true);
                work.await
            }
        };
        note(&|attempts| {
            attempts.is_slow = false;
            if let Err(Failure::Lasting(reason)) = &outcome {
                attempts.last_failure = Some(reason.clone());
            }
        });
        outcome
    }

    async fn work(&self, client: &Client, program: &Program, note: Note<'_>) -> Result<(), Failure> {
        let chart = &self.chart;
        match &self.rival {
            _ if chart.is_deleted() => remove(self, client, program).await,
            Some(rival) => Err(Failure::Lasting(format!(
                "the chart {rival} already uses this release name: remove one of the two charts, or choose another releaseName"
            ))),
            None if chart.is_as_upstream_left_it() => mark(client, chart, &chart.digest()).await,
            None => deploy(self, client, program, note).await,
        }
    }

    /// Returns the operation's time limit. It allows for two repairs of the release, the change itself, its rollback, and the
    /// read-only Helm commands.
    pub fn within(&self) -> Duration {
        change_within(timeout(&self.chart).unwrap_or(DEFAULT_TIMEOUT)).saturating_mul(5)
    }
}

async fn deploy(
    Operation { chart, repositories, .. }: &Operation,
    client: &Client,
    program: &Program,
    note: Note<'_>,
) -> Result<(), Failure> {
    mark(client, chart, "").await?;
    let spec = &chart.spec;
    let status = &chart.status;
    for (field, wanted, has) in [
        ("releaseName", &spec.release_name, &status.release_name),
        ("namespace", &spec.namespace, &status.namespace),
    ] {
        if !wanted.is_empty() && !has.is_empty() && wanted != has {
            return Err(Failure::Lasting(format!(
                "{field} is {wanted:?}, but a release cannot move to another name or namespace: set the field back to {has:?}, \
                 or remove the chart first"
            )));
        }
    }
    let timeout = timeout(chart)?;
    let mut release = Release::of(program, chart.release(), timeout).await?;
    let (source, mut flags) = repository::prepare(client, chart, repositories, &mut release.home).await?;
    flags.extend(values::prepare(client, chart, &mut release.home).await?);
    if let Some(earlier) = chart.own_release().filter(|own| *own != chart.release()) {
        let earlier = Release::of(program, earlier, timeout).await?;
        if is_unfinished(&earlier.history().await?) {
            earlier.uninstall(false).await?;
        }
    }
    let history = release.history().await?;
    if history.is_empty() {
        let created = format!("{}/{}", release.namespace, release.name);
        patch(client, chart, json!({"annotations": {CREATED: created}})).await?;
    }
    let is_forced = spec.force_upgrade == Some(true);
    // Without a node no pod can become ready, so Helm does not wait for pods.
    let linux = ListParams::default().labels("kubernetes.io/os!=windows").limit(1);
    let has_nodes = !Api::<Node>::all(client.clone()).list_metadata(&linux).await?.items.is_empty();
    flags.extend([
        format!("--values={}", release.home.write("values.yaml", chart.spec.values.as_bytes())?),
        format!("--version={}", chart.spec.version),
        format!("--force-replace={is_forced}"),
        // Use client-side apply, as Helm 3 did for the releases of upstream k0s.
        "--server-side=false".to_owned(),
    ]);
    let (command, own_flags) = if is_unfinished(&history) {
        release.prepare_replacement(client, &history, &flags, &source).await?;
        workloads::delete_failed_jobs(client, &chart.release()).await?;
        ("install", &["--replace"][..])
    } else {
        release.repair(&history).await?;
        // Without `--reset-values`, Helm would reuse the previous values when no values are given.
        ("upgrade", &["--install", "--reset-values"][..])
    };
    let waits: &[_] = if has_nodes { &["--wait=legacy", "--wait-for-jobs"] } else { &["--wait=hookOnly"] };
    flags.extend([own_flags, waits, &["--create-namespace"]].concat().into_iter().map(str::to_owned));
    tracing::info!("deploying the release {} of the chart {}", release.name, chart.name_any());
    let mut obstacle = None;
    let watch = async {
        let mut failures =
            FailureLog::new(format!("cannot read the workloads of the release {}", release.name));
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            if let Some(found) = failures.note(workloads::obstacle(client, &chart.release()).await) {
                note(&|attempts| attempts.obstacle.clone_from(&found));
                obstacle = found;
            }
        }
    };
    let changed = tokio::select! {
        changed = release.change(command, &flags, Some(&source)) => changed,
        never = watch => never,
    };
    note(&|attempts| attempts.obstacle = None);
    if let Err(error) = changed {
        let error = obstacle.map_or(error.clone(), |obstacle| format!("{}; {error}", obstacle.message));
        let after = release.history().await.unwrap_or_default();
        if after.last().map(|last| last.revision) > history.last().map(|last| last.revision) {
            note(&|attempts| attempts.failed_changes += 1);
        }
        return Err(Failure::Lasting(match release.roll_back(&after).await {
            Ok(()) => error,
            Err(second) => format!("{error}; the rollback has failed, too: {second}"),
        }));
    }
    let status = Status {
        release_name: release.name.clone(),
        namespace: release.namespace.clone(),
        updated: format!("{:.0}", Timestamp::now()),
        values_hash: chart.values_hash(),
        error: None,
        // The output of `helm get metadata` uses the same field names for the versions and the revision.
        ..release.read(&["get", "metadata"]).await?
    };
    api::merge_status(&Chart::api(client), &chart.name_any(), json!({"status": status}))
        .await
        .describe("cannot update the status")?;
    tracing::info!("deployed revision {} of the release {}", status.revision, release.name);
    patch(client, chart, json!({"annotations": {DEPLOYED: chart.digest()}})).await
}

/// Uninstalls the release, unless another Chart object also names it, and then removes the finalizer.
async fn remove(
    Operation { chart, rival, .. }: &Operation,
    client: &Client,
    program: &Program,
) -> Result<(), Failure> {
    if let Some(own) = chart.own_release().filter(|_| rival.is_none()) {
        Release::of(program, own, timeout(chart).unwrap_or(DEFAULT_TIMEOUT))
            .await?
            .uninstall(!chart.status.release_name.is_empty())
            .await?;
    }
    let others: Vec<_> = chart.finalizers().iter().filter(|finalizer| *finalizer != FINALIZER).collect();
    patch(client, chart, json!({"finalizers": others, "resourceVersion": chart.resource_version()})).await
}

fn timeout(chart: &Chart) -> Result<Duration, String> {
    let text = &chart.spec.timeout;
    if text.is_empty() {
        return Ok(DEFAULT_TIMEOUT);
    }
    let timeout = text.parse::<GoDuration>().ok().and_then(|timeout| timeout.to_std());
    let timeout = timeout.ok_or_else(|| format!("timeout is {text:?}: give a duration such as 10m"))?;
    Ok(if timeout.is_zero() { DEFAULT_TIMEOUT } else { timeout })
}

/// Records the deployed digest, and adds the finalizer that makes a deletion of the object wait for the release's removal.
async fn mark(client: &Client, chart: &Chart, deployed: &str) -> Result<(), Failure> {
    let mut metadata = json!({"annotations": {DEPLOYED: deployed}});
    if !chart.finalizers().iter().any(|finalizer| finalizer == FINALIZER) {
        metadata["finalizers"] = [chart.finalizers(), &[FINALIZER.to_owned()]].concat().into();
        metadata["resourceVersion"] = chart.resource_version().into();
    }
    patch(client, chart, metadata).await
}

async fn patch(client: &Client, chart: &Chart, metadata: Value) -> Result<(), Failure> {
    api::merge(&Chart::api(client), &chart.name_any(), json!({"metadata": metadata}))
        .await
        .map(drop)
        .describe("cannot update the Chart object")
}
