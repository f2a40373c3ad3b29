//! `k0s check`: tests the cluster from end to end, and reports what has failed and why.
//!
//! ```text
//! write and watch ─► a server pod on each node ─┬─► a client pod on each node ───────────┬─► state of machines and add-ons ─► remove all
//!                                               └─► logs and exec through each controller ┘
//! ```
//! Invariant: every stage ends within its share of the time limit. Every object belongs to a Job that Kubernetes deletes after
//! that limit, so even a killed check leaves nothing behind. A probe is repeated until it passes or its stage ends.

mod api;
mod clocks;
mod control_plane;
pub mod in_pod;
mod network;
mod nodes;
mod objects;
mod outcome;
mod pods;
mod state;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join3};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use kube::api::{ListParams, PartialObjectMeta};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};
use worker::host::paths::Paths;
use worker::role::readiness::diagnosis::text;

use self::api::Api;
use self::objects::Objects;
use self::outcome::{Fault, Outcomes};
pub use self::outcome::{Line, Summary, Verdict};
use crate::config::K0sConfig;
use crate::operation::probe::{Failed, Probe};

/// The time by which each stage of the check must end, in percent of the check's time limit.
const SERVERS_BY: u32 = 40;
const CLIENTS_BY: u32 = 75;
const STATE_BY: u32 = 88;
const REMOVED_BY: u32 = 98;
/// Two times, both in percent of the check's time limit. The first is the time limit of one request. The second says how long
/// a probe of a running pod is repeated.
const REQUEST_WITHIN: u32 = 10;
const REPEATED_FOR: u32 = 17;
const AGAIN_AFTER: Duration = Duration::from_millis(500);

pub struct Options {
    pub paths: Paths,
    pub config: K0sConfig,
    /// The nodes to check. An empty list means all nodes.
    pub nodes: Vec<String>,
    pub limit: Duration,
    /// Returns true for the failures that matter to the caller. The check does not wait for the other failures to go away.
    pub counts: Arc<dyn Fn(&Failed) -> bool + Send + Sync>,
}

struct Check<'a> {
    options: &'a Options,
    begun: Instant,
    api: Api,
    objects: Objects,
    outcomes: Outcomes,
}

/// Runs the check. If `interrupted` completes first, the check fails and cleans up.
pub async fn run(options: &Options, interrupted: impl Future<Output = ()>) -> Summary {
    let begun = Instant::now();
    let outcomes = Outcomes::default();
    let api = Api::new(options, &options.config.spec.api.local_url());
    let check = Check { options, begun, api, objects: Objects::new(options.limit), outcomes };
    let ended = tokio::select! {
        ended = timeout_at(check.by(STATE_BY), Box::pin(check.probe())) => ended.map_err(|_| Fault::new("the check has run out of time", "give a longer --timeout")),
        () = interrupted => Err(Fault::new("the check was interrupted", "run the check again")),
    };
    if let Err(fault) = ended {
        check.outcomes.add(Probe::Check, "", Err(fault));
    }
    let removed = timeout_at(
        check.by(REMOVED_BY),
        check.objects.remove(&check.api, options.part(REMOVED_BY - STATE_BY) / 2),
    )
    .await;
    if !matches!(removed, Ok(Ok(()))) {
        let left =
            format!("the check could not remove all its objects ({}*) from kube-system", check.objects.name);
        check.outcomes.warn(
            Probe::Check,
            "",
            Fault::new(left, "Kubernetes removes these objects as soon as it can"),
        );
    }
    check.outcomes.summary(begun.elapsed())
}

/// Returns the names of the cluster's nodes, or `None` if the API does not answer.
pub async fn node_names(options: &Options) -> Option<Vec<String>> {
    let api = Api::new(options, &options.config.spec.api.local_url());
    api.all::<PartialObjectMeta<Node>>().list(ListParams::default(), |node| node.name_any()).await.ok()
}

impl Options {
    fn part(&self, percent: u32) -> Duration {
        self.limit / 100 * percent
    }
}

impl Check<'_> {
    async fn probe(&self) {
        let (own, nodes, written) = join3(self.own_status(), self.nodes(), self.write_and_watch()).await;
        let written = written.and(nodes.as_ref().map(drop).map_err(Fault::clone));
        self.outcomes.add(Probe::Write, "", written.clone());
        let Ok(nodes) = nodes else {
            self.outcomes.skip_rest(&Probe::OF_PODS, "the nodes could not be read");
            return state::of_own_machine(self, own, &self.outcomes);
        };
        if nodes.is_empty() && self.options.nodes.is_empty() && own.is_ok_and(|own| own.workloads) {
            let fault = Fault::new(
                "this controller should run pods, but the cluster has no node yet",
                "see `k0s status`, and run the check again",
            );
            self.outcomes.add(Probe::Pod, "", Err(fault));
        }
        let controllers = self.controllers().await;
        let nodes = self.choose(nodes).await;
        let mut servers = Vec::new();
        if written.is_ok() && !nodes.is_empty() {
            servers = join(self.start_servers(&nodes), self.admit()).await.0;
            join(self.probe_network(&servers), self.reach_pods(&controllers, &servers)).await;
        }
        self.outcomes.skip_rest(
            &Probe::OF_PODS,
            match nodes.is_empty() && self.options.nodes.is_empty() {
                true => "the cluster has no nodes",
                false => "no test pod has started",
            },
        );
        self.await_state(&controllers, &servers).await;
        network::shared_addresses::explain(&nodes, &self.outcomes);
    }

    fn covers(&self, node: &str) -> bool {
        self.options.nodes.is_empty() || self.options.nodes.iter().any(|asked| asked == node)
    }

    fn by(&self, percent: u32) -> Instant {
        self.begun + self.options.part(percent)
    }

    /// Repeats `attempt` for a limited time, and returns the first success or the last fault.
    async fn repeat<T>(&self, attempt: impl AsyncFn() -> Result<T, Fault>) -> Result<T, Fault> {
        let end = Instant::now() + self.options.part(REPEATED_FOR);
        loop {
            match attempt().await {
                Err(_) if Instant::now() < end => sleep(AGAIN_AFTER).await,
                ended => return ended,
            }
        }
    }
}

fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}
