//! Keeps a Helm release for each Chart object, and a Chart object for each chart of the configuration.
//!
//! Invariant: a release that was deployed once is uninstalled only after its Chart object was deleted. Every operation can be killed at
//! any point; the next one repairs what it has left.
//!
//! This file decides when a chart is worked on. `declared` makes the objects, `release` has the operations, and `program` runs Helm.

mod chart;
mod declared;
mod program;
mod release;
mod repository;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use kube::Client;
use kube::api::ListParams;
use kube::runtime::{WatchStreamExt, watcher};
use tokio::sync::watch;
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio::time::{Instant, sleep_until};
use worker::status::problems::{Reporter, Severity};

use self::chart::Chart;
use self::declared::Peers;
pub use self::declared::{ANNOTATION, summary};
use self::program::Program;
use self::release::Surroundings;
use super::{Desired, Settings, api};
use crate::config;

/// Pause after a failed operation. It doubles with each further failure of the same settings.
const RETRY_AFTER: Duration = Duration::from_secs(5);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);
/// Pause when the API server asks for one, and the number of such pauses in a row that are not reported.
const BUSY_FOR: Duration = Duration::from_secs(1);
const QUIET_BUSY_ROUNDS: u32 = 10;
/// Pause between two comparisons with the files of the other controllers.
const COMPARE_EVERY: Duration = Duration::from_secs(15);
/// Limit of `concurrencyLevel`: each operation is a process.
const OPERATIONS_MAX: usize = 10;

/// A chart that is not as it shall be.
struct Open {
    problem: Reporter,
    /// The object's generation at the last operation.
    generation: Option<i64>,
    operation: Option<AbortHandle>,
    failures: u32,
    retry_at: Option<Instant>,
}

struct Charts {
    client: Client,
    program: Arc<Program>,
    open: BTreeMap<String, Open>,
    operations: JoinSet<Result<(), String>>,
}

/// `own_lease` is the name of this controller's lease.
pub async fn run(
    client: &Client,
    settings: &Settings,
    own_lease: &str,
    mut desired: watch::Receiver<Desired>,
    mut nodes: watch::Receiver<Option<u32>>,
) -> Infallible {
    let (problem, files) = (Reporter::new("Helm charts"), Reporter::new("spec.extensions.helm"));
    chart::DEFINITION.establish(client).await;
    nodes.wait_for(Option::is_some).await.map(drop).ok();
    let program = Arc::new(Program::new(&settings.paths, desired.borrow().config.spec.api.address));
    let mut charts =
        Charts { client: client.clone(), program, open: BTreeMap::new(), operations: JoinSet::new() };
    let mut changes = pin!(watcher(chart::objects(client), watcher::Config::default()).default_backoff());
    let peers =
        (settings.has_peers && !settings.has_dynamic_config).then_some(Peers { own_lease, files: &files });
    let mut busy_rounds = 0;
    loop {
        let config = desired.borrow_and_update().of_objects();
        let mut again_at = None;
        if let Some(helm) = config.map(|config| config.spec.extensions.helm) {
            let has_nodes = *nodes.borrow() != Some(0);
            match charts.round(&helm, peers, has_nodes).await {
                Ok(has_charts) => {
                    problem.resolve();
                    busy_rounds = 0;
                    again_at = (has_charts && peers.is_some()).then(|| Instant::now() + COMPARE_EVERY);
                }
                Err(error) if api::is_busy(&error) && busy_rounds < QUIET_BUSY_ROUNDS => {
                    busy_rounds += 1;
                    again_at = Some(Instant::now() + BUSY_FOR);
                }
                Err(error) => {
                    problem.report(Severity::Error, api::reason(&error), "");
                    again_at = Some(Instant::now() + RETRY_AFTER);
                }
            }
        }
        let retries = charts.open.values().filter_map(|open| open.retry_at).filter(|at| *at > Instant::now());
        let again_at = retries.chain(again_at).min();
        tokio::select! {
            Some(_) = changes.next() => {}
            Ok(()) = desired.changed() => {}
            Some(ended) = charts.operations.join_next_with_id() => match ended {
                Ok((id, outcome)) => charts.ended(id, outcome),
                Err(aborted) if aborted.is_cancelled() => charts.ended(aborted.id(), Ok(())),
                Err(panicked) => charts.ended(panicked.id(), Err(panicked.to_string())),
            },
            () = async { match again_at { Some(at) => sleep_until(at).await, None => pending().await } } => {}
        }
    }
}

impl Charts {
    /// Brings the objects up to date, and starts the operations that are due. Returns false if there is no chart.
    async fn round(
        &mut self,
        helm: &config::Helm,
        peers: Option<Peers<'_>>,
        has_nodes: bool,
    ) -> kube::Result<bool> {
        let objects = chart::objects(&self.client);
        let mut all = objects.list(&ListParams::default()).await?.items;
        if declared::update(&self.client, helm, &all, peers).await? {
            all = objects.list(&ListParams::default()).await?.items;
        }
        let all: Vec<Chart> = all.into_iter().map(Chart).collect();
        let has_failed = |chart: &Chart| self.open.get(&chart.name()).is_some_and(|open| open.failures > 0);
        let mut due: Vec<&Chart> = all.iter().filter(|chart| chart.needs_work()).collect();
        due.sort_by_key(|chart| (chart.order(), has_failed(chart)));
        let mut to_deploy = due.iter().filter(|chart| !chart.is_deleted()).peekable();
        let lowest = to_deploy.peek().map_or(i64::MAX, |chart| chart.order());
        let blocker =
            to_deploy.find(|chart| chart.order() == lowest && has_failed(chart)).map(|chart| chart.name());
        self.open
            .retain(|name, open| open.operation.is_some() || due.iter().any(|chart| chart.name() == *name));
        let limit = usize::try_from(helm.concurrency_level).unwrap_or(1).clamp(1, OPERATIONS_MAX);
        for chart in due {
            let open = self.open.entry(chart.name()).or_insert_with_key(|name| Open {
                problem: Reporter::new(format!("chart {name}")),
                generation: None,
                operation: None,
                failures: 0,
                retry_at: None,
            });
            if let Some(operation) = &open.operation {
                // It may wait for what the new settings mend.
                if open.generation != chart.0.metadata.generation {
                    operation.abort();
                }
                continue;
            }
            if !chart.is_deleted() && chart.order() > lowest {
                if let Some(blocker) = &blocker {
                    open.problem.report(
                        Severity::Warning,
                        format!("waits for {blocker}, which has a lower order"),
                        "",
                    );
                }
                continue;
            }
            if open.generation != chart.0.metadata.generation {
                (open.generation, open.failures, open.retry_at) = (chart.0.metadata.generation, 0, None);
            }
            if self.operations.len() < limit && open.retry_at.is_none_or(|at| at <= Instant::now()) {
                let around = Surroundings {
                    client: self.client.clone(),
                    program: Arc::clone(&self.program),
                    repositories: helm.repositories.clone(),
                    has_nodes,
                    rival: chart.rival(&all),
                };
                open.operation = Some(self.operations.spawn(release::reconcile(chart.clone(), around)));
            }
        }
        Ok(!all.is_empty())
    }

    fn ended(&mut self, id: Id, outcome: Result<(), String>) {
        let Some(open) = self
            .open
            .values_mut()
            .find(|open| open.operation.as_ref().is_some_and(|operation| operation.id() == id))
        else {
            return;
        };
        (open.operation, open.retry_at) = (None, None);
        match outcome {
            Ok(()) => open.problem.resolve(),
            Err(reason) => {
                let pause =
                    RETRY_AFTER.saturating_mul(2u32.saturating_pow(open.failures)).min(RETRY_AFTER_MAX);
                (open.failures, open.retry_at) = (open.failures + 1, Some(Instant::now() + pause));
                open.problem.report(Severity::Error, reason, "");
            }
        }
    }
}
