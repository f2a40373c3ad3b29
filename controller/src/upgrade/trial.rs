//! The code that a new release runs during its trial, the test run before it is installed. The new release reports itself as not
//! ready until `k0s check` finds no failures other than those from before the upgrade.
//!
//! The old release decides the outcome, in `guard`. If the old release is `+k0s.100`, it decides by readiness alone.

pub(crate) mod node_check;
pub(crate) mod probes;
pub(crate) mod responder;

use std::future::pending;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use tokio::time::{Instant, sleep};
use worker::host::paths::Paths;
use worker::role::{self, profile};
use worker::status::detection::OnTrial;
use worker::status::problems::{Reporter, Severity};
use worker::status::report::{TRIAL, all_problems};

use self::node_check::Request;
use self::probes::{AddOns, Prober, Scope};
use super::guard::before::Before;
use crate::cluster::nodes::worker_config::OFFERED;
use crate::kubernetes::reconcile::Failure;
use crate::operation::baseline;
use crate::operation::probe::{Failed, Probe};
use crate::operation::rollout::{Rollout, SYSTEM};
use crate::operation::upgrade_record::{UpgradeRecord, UpgradeState};

const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The check waits while nodes pull the add-ons' images, but at most for the trial's time limit divided by this number.
const PULLS_PART: u32 = 3;

pub enum Judge {
    /// A controller, with the name of its node if it runs pods.
    Controller(Prober, Option<String>),
    Worker {
        node: String,
        profile: String,
    },
}

/// If this machine runs a new release on trial, keeps the machine from being ready until `k0s check` passes. The machine becomes
/// not ready at the call, before the future is polled. The future never completes.
pub fn follow(paths: Paths, judge: Judge) -> impl Future<Output = ()> {
    let trial = UpgradeRecord::read(&paths)
        .ok()
        .flatten()
        .filter(|record| record.state == UpgradeState::Trial && super::guard::is_guarded());
    let problem = Reporter::new(TRIAL);
    let on_trial = trial.as_ref().map(|_| OnTrial::begin());
    if trial.is_some() {
        wait(&problem);
    }
    async move {
        if let Some(record) = trial {
            tokio::select! {
                () = Box::pin(judge.run(&paths, &record, &problem)) => {}
                () = async { while UpgradeRecord::is_on_trial(&paths) { sleep(LOOK_EVERY).await } } => {}
            }
        }
        drop(problem);
        drop(on_trial);
        pending().await
    }
}

fn wait(problem: &Reporter) {
    problem.report(Severity::Waiting, "the new release has not passed `k0s check` yet", "");
}

impl Judge {
    pub fn of_worker(options: &role::Config) -> Judge {
        let source = profile::Source {
            profile: options.profile.clone(),
            release: options.kubernetes_minor.clone(),
            paths: options.paths.clone(),
        };
        Judge::Worker { node: options.kubelet.node_name(), profile: source.name() }
    }

    /// Repeats the check until it passes. A controller is checked again when the add-ons change.
    async fn run(&self, paths: &Paths, record: &UpgradeRecord, problem: &Reporter) {
        let before = Before::read(paths, &record.id);
        let begun = Instant::now();
        let mut request =
            Request { upgrade: record.id.clone(), baseline: before.baseline.clone(), ..Request::default() };
        let mut passed_with = None;
        loop {
            sleep(LOOK_EVERY).await;
            if all_problems(Vec::new())
                .iter()
                .any(|problem| problem.subject != TRIAL && before.is_new(problem))
            {
                continue;
            }
            let (add_ons, is_pulling) = self.add_ons().await;
            let awaits_pulls =
                is_pulling && begun.elapsed() < Duration::from_secs(record.seconds) / PULLS_PART;
            if passed_with.take_if(|passed| *passed != add_ons || awaits_pulls).is_some() {
                wait(problem);
            }
            if passed_with.is_some() || awaits_pulls {
                continue;
            }
            let failed = self.check(paths, &request).await.unwrap_or_else(|failure| {
                let failed = Failed::of_cluster(Probe::Write, failure.to_string());
                Vec::from_iter(baseline::counts(before.baseline.as_ref(), &failed).then_some(failed))
            });
            problem.show(Severity::NotReady, failed.first().map(ToString::to_string), "");
            (passed_with, request.is_repeated) = (failed.is_empty().then_some(add_ons), !failed.is_empty());
        }
    }

    async fn add_ons(&self) -> (Option<AddOns>, bool) {
        match self {
            Judge::Controller(prober, _) => (prober.add_ons().await.ok(), prober.is_pulling().await),
            Judge::Worker { .. } => (None, false),
        }
    }

    async fn check(&self, paths: &Paths, request: &Request) -> Result<Vec<Failed>, Failure> {
        match self {
            Judge::Controller(prober, node) => {
                let of_plan = Rollout::read(&prober.client()?).await?.baseline_of(&request.upgrade);
                let baseline = request.baseline.as_ref().or(of_plan.as_ref());
                Ok(prober.judge(&Scope::Controller(node.clone()), baseline, request.limit()).await)
            }
            Judge::Worker { node, profile } => {
                let client = role::api_client::of_file(&paths.kubelet_kubeconfig_in_use())
                    .await
                    .map_err(|error| error.to_string())?;
                let profile = Api::<ConfigMap>::namespaced(client.clone(), SYSTEM).get(profile).await?;
                if !profile.data.is_some_and(|data| data.contains_key(OFFERED)) {
                    tracing::warn!(
                        "the controllers run a release that cannot check this node, so only the node's own status decides whether the new release stays"
                    );
                    return Ok(Vec::new());
                }
                Ok(request
                    .clone()
                    .ask(&client, node)
                    .await?
                    .ok_or("no controller has checked this node".to_owned())?)
            }
        }
    }
}
