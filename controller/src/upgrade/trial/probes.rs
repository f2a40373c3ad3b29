//! Runs `k0s check` for an upgrade, on a controller. The first run, before the upgrade, gives the *baseline*. Later runs judge
//! an upgraded machine or the add-ons.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use worker::host::causes::with_causes;
use worker::host::paths::Paths;
use worker::role::readiness::diagnosis::CHECK_LABEL;

use crate::cluster::context::Context;
use crate::config::K0sConfig;
use crate::datastore::skew;
use crate::health::check::{self, Summary};
use crate::kubernetes::reconcile::{Failure, api};
use crate::kubernetes::{api_client, api_servers};
use crate::operation::baseline::{self, Baseline};
use crate::operation::probe::{Failed, Probe};
use crate::operation::rollout::SYSTEM;
use crate::os::failure_log::FailureLog;
use crate::plan::emulation::Served;

/// The time limit of a first check, and the longer limit that repeated checks get in case the machines are slow. Each node adds
/// a second to the limit.
pub const FIRST_WITHIN: Duration = Duration::from_secs(60);
pub const FURTHER_WITHIN: Duration = Duration::from_secs(150);
/// The maximum number of nodes that run test pods when a controller's new release is judged.
const NODES_MAX: usize = 5;
/// One check covers at most this many nodes, because it holds the nodes and their test pods in memory. A larger cluster is
/// checked in several batches.
const BATCH_NODES: usize = 100;
/// The maximum number of stored failures. The result of the check before an upgrade (the baseline) must fit into a ConfigMap.
const FAILURES_MAX: usize = 1000;
const CAUSE_BYTES_MAX: usize = 400;
const OTHER_ADD_ONS: [&str; 3] = ["calico-kube-controllers", "konnectivity-agent", "metrics-server"];
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// The generation of each add-on's workload.
pub type AddOns = BTreeMap<String, i64>;

#[derive(Clone)]
pub struct Prober {
    pub paths: Paths,
    pub config: Arc<K0sConfig>,
}

#[derive(Clone)]
pub enum Scope {
    Worker(String),
    /// A controller, with the name of its node if it runs pods.
    Controller(Option<String>),
    AddOns,
}

impl Scope {
    fn includes(&self, failed: &Failed) -> bool {
        match self {
            Scope::Worker(node) => failed.subject.is_empty() || failed.concerns(node),
            Scope::Controller(_) => true,
            Scope::AddOns => !matches!(
                failed.probe,
                Probe::Status | Probe::Api | Probe::Clock | Probe::Certificates | Probe::Disk
            ),
        }
    }
}

/// The status of a node's condition `Ready`. `None` if its kubelet has stopped reporting.
pub fn readiness(node: &Node) -> Option<bool> {
    let ready =
        node.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == "Ready")?;
    (ready.status != "Unknown").then_some(ready.status == "True")
}

impl Prober {
    pub fn of(cx: &Context) -> Prober {
        Prober { paths: cx.settings.paths.clone(), config: Arc::clone(&cx.own) }
    }

    pub fn client(&self) -> Result<Client, Failure> {
        Ok(api_client::admin(&self.paths, &self.config.spec.api).map_err(|error| with_causes(&error))?)
    }

    /// Runs the check on all nodes before an upgrade. The result is the baseline, with which later checks are compared.
    pub async fn baseline(&self) -> Baseline {
        let nodes = self.nodes().await.unwrap_or_default();
        let (present, absent): (Vec<_>, Vec<_>) =
            nodes.keys().cloned().partition(|name| nodes[name].is_some());
        if nodes.len() <= BATCH_NODES {
            let limit = FIRST_WITHIN + Duration::from_secs(nodes.len() as u64);
            return Baseline { nodes: present, ..self.baseline_of(&[], &absent, limit).await };
        }
        let mut whole = Baseline { nodes: present, ..Baseline::default() };
        for batch in Vec::from_iter(nodes.into_keys()).chunks(BATCH_NODES) {
            let limit = FIRST_WITHIN + Duration::from_secs(batch.len() as u64);
            let Baseline { failed, silent, detects, .. } = self.baseline_of(batch, &absent, limit).await;
            add_new(&mut whole.failed, failed);
            add_new(&mut whole.silent, silent);
            whole.detects = whole.detects.into_iter().chain(detects).min();
        }
        whole.failed.truncate(FAILURES_MAX);
        whole
    }

    /// Checks these nodes, or all if the list is empty. If anything fails, runs a second check with a longer time limit, and
    /// uses the result of that check.
    async fn baseline_of(&self, nodes: &[String], absent: &[String], limit: Duration) -> Baseline {
        let mut baseline = Baseline::default();
        for is_patient in [false, true] {
            let absent = absent.to_vec();
            let is_of_present = move |failed: &Failed| {
                failed.probe != Probe::Check && !absent.iter().any(|node| failed.concerns(node))
            };
            let keeps = is_of_present.clone();
            let summary =
                self.check(nodes.to_vec(), limit, move |failed| is_patient && is_of_present(failed)).await;
            baseline = Baseline {
                failed: bounded(&summary, keeps),
                silent: summary.silent(),
                detects: summary.detects,
                nodes: Vec::new(),
            };
            if baseline.failed.is_empty() {
                break;
            }
        }
        baseline
    }

    /// Runs one check, and returns the failures that count against the new release.
    pub async fn judge(&self, scope: &Scope, baseline: Option<&Baseline>, limit: Duration) -> Vec<Failed> {
        let judged = self.try_to_judge(scope.clone(), baseline.cloned(), limit).await;
        let mut failed =
            judged.unwrap_or_else(|failure| vec![Failed::of_cluster(Probe::Write, failure.to_string())]);
        failed.retain(|failed| baseline::counts(baseline, failed));
        // Put the most likely cause first.
        failed.sort_by_key(|failed| (!baseline::is_vital(failed), failed.probe != Probe::SystemPods));
        failed
    }

    async fn try_to_judge(
        &self,
        scope: Scope,
        baseline: Option<Baseline>,
        limit: Duration,
    ) -> Result<Vec<Failed>, Failure> {
        // When a worker is checked, each failure counts, no matter which other node is involved. The reason is that the check pairs the
        // worker with an arbitrary ready node.
        let nodes = if matches!(scope, Scope::Worker(_)) { BTreeMap::new() } else { self.nodes().await? };
        let add_ons = self.add_ons().await?;
        let is_fit = |name: &String| match &baseline {
            Some(baseline) => nodes[name].is_some() && baseline.nodes.contains(name),
            None => nodes[name] == Some(true),
        };
        let (fit, mut unfit): (Vec<_>, Vec<_>) = nodes.keys().cloned().partition(is_fit);
        let chosen: Vec<_> = match &scope {
            Scope::Worker(node) => vec![node.clone()],
            Scope::Controller(own) => own.iter().cloned().chain(fit).take(NODES_MAX).collect(),
            Scope::AddOns => fit,
        };
        if chosen.is_empty()
            && baseline.iter().flat_map(|known| &known.nodes).any(|node| nodes.contains_key(node))
        {
            return Ok(vec![Failed::of_cluster(
                Probe::Check,
                "none of the nodes that worked before the upgrade is responding",
            )]);
        }
        unfit.retain(|node| !chosen.contains(node));
        let counts = move |failed: &Failed| {
            scope.includes(failed)
                && !unfit.iter().any(|node| failed.concerns(node))
                && baseline::counts(baseline.as_ref(), failed)
        };
        let mut failed = Vec::new();
        // A cluster without nodes gets one check, too.
        for batch in
            chosen.chunks(BATCH_NODES).chain(chosen.is_empty().then_some(&[][..])).collect::<Vec<_>>()
        {
            let limit = limit + Duration::from_secs(batch.len() as u64);
            failed = bounded(&self.check(batch.to_vec(), limit, counts.clone()).await, &counts);
            if !failed.is_empty() {
                break;
            }
        }
        if self.add_ons().await? != add_ons {
            failed.push(Failed::of_cluster(Probe::Check, "the add-ons have changed during the check"));
        }
        Ok(failed)
    }

    /// Runs the check on its own thread, so that the check still removes its test objects if this future is dropped.
    async fn check(
        &self,
        nodes: Vec<String>,
        limit: Duration,
        counts: impl Fn(&Failed) -> bool + Send + Sync + 'static,
    ) -> Summary {
        let options = check::Options {
            paths: self.paths.clone(),
            config: (*self.config).clone(),
            nodes,
            limit,
            counts: Arc::new(counts),
        };
        let (mut sender, summary) = oneshot::channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let check = check::run(&options, sender.closed()).boxed_local();
            let summary = runtime.expect("a runtime needs only two descriptors").block_on(check);
            sender.send(summary).ok();
        });
        summary.await.expect("the check does not panic")
    }

    async fn nodes(&self) -> Result<BTreeMap<String, Option<bool>>, Failure> {
        let linux = ListParams::default().labels("kubernetes.io/os!=windows");
        let nodes =
            api::list(&Api::<Node>::all(self.client()?), linux, |node| (node.name_any(), readiness(&node)))
                .await?;
        Ok(nodes.into_iter().collect())
    }

    pub async fn add_ons(&self) -> Result<AddOns, Failure> {
        let client = self.client()?;
        let all = ListParams::default();
        let daemon_sets = Api::<DaemonSet>::namespaced(client.clone(), SYSTEM);
        let deployments = Api::<Deployment>::namespaced(client, SYSTEM);
        let daemons = api::patiently(|| daemon_sets.list_metadata(&all)).await?;
        let others = api::patiently(|| deployments.list_metadata(&all)).await?;
        let workloads =
            daemons.into_iter().map(|set| set.metadata).chain(others.into_iter().map(|set| set.metadata));
        let is_add_on =
            |name: &String| baseline::NETWORK.iter().chain(&OTHER_ADD_ONS).any(|known| known == name);
        Ok(workloads
            .filter_map(|workload| workload.name.filter(is_add_on).zip(workload.generation))
            .collect())
    }

    /// True while nodes pull the images that the add-ons are about to use.
    pub async fn is_pulling(&self) -> bool {
        let Ok(client) = self.client() else { return false };
        let pulls =
            ListParams::default().labels(&format!("{CHECK_LABEL}=pull")).fields("status.phase=Pending");
        Api::<Pod>::namespaced(client, SYSTEM)
            .list_metadata(&pulls)
            .await
            .is_ok_and(|pods| !pods.items.is_empty())
    }

    /// The release that each API server serves, by the server's URL. `None` for a server that is not ready.
    pub async fn servers(&self) -> Result<BTreeMap<String, Option<Served>>, Failure> {
        let urls = api_servers::urls(&self.client()?, &self.config.spec.api).await?;
        let served = join_all(urls.values().map(|url| Served::at(&self.paths, url))).await;
        Ok(urls.into_values().zip(served).collect())
    }

    /// If all controllers have a new minor release, waits until they have restarted and no longer emulate the previous release.
    pub async fn await_end_of_emulation(&self, within: Duration) {
        let has_ended = |servers: BTreeMap<String, Option<Served>>| {
            let Some(all) = servers.into_values().collect::<Option<Vec<_>>>() else { return false };
            all.iter().any(|server| server.program != all[0].program)
                || !all.iter().any(|server| server.emulates())
        };
        let wait = async {
            let mut failures = FailureLog::new("cannot list the API servers");
            while skew::emulated_minor(&self.config.spec.api).is_none()
                && !failures.note(self.servers().await).is_some_and(has_ended)
            {
                sleep(LOOK_EVERY).await;
            }
        };
        timeout(within, wait).await.ok();
    }
}

/// Appends only the items that `all` does not have yet, because the check of each batch of nodes reports the controllers again.
fn add_new<T: PartialEq>(all: &mut Vec<T>, mut found: Vec<T>) {
    found.retain(|one| !all.contains(one));
    all.append(&mut found);
}

fn bounded(summary: &Summary, keeps: impl Fn(&Failed) -> bool) -> Vec<Failed> {
    let mut kept: Vec<_> = summary.failures().into_iter().filter(keeps).take(FAILURES_MAX).collect();
    kept.iter_mut()
        .for_each(|Failed { cause, .. }| cause.truncate(cause.floor_char_boundary(CAUSE_BYTES_MAX)));
    kept
}
