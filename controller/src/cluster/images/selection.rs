//! Chooses between our builds of the system images and the k0s project's builds, and records the choice in the cluster.
//!
//! Invariant: if no registry has an image, the cluster switches to it only when every node has reported that image. The choice
//! is recorded before a manifest names the image. `addons::image_choice` decides, `pulls` delays a change, and `stacks`
//! substitutes the result for the defaults of `spec.images`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use kube::ResourceExt;
use kube::api::{ListParams, PartialObjectMeta};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

use super::pulls::{self, CANNOT_PULL, PULL_WITHIN, Pull, Pulled};
use super::trials::{Trials, Use};
use crate::cluster::addons::image_choice::{self, Choices, Chosen, Holdings};
use crate::cluster::context::{Context, SYSTEM};
use crate::config::Images;
use crate::config::release::Kubernetes;
use crate::kubernetes::reconcile::{
    Cache, Decision, Describe, Failure, Memory, OnDemand, Part, Subject, Watches, all, api, named,
};
use crate::operation::rollout::{self, Rollout, Stage};
use crate::operation::upgrade_record::UpgradeRecord;

/// Annotation of a Node: the system images that it has, separated by commas, the preferred ones first.
pub const ANNOTATION: &str = "k0s.k0sproject.io/system-images";
/// Name of the ConfigMap that records the choices. It is created with the first choice.
const RECORD: &str = "k0s-images";
const SUBJECT: &str = "system images";
/// A node reports at most this many images.
const IMAGES_MAX: usize = 64;
const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(10);
const PULL_AGAIN_AFTER: Duration = Duration::from_secs(600);
/// Limit of concurrent pulls. It is lower than the number of steps that a reconciler may run at once, which leaves room for the
/// step that publishes the chosen images.
const PULLS_IN_FLIGHT_MAX: usize = 16;
/// How long to wait for a cluster's first nodes to report their images. Nodes of earlier releases and of upstream k0s never report
/// their images.
const REPORTED_WITHIN: Duration = Duration::from_secs(10);

/// Keeps the pods of these objects from being scheduled.
pub fn hold_back(objects: &mut [Value]) {
    for pod in
        objects.iter_mut().filter_map(|object| object.pointer_mut("/spec/template/spec")?.as_object_mut())
    {
        pod.insert("schedulingGates".to_owned(), json!([{"name": ANNOTATION}]));
    }
}

pub struct ImageNames {
    cx: Context,
    nodes: Cache<Option<Vec<String>>>,
    /// The system pods. They are watched only while an image is about to change or has just changed.
    pods: OnDemand<Use>,
    rollout: Cache<Stage>,
    reports: Memory<Reports>,
    trials: Memory<Trials>,
    pulled: watch::Sender<Pulled>,
    /// Time of the oldest failure in `pulled`.
    first_failure: Memory<Option<Instant>>,
}

/// Tracks the wait for a cluster's first nodes to report their images.
#[derive(Default)]
enum Reports {
    NoNode,
    AwaitedUntil(Instant),
    #[default]
    Done,
}

#[derive(Default)]
pub struct Facts {
    images: Images,
    kubernetes: Kubernetes,
    recorded: Choices,
    nodes: Holdings,
    /// The images that system pods cannot pull, or `None` if that does not affect the choice.
    failed_pulls: Option<BTreeSet<String>>,
    awaits_reports: bool,
    runs_pods: bool,
    running: Vec<String>,
    pulled: Pulled,
    /// The names of the existing pods that pull an image.
    pull_pods: BTreeSet<String>,
    is_emulated: bool,
    /// The images that were rolled back, as in [`Trials::failed`].
    taken_back: BTreeMap<String, String>,
    has_trials: bool,
}

#[derive(Debug)]
pub enum Step {
    Choose {
        record: Option<Choices>,
        publish: Option<Chosen>,
    },
    /// Makes a node pull an image, with the given pull policy.
    Pull(Pull, &'static str),
    /// Deletes the pod of a pull that is no longer needed, as after a rollback.
    RemovePod(String),
}

impl Facts {
    fn choose(&self, cannot_pull: &dyn Fn(&str) -> bool) -> image_choice::Decision {
        image_choice::decide(&self.images, self.kubernetes, &self.recorded, &self.nodes, cannot_pull)
    }

    fn choice(&self) -> image_choice::Decision {
        self.choose(&|image| self.failed_pulls.iter().any(|failed| failed.contains(image)))
    }

    /// Adds steps that make the nodes pull new images. Returns each image that must wait, mapped to the image that keeps running.
    fn hold(&self, choices: &Choices, decision: &mut Decision<Step>) -> BTreeMap<String, String> {
        let mut held = BTreeMap::new();
        let mut unneeded = self.pull_pods.clone();
        for wanted in image_choice::of_release(&self.images, self.kubernetes, choices) {
            if let Some(last) = self.taken_back.get(&wanted) {
                let subject = Subject::error(SUBJECT)
                    .key(&wanted)
                    .remedy("roll back the upgrade, or restart this controller to try again");
                decision.problem(
                    subject,
                    format!("the cluster has reverted to the image {last}, because the pods of {wanted} kept exiting"),
                );
                held.insert(wanted, last.clone());
                continue;
            }
            let Some(running) = pulls::replaced(&wanted, &self.running) else { continue };
            let pulls = pulls::needed(&wanted, &self.nodes, &self.pulled);
            if let Some((node, reason)) =
                pulls.iter().find_map(|pull| Some((&pull.node, self.pulled.get(pull)?.clone().err()?)))
            {
                let remedy = "give the node this release's image bundle, or delete the node if it is gone";
                decision.problem(
                    Subject::warning(SUBJECT).key(&wanted).remedy(remedy),
                    format!(
                        "the cluster keeps {running}, because the node {node} cannot get {wanted}: {reason}"
                    ),
                );
                decision.again_after = Some(PULL_AGAIN_AFTER / 10);
            }
            // Also hold kube-proxy back while the API servers emulate an earlier release, because it must not be newer than they are.
            if !pulls.is_empty() || self.is_emulated && wanted.contains("/kube-proxy:") {
                held.insert(wanted, running.clone());
            }
            for pull in pulls.into_iter().filter(|pull| !self.pulled.contains_key(pull)) {
                unneeded.remove(&pull.pod_name());
                let subject = Subject::warning(SUBJECT).key(format!("{pull:?}"));
                let step = Step::Pull(pull, self.images.default_pull_policy.as_str());
                decision.step(subject, step).within(2 * PULL_WITHIN).in_flight_max(PULLS_IN_FLIGHT_MAX);
            }
        }
        for pod in unneeded {
            decision
                .step(Subject::warning(SUBJECT).key(&pod), Step::RemovePod(pod))
                .in_flight_max(PULLS_IN_FLIGHT_MAX);
        }
        held
    }
}

impl Part for ImageNames {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let cx = &self.cx;
        let nodes = self.nodes.read()?;
        let images = cx.desired.borrow().of_objects().ok_or(Failure::Unknown)?.spec.images;
        let record = cx.within::<ConfigMap>(SYSTEM).get_opt(RECORD).await?;
        let running = pulls::running(cx).await?;
        if self.first_failure.get().take_if(|at| at.elapsed() > PULL_AGAIN_AFTER).is_some() {
            self.pulled.send_modify(|pulled| pulled.retain(|_, outcome| outcome.is_ok()));
        }
        let mut facts = Facts {
            running,
            pull_pods: pulls::pods(cx).await?,
            pulled: self.pulled.borrow().clone(),
            is_emulated: cx.emulated.borrow().is_some(),
            images,
            kubernetes: cx.settings.kubernetes.unwrap_or_default(),
            recorded: record.and_then(|record| record.data).unwrap_or_default(),
            awaits_reports: self.awaits_reports(&nodes),
            nodes,
            failed_pulls: None,
            runs_pods: cx.settings.runs_pods,
            ..Facts::default()
        };
        if facts.choose(&|_| false) != facts.choose(&|_| true) {
            facts.failed_pulls = Some(self.failed_pulls().await?);
        }
        self.follow_trials(&mut facts).await?;
        Ok(facts)
    }

    fn decide(facts: Facts, decision: &mut Decision<Step>) {
        let image_choice::Decision { choices, problem } = facts.choice();
        if let Some(message) = problem {
            let remedy = format!(
                "give every node this release of k0s and the same image bundle, or delete nodes that are gone. If all nodes can reach \
                 the registry, run `k0s kubectl -n kube-system delete configmap {RECORD}`"
            );
            decision.problem(Subject::warning(SUBJECT).remedy(remedy), message);
        }
        let record = (choices != facts.recorded).then(|| choices.clone());
        let nodes = facts.nodes.len() as u32;
        let is_provisional = facts.nodes.is_empty() || facts.awaits_reports;
        decision.again_after = facts.has_trials.then_some(2 * LOOK_AGAIN_AFTER);
        let held = facts.hold(&choices, decision);
        // If this controller runs pods, do not publish a provisional choice of images. Its own node registers in a moment, and the
        // system pods start sooner if they need not be replaced after the final choice.
        let publish =
            (!(is_provisional && facts.runs_pods)).then_some(Chosen { nodes, choices, is_provisional, held });
        decision.step(Subject::warning(SUBJECT), Step::Choose { record, publish });
        if facts.failed_pulls.is_some() || facts.awaits_reports {
            decision.again_after = Some(LOOK_AGAIN_AFTER);
        }
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        let (record, publish) = match step {
            Step::Choose { record, publish } => (record, publish),
            Step::Pull(pull, policy) => return self.pull(pull, policy).await,
            Step::RemovePod(pod) => {
                return pulls::remove_pod(&self.cx, pod)
                    .await
                    .describe(&format!("cannot delete the pod {pod}"));
            }
        };
        if let Some(choices) = record {
            let record = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": RECORD}, "data": choices});
            api::apply(&self.cx.within::<ConfigMap>(SYSTEM), &record)
                .await
                .describe("cannot record the chosen images")?;
            tracing::info!("{} system images come from the nodes' bundles now", choices.len());
        }
        self.cx.images.send_if_modified(|last| std::mem::replace(last, publish.clone()) != *publish);
        Ok(())
    }
}

impl ImageNames {
    pub fn new(cx: Context, watches: &mut Watches) -> ImageNames {
        let pulled = watch::Sender::default();
        watches.value(&pulled);
        watches.value(&cx.desired);
        watches.value(&cx.emulated);
        watches.changes(cx.within::<ConfigMap>(SYSTEM), named(RECORD));
        let images = |node: PartialObjectMeta<Node>| {
            let is_linux = node.labels().get("kubernetes.io/os").is_none_or(|os| os == "linux");
            is_linux.then(|| {
                Some(
                    node.annotations()
                        .get(ANNOTATION)?
                        .split(',')
                        .take(IMAGES_MAX)
                        .map(str::to_owned)
                        .collect(),
                )
            })
        };
        ImageNames {
            nodes: watches.cache(cx.all(), all(), images),
            rollout: watches
                .cache(Rollout::api(&cx.client), named(rollout::NAME), |map| Some(Rollout::of(map).stage)),
            pods: watches.on_demand(cx.within::<Pod>(SYSTEM), all(), |pod| Some(Use::of(pod))),
            cx,
            reports: Memory::default(),
            trials: Memory::default(),
            pulled,
            first_failure: Memory::default(),
        }
    }

    async fn follow_trials(&self, facts: &mut Facts) -> Result<(), Failure> {
        let wanted = image_choice::of_release(&facts.images, facts.kubernetes, &facts.choice().choices);
        let due: Vec<_> = wanted
            .iter()
            .filter_map(|new| Some((new.clone(), pulls::replaced(new, &facts.running)?.clone())))
            .collect();
        if !due.is_empty() || self.trials.get().is_watching() {
            let has_plan = self.rollout.only()? == Some(Stage::Running);
            let is_judged = has_plan || UpgradeRecord::is_on_trial(&self.cx.settings.paths);
            let follow = |pods: &BTreeMap<_, _>| {
                self.trials.get().follow(due, &Vec::from_iter(pods.values()), is_judged)
            };
            self.pods.cache().view(follow)?;
        } else {
            self.pods.stop();
        }
        let trials = self.trials.get();
        (facts.taken_back, facts.has_trials) = (trials.failed.clone(), trials.is_watching());
        Ok(())
    }

    async fn pull(&self, pull: &Pull, policy: &str) -> Result<(), Failure> {
        let outcome = pull
            .run(&self.cx, policy)
            .await
            .describe(&format!("cannot make the node {} pull {}", pull.node, pull.image))?;
        if outcome.is_err() {
            self.first_failure.get().get_or_insert_with(Instant::now);
        }
        self.pulled.send_modify(|pulled| drop(pulled.insert(pull.clone(), outcome)));
        Ok(())
    }

    fn awaits_reports(&self, nodes: &Holdings) -> bool {
        let mut reports = self.reports.get();
        *reports = match *reports {
            _ if nodes.is_empty() => Reports::NoNode,
            _ if nodes.values().all(Option::is_some) => Reports::Done,
            Reports::NoNode => Reports::AwaitedUntil(Instant::now() + REPORTED_WITHIN),
            Reports::AwaitedUntil(end) if Instant::now() < end => Reports::AwaitedUntil(end),
            _ => Reports::Done,
        };
        matches!(*reports, Reports::AwaitedUntil(_))
    }

    /// Returns the images that system pods have failed to pull.
    async fn failed_pulls(&self) -> kube::Result<BTreeSet<String>> {
        let of_pod = |pod: Pod| {
            let status = pod.status.unwrap_or_default();
            let containers =
                status.init_container_statuses.into_iter().chain(status.container_statuses).flatten();
            Vec::from_iter(containers.filter_map(|container| {
                let reason = container.state?.waiting?.reason?;
                CANNOT_PULL.contains(&reason.as_str()).then_some(container.image)
            }))
        };
        let pending = ListParams::default().fields("status.phase=Pending");
        Ok(api::list(&self.cx.within::<Pod>(SYSTEM), pending, of_pod).await?.into_iter().flatten().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_choice_is_provisional_until_the_first_nodes_have_reported() {
        for (has_node, awaits_reports, runs_pods, expected) in [
            (false, false, false, "nodes: 0, choices: {}, is_provisional: true"),
            (false, false, true, "record: None, publish: None"),
            (true, true, false, "nodes: 1, choices: {}, is_provisional: true"),
            (true, false, true, "is_provisional: false"),
        ] {
            let nodes = has_node.then(|| ("a".to_owned(), None)).into_iter().collect();
            let decision =
                Decision::of::<ImageNames>(Facts { nodes, awaits_reports, runs_pods, ..Facts::default() });
            decision.assert(&[expected]);
            assert_eq!(decision.again_after.is_some(), awaits_reports);
        }
    }

    #[test]
    fn the_pod_of_a_pull_is_deleted_unless_its_image_is_still_needed() {
        let images = Images::default();
        let needed = Pull { image: images.reference(&images.kube_proxy), node: "silent".to_owned() };
        Decision::of::<ImageNames>(Facts {
            nodes: [(needed.node.clone(), None)].into(),
            running: vec!["a/kube-proxy:old".to_owned()],
            pull_pods: [needed.pod_name(), "k0s-pull-left".to_owned()].into(),
            ..Facts::default()
        })
        .assert(&["Pull(", "RemovePod(\"k0s-pull-left\")", "Choose"]);
    }

    #[test]
    fn an_add_on_keeps_its_image_until_every_node_has_the_next_one() {
        let images = Images::default();
        let held = ": \"a/kube-proxy:old\"}";
        let image = images.reference(&images.kube_proxy);
        for (outcome, is_emulated, expected) in [
            (None, false, &["node: \"silent\"", held][..]),
            (Some(Err("no route".to_owned())), false, &[held, "the node silent cannot get"]),
            (Some(Ok(())), false, &["held: {}"]),
            (Some(Ok(())), true, &[held]),
        ] {
            let pull = Pull { image: image.clone(), node: "silent".to_owned() };
            Decision::of::<ImageNames>(Facts {
                nodes: [("has".to_owned(), Some(vec![image.clone()])), (pull.node.clone(), None)].into(),
                running: vec!["a/kube-proxy:old".to_owned()],
                pulled: Some(pull).zip(outcome).into_iter().collect(),
                is_emulated,
                ..Facts::default()
            })
            .assert(expected);
        }
    }
}
