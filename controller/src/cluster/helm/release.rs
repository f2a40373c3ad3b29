//! One operation on the release of a Chart object: installation, upgrade or removal, with the result in the object's status.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::chart::{CREATED, DEPLOYED, FINALIZER};
use super::program::{COMMAND_WITHIN, Home, Program};
use super::repository;
use crate::config::{GoDuration, Repository};
use crate::reconcile::{Describe, Failure, api};
use crate::resources::chart::{Chart, Status};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);
/// Helm applies its timeout to each of these steps: hooks before, resources, hooks after.
const TIMED_STEPS: u32 = 3;

/// A line of `helm history`.
#[derive(Deserialize)]
struct Revision {
    revision: u64,
    status: String,
}

struct Release {
    home: Home,
    name: String,
    namespace: String,
    timeout: Duration,
}

pub struct Operation {
    pub chart: Chart,
    pub repositories: Vec<Repository>,
    /// See [`Chart::rival`].
    pub rival: Option<String>,
}

impl Operation {
    pub async fn run(&self, client: &Client, program: &Program) -> Result<(), Failure> {
        let chart = &self.chart;
        match &self.rival {
            _ if chart.is_deleted() => remove(self, client, program).await,
            Some(rival) => Err(Failure::Lasting(format!(
                "the chart {rival} has this release: remove one of the two, or choose another releaseName"
            ))),
            None if chart.is_as_upstream_left_it() => mark(client, chart, &chart.digest()).await,
            None => deploy(self, client, program).await,
        }
    }

    /// Time for two repairs, the change itself, its rollback, and the commands that only read.
    pub fn within(&self) -> Duration {
        change_within(timeout(&self.chart).unwrap_or(DEFAULT_TIMEOUT)).saturating_mul(5)
    }
}

fn change_within(timeout: Duration) -> Duration {
    timeout.saturating_mul(TIMED_STEPS).saturating_add(COMMAND_WITHIN)
}

async fn deploy(
    Operation { chart, repositories, .. }: &Operation,
    client: &Client,
    program: &Program,
) -> Result<(), Failure> {
    mark(client, chart, "").await?;
    let (spec, status) = (&chart.spec, &chart.status);
    for (field, wanted, has) in [
        ("releaseName", &spec.release_name, &status.release_name),
        ("namespace", &spec.namespace, &status.namespace),
    ] {
        if !wanted.is_empty() && !has.is_empty() && wanted != has {
            return Err(Failure::Lasting(format!(
                "{field} is {wanted:?}, but a release cannot move: set it back to {has:?}, or remove the chart first"
            )));
        }
    }
    let timeout = timeout(chart)?;
    let mut release = Release::of(program, chart.release(), timeout).await?;
    let (source, mut flags) = repository::prepare(client, chart, repositories, &mut release.home).await?;
    let own = chart.own_release();
    if let Some(earlier) = own.clone().filter(|own| *own != chart.release()) {
        Release::of(program, earlier, timeout).await?.repair(true).await?;
    }
    release.repair(own == Some(chart.release())).await?;
    if release.history().await?.is_empty() {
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
        format!("--wait={}", if has_nodes { "legacy" } else { "hookOnly" }),
        format!("--wait-for-jobs={has_nodes}"),
    ]);
    // Without server-side apply, as Helm 3 has made the releases of upstream k0s. Without values Helm would keep the last ones.
    flags.extend(
        ["--install", "--create-namespace", "--server-side=false", "--reset-values"].map(str::to_owned),
    );
    tracing::info!("deploying the release {} of the chart {}", release.name, chart.name_any());
    if let Err(error) = release.change("upgrade", &flags, Some(&source)).await {
        return Err(Failure::Lasting(
            match release.roll_back(&release.history().await.unwrap_or_default()).await {
                Ok(()) => error,
                Err(second) => format!("{error}; the rollback has failed, too: {second}"),
            },
        ));
    }
    let status = Status {
        release_name: release.name.clone(),
        namespace: release.namespace.clone(),
        updated: format!("{:.0}", Timestamp::now()),
        values_hash: chart.values_hash(),
        error: None,
        // Helm has the same names for the versions and the revision.
        ..release.read(&["get", "metadata"]).await?
    };
    api::merge_status(&Chart::api(client), &chart.name_any(), json!({"status": status}))
        .await
        .describe("cannot update the status")?;
    tracing::info!("deployed revision {} of the release {}", status.revision, release.name);
    patch(client, chart, json!({"annotations": {DEPLOYED: chart.digest()}})).await
}

/// A release that another object names stays for that one.
async fn remove(
    Operation { chart, rival, .. }: &Operation,
    client: &Client,
    program: &Program,
) -> Result<(), Failure> {
    if let Some(own) = chart.own_release().filter(|_| rival.is_none()) {
        Release::of(program, own, timeout(chart).unwrap_or(DEFAULT_TIMEOUT)).await?.uninstall().await?;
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

/// Records what is deployed, and that a deletion of the object must wait for the release's removal.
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
        .describe("cannot update the object")
}

impl Release {
    async fn of(
        program: &Program,
        (name, namespace): (String, String),
        timeout: Duration,
    ) -> Result<Release, String> {
        Ok(Release { home: program.home().await?, name, namespace, timeout })
    }

    /// Ends what an interrupted or failed operation has left. An own release that was never deployed is installed anew, so that its hooks run.
    async fn repair(&self, is_own: bool) -> Result<(), String> {
        let history = self.history().await?;
        match history.last().map(|last| last.status.as_str()) {
            None | Some("deployed" | "uninstalled") => Ok(()),
            Some(last) if is_own && (last == "uninstalling" || last_good(&history).is_none()) => {
                self.uninstall().await
            }
            // An upgrade may follow a failure, and may be the only way to mend its cause.
            Some("failed") => Ok(()),
            Some(_) => self.roll_back(&history).await,
        }
    }

    /// Goes back to the last revision that was deployed, unless there is none or it is the newest.
    async fn roll_back(&self, history: &[Revision]) -> Result<(), String> {
        let is_whole =
            history.last().is_none_or(|last| ["deployed", "uninstalled"].contains(&last.status.as_str()));
        let Some(good) = last_good(history).filter(|_| !is_whole) else { return Ok(()) };
        tracing::warn!("rolling the release {} back to its revision {good}", self.name);
        self.change("rollback", &["--server-side=false".to_owned()], Some(&good.to_string())).await
    }

    async fn uninstall(&self) -> Result<(), String> {
        tracing::info!("uninstalling the release {}", self.name);
        self.change("uninstall", &["--ignore-not-found".to_owned()], None).await
    }

    /// Oldest first; empty if the release does not exist.
    async fn history(&self) -> Result<Vec<Revision>, String> {
        match self.read(&["history"]).await {
            Err(_) if self.is_missing().await => Ok(Vec::new()),
            history => history,
        }
    }

    /// `helm history` has the same exit status for a missing release as for any failure.
    async fn is_missing(&self) -> bool {
        let (namespace, filter) =
            (format!("--namespace={}", self.namespace), format!("--filter=^{}$", regex::escape(&self.name)));
        let states =
            ["--deployed", "--failed", "--pending", "--superseded", "--uninstalled", "--uninstalling"];
        let listed = self
            .home
            .run(&[&["list", "--short", &namespace, &filter][..], &states].concat(), COMMAND_WITHIN)
            .await;
        listed.is_ok_and(|names| names.trim_ascii().is_empty())
    }

    async fn read<T: DeserializeOwned>(&self, command: &[&str]) -> Result<T, String> {
        let namespace = format!("--namespace={}", self.namespace);
        let arguments = [command, &["--output=json", &namespace, "--", &self.name]].concat();
        let output = self.home.run(&arguments, COMMAND_WITHIN).await?;
        serde_json::from_slice(&output).map_err(|error| format!("cannot read Helm's output: {error}"))
    }

    async fn change(&self, command: &str, flags: &[String], operand: Option<&str>) -> Result<(), String> {
        let common =
            [format!("--namespace={}", self.namespace), format!("--timeout={}ms", self.timeout.as_millis())];
        let mut arguments = vec![command];
        arguments.extend(flags.iter().chain(&common).map(String::as_str));
        arguments.extend(["--", &self.name].into_iter().chain(operand));
        self.home.run(&arguments, change_within(self.timeout)).await.map(drop)
    }
}

/// A rollback that fails marks the revision before it as superseded, also one that was never deployed.
fn last_good(history: &[Revision]) -> Option<u64> {
    let last = |status| history.iter().rev().find(|revision| revision.status == status);
    last("deployed").or_else(|| last("superseded")).map(|revision| revision.revision)
}
