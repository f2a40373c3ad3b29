//! Chooses between our builds of the system images and the k0s project's, and records the choice in the cluster.
//!
//! Invariant: the cluster changes to an image that no registry has only when every node has reported it, and records that before a
//! manifest names it. `choice` decides; `stacks` puts the result in place of the defaults of `spec.images`.

mod choice;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{ListParams, Patch, PatchParams};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use worker::status::problems::{Reporter, Severity};

pub use self::choice::{Choices, Holdings, OWN, use_in};
use super::applier::FIELD_MANAGER;
use super::{Desired, api};
use crate::config::Images;
use crate::release::Kubernetes;

/// Annotation of a Node: the system images that it has, separated by commas, the preferred ones first.
pub const ANNOTATION: &str = "k0s.k0sproject.io/system-images";
/// The ConfigMap with the choices. It exists from the first one on.
const RECORD: &str = "k0s-images";
const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// Time for the first nodes of a cluster to report. Those of earlier releases and of upstream k0s never do.
const REPORTED_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chosen {
    pub choices: Choices,
    /// True until the first nodes have reported. A pod with the wrong image would hold up an air-gapped node until its pulls time out.
    pub is_provisional: bool,
}

/// Keeps the pods of these objects from being scheduled.
pub fn hold_back(objects: &mut [Value]) {
    for pod in
        objects.iter_mut().filter_map(|object| object.pointer_mut("/spec/template/spec")?.as_object_mut())
    {
        pod.insert("schedulingGates".to_owned(), json!([{"name": ANNOTATION}]));
    }
}

pub struct ImageNames<'a> {
    pub client: &'a Client,
    pub kubernetes: Kubernetes,
    pub runs_pods: bool,
    /// `None` until the first decision.
    pub choices: &'a watch::Sender<Option<Chosen>>,
}

impl ImageNames<'_> {
    pub async fn run(
        self,
        mut desired: watch::Receiver<Desired>,
        mut holdings: watch::Receiver<Option<Holdings>>,
    ) -> Infallible {
        let (problem, mut was_empty, mut reports_due) =
            (Reporter::new("system images"), false, Instant::now());
        let mut edits = pin!(watcher::watch_object(self.maps(), RECORD).default_backoff());
        loop {
            let (config, nodes) =
                (desired.borrow_and_update().of_objects(), holdings.borrow_and_update().clone());
            let mut is_open = true;
            if let (Some(config), Some(nodes)) = (config, nodes) {
                if std::mem::replace(&mut was_empty, nodes.is_empty()) {
                    reports_due = Instant::now() + REPORTED_WITHIN;
                }
                if !nodes.values().any(Option::is_none) {
                    reports_due = Instant::now();
                }
                let awaits_reports = Instant::now() < reports_due;
                match self.round(&config.spec.images, &nodes, &problem).await {
                    Ok((choices, depends_on_pulls)) => {
                        is_open = depends_on_pulls || awaits_reports;
                        self.publish(Chosen { choices, is_provisional: nodes.is_empty() || awaits_reports });
                    }
                    Err(error) => problem.report(
                        Severity::Warning,
                        format!("cannot record them: {}", api::reason(&error)),
                        "",
                    ),
                }
            }
            tokio::select! {
                Ok(()) = desired.changed() => {}
                Ok(()) = holdings.changed() => {}
                Some(_) = edits.next() => {}
                () = sleep(LOOK_AGAIN_AFTER), if is_open => {}
            }
        }
    }

    fn maps(&self) -> Api<ConfigMap> {
        Api::namespaced(self.client.clone(), "kube-system")
    }

    /// Also returns true if a pull that fails later would change the result.
    async fn round(
        &self,
        images: &Images,
        nodes: &Holdings,
        problem: &Reporter,
    ) -> kube::Result<(Choices, bool)> {
        let recorded = self.maps().get_opt(RECORD).await?.and_then(|record| record.data).unwrap_or_default();
        let decide = |cannot_pull: &dyn Fn(&str) -> bool| {
            choice::decide(images, self.kubernetes, &recorded, nodes, cannot_pull)
        };
        let mut decision = decide(&|_| false);
        let depends_on_pulls = decision != decide(&|_| true);
        if depends_on_pulls {
            let failed = self.failed_pulls().await?;
            decision = decide(&|image| failed.contains(image));
        }
        if decision.choices != recorded {
            self.record(&decision.choices).await?;
        }
        match decision.problem {
            None => problem.resolve(),
            Some(message) => problem.report(
                Severity::Warning,
                message,
                format!(
                    "give every node this release of k0s and the same image bundle, or delete nodes that are gone; if all nodes reach \
                     the registry, run `k0s kubectl -n kube-system delete configmap {RECORD}`"
                ),
            ),
        }
        Ok((decision.choices, depends_on_pulls))
    }

    fn publish(&self, chosen: Chosen) {
        // This controller's own node comes in a moment, and its pods start sooner without a rollout.
        let chosen = Some(chosen).filter(|chosen| !(chosen.is_provisional && self.runs_pods));
        self.choices.send_if_modified(|last| std::mem::replace(last, chosen.clone()) != chosen);
    }

    async fn record(&self, choices: &Choices) -> kube::Result<()> {
        let record = Patch::Apply(
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": RECORD}, "data": choices}),
        );
        self.maps().patch(RECORD, &PatchParams::apply(FIELD_MANAGER).force(), &record).await?;
        tracing::info!("{} system images come from the nodes' bundles now", choices.len());
        Ok(())
    }

    /// Images that system pods cannot get.
    async fn failed_pulls(&self) -> kube::Result<BTreeSet<String>> {
        let pods = Api::<Pod>::namespaced(self.client.clone(), "kube-system");
        let mut failed = BTreeSet::new();
        for status in pods
            .list(&ListParams::default().fields("status.phase=Pending"))
            .await?
            .into_iter()
            .filter_map(|pod| pod.status)
        {
            for container in
                status.init_container_statuses.into_iter().chain(status.container_statuses).flatten()
            {
                let reason = container.state.and_then(|state| state.waiting?.reason).unwrap_or_default();
                if ["ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull"].contains(&reason.as_str()) {
                    failed.insert(container.image);
                }
            }
        }
        Ok(failed)
    }
}
