//! Keeps a Helm release for each Chart object, and a Chart object for each chart of the configuration.
//!
//! Invariant: a release that was deployed once is uninstalled only after its Chart object was deleted. Every operation can be killed at
//! any point; the next one repairs what it has left.
//!
//! This file decides when a chart is worked on. `declared` makes the objects, `operation` changes a release, and `program` runs Helm.

mod chart;
mod declared;
mod operation;
pub mod passwords;
mod program;
mod release;
mod repository;

use std::collections::BTreeMap;
use std::time::Duration;

use backoff::Backoff;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, ListParams, PartialObjectMeta};
use kube::{Api, ResourceExt};
use serde_json::json;
use tokio::sync::watch;

pub use self::declared::{ANNOTATION, summary};
use self::declared::{Declaration, OtherFiles};
use self::operation::Operation;
use self::program::Program;
use super::context::Context;
use super::unconfirmed::Unconfirmed;
use crate::config::Helm;
use crate::reconcile::{Cache, Decision, Failure, Part, Subject, Watches, all, api, leadership};
use crate::resources::chart::{Chart, NAMESPACE};

const SUBJECT: &str = "Helm charts";
/// Pauses after failed operations with the same settings.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(600));
/// Pause between two comparisons with the files of the other controllers.
const COMPARE_EVERY: Duration = Duration::from_secs(15);
/// Limit of `concurrencyLevel`: each operation is a process.
const OPERATIONS_MAX: usize = 10;

pub struct Charts {
    cx: Context,
    objects: Api<Chart>,
    program: Program,
    /// Versions of the Secrets with logins.
    secrets: Cache<String>,
    written: watch::Sender<BTreeMap<String, Declaration>>,
}

#[derive(Default)]
pub struct Facts {
    helm: Helm,
    objects: Vec<Chart>,
    secrets: BTreeMap<String, String>,
    written: BTreeMap<String, Declaration>,
    /// `None` unless there are charts, and each controller has a file of its own.
    others: Option<OtherFiles>,
}

pub enum Step {
    Declare(Box<Declaration>),
    Delete(String),
    Operate(Box<Operation>),
}

impl Charts {
    pub fn new(cx: Context, watches: &mut Watches) -> Charts {
        let (objects, written) = (cx.define(watches), watch::Sender::default());
        watches.changes(objects.clone(), all());
        watches.value(&cx.desired);
        watches.value(&written);
        let version = |secret: PartialObjectMeta<Secret>| {
            secret.resource_version().filter(|_| secret.name_any().starts_with(declared::PREFIX))
        };
        let secrets = watches.cache(cx.within(NAMESPACE), all().fields("type=Opaque"), version);
        Charts {
            objects,
            program: Program::new(&cx.settings.paths, cx.own.spec.api.address),
            secrets,
            written,
            cx,
        }
    }
}

impl Part for Charts {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::error(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let mut helm = self.cx.desired.borrow().of_objects().ok_or(Failure::Unknown)?.spec.extensions.helm;
        let (secrets, written) = (self.secrets.read()?, self.written.borrow().clone());
        if self.cx.settings.has_dynamic_config && secrets.contains_key(passwords::SECRET) {
            passwords::fill_in(&self.cx, &mut helm).await?;
        }
        let (objects, settings) = (self.objects.list(&ListParams::default()).await?.items, &self.cx.settings);
        let others = match settings.has_peers && !settings.has_dynamic_config && !objects.is_empty() {
            true => Some(declared::other_files(&self.cx).await?),
            false => None,
        };
        if let Some(mark) = Unconfirmed::in_directory(&settings.paths.helm_dir()) {
            mark.confirm(&declared::differences(&helm, &objects))?;
        }
        Ok(Facts { helm, objects, secrets, written, others })
    }

    fn decide(Facts { helm, objects, secrets, written, others }: Facts, decision: &mut Decision<Step>) {
        decision.again_after = others.is_some().then_some(COMPARE_EVERY);
        let others = others.unwrap_or_default();
        compare(&helm, &others, decision);
        let mut unwritten = declared::declarations(&helm, &objects, &secrets);
        unwritten.retain(|declaration| written.get(&declaration.name) != Some(declaration));
        for declaration in &unwritten {
            decision.step(
                Subject::error(SUBJECT).key(&declaration.name),
                Step::Declare(Box::new(declaration.clone())),
            );
        }
        let mut due = Vec::new();
        for chart in &objects {
            let name = chart.name_any();
            if declared::is_dropped(chart, &helm, &others) {
                decision.step(Subject::error(SUBJECT).key(&name), Step::Delete(name));
            } else if chart.needs_work() && !unwritten.iter().any(|declaration| declaration.name == name) {
                due.push(chart);
            }
        }

        due.sort_by_key(|chart| chart.spec.order);
        let to_deploy = || due.iter().filter(|chart| !chart.is_deleted());
        let lowest = to_deploy()
            .map(|chart| chart.spec.order)
            .chain(unwritten.iter().map(|declaration| declaration.spec.order))
            .min();
        let blocker = to_deploy().find(|chart| Some(chart.spec.order) == lowest && chart.status.has_error());
        let limit = usize::try_from(helm.concurrency_level).unwrap_or(1).clamp(1, OPERATIONS_MAX);
        for &chart in &due {
            let name = format!("chart {}", chart.name_any());
            // An operation in flight may wait for what new settings mend.
            let edition = (chart.uid(), chart.metadata.generation);
            if chart.is_deleted() || Some(chart.spec.order) == lowest {
                let operation = Operation {
                    chart: chart.clone(),
                    repositories: helm.repositories.clone(),
                    rival: chart.rival(&objects),
                };
                let within = operation.within();
                let task = decision.step(Subject::error(name), Step::Operate(Box::new(operation)));
                task.edition(edition).retry(RETRY).within(within).in_flight_max(limit);
                continue;
            }
            decision.postpone(Subject::error(&name)).edition(edition);
            if let Some(blocker) = blocker {
                decision.problem(
                    Subject::warning(name),
                    format!("waits for {}, which has a lower order", blocker.name_any()),
                );
            }
        }
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        match step {
            Step::Declare(declaration) => {
                let new = declaration.clone().write(&self.cx).await?;
                self.written
                    .send_if_modified(|written| written.insert(new.name.clone(), new.clone()) != Some(new));
                Ok(())
            }
            Step::Delete(name) => {
                Ok(api::optional(self.objects.delete(name, &DeleteParams::default()).await).map(drop)?)
            }
            Step::Operate(operation) => operation.run(&self.cx.client, &self.program).await,
        }
    }

    async fn show(&self, step: &Step, failure: &str) -> kube::Result<()> {
        let Step::Operate(operation) = step else { return Ok(()) };
        api::merge_status(&self.objects, &operation.chart.name_any(), json!({"status": {"error": failure}}))
            .await
            .map(drop)
    }
}

fn compare(helm: &Helm, others: &OtherFiles, decision: &mut Decision<Step>) {
    let own = summary(helm);
    let differing = others.iter().filter(|(_, file)| file.as_ref().is_some_and(|file| *file != own));
    let leases = differing.map(|(lease, _)| lease.as_str()).collect::<Vec<_>>().join(", ");
    if !leases.is_empty() {
        let remedy = format!(
            "give all controllers the same charts, or delete the lease of one that is gone (namespace {})",
            leadership::NAMESPACE
        );
        let message = format!(
            "the files of the controllers differ, those with the leases {leases} from this one's: a chart stays installed while any file has it"
        );
        decision.problem(Subject::warning("spec.extensions.helm").remedy(remedy), message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;
    use crate::resources::chart::Spec;

    fn name(step: &Step) -> String {
        match step {
            Step::Declare(declaration) => format!("declare {}", declaration.name),
            Step::Delete(name) => format!("delete {name}"),
            Step::Operate(operation) => format!("operate {}", operation.chart.name_any()),
        }
    }

    #[test]
    fn a_chart_waits_for_lower_orders_only() {
        for (order, error, configured, expected) in [
            (1, "", None, &["operate a"][..]),
            (1, "broken", None, &["operate a", "chart b: waits for a"]),
            (2, "broken", None, &["operate a", "operate b"]),
            (3, "", Some(1), &["declare k0s-addon-chart-c"]),
            (3, "", Some(2), &["declare k0s-addon-chart-c", "operate b"]),
        ] {
            let mut objects = [("a", order), ("b", 2)]
                .map(|(name, order)| Chart::new(name, Spec { order, ..Spec::default() }));
            objects[0].status.error = Some(error.to_owned());
            let mut facts = Facts { objects: objects.into(), ..Facts::default() };
            facts.helm.charts.extend(configured.map(|order| config::Chart {
                name: "c".to_owned(),
                order,
                ..Default::default()
            }));
            Decision::of::<Charts>(facts).check(name, expected);
        }
    }

    #[test]
    fn an_object_is_deleted_only_if_it_was_declared_and_no_file_may_have_it() {
        for (was_declared, other, expected) in [
            (true, Some(""), &["delete"][..]),
            (false, Some(""), &["operate"]),
            (true, None, &["operate"]),
            (true, Some("b=1,a=2"), &["operate", "the files of the controllers differ"]),
        ] {
            let mut object = Chart::new("k0s-addon-chart-a", Spec::default());
            object
                .annotations_mut()
                .extend(was_declared.then(|| (declared::DECLARED.to_owned(), String::new())));
            let others = Some([("other".to_owned(), other.map(str::to_owned))].into());
            Decision::of::<Charts>(Facts { objects: vec![object], others, ..Facts::default() })
                .check(name, expected);
        }
    }
}
