//! Keeps a Helm release for each Chart object, and a Chart object for each chart of the configuration.
//!
//! Invariant: a release that has ever been deployed is uninstalled only after its Chart object was deleted. Every operation can
//! be killed at any point, and the next operation repairs what was left behind.
//!
//! This file decides when to work on a chart. `declared` creates the objects, `operation` changes a release, and `program`
//! runs Helm.

mod attempts;
mod chart;
mod declared;
mod operation;
pub mod passwords;
mod program;
mod release;
mod repository;
mod stored;
mod values;
mod workloads;

use std::collections::BTreeMap;
use std::time::Duration;

use backoff::Backoff;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, ListParams, PartialObjectMeta};
use kube::{Api, ResourceExt};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

use self::attempts::Attempts;
pub use self::declared::{ANNOTATION, summary};
use self::declared::{Declaration, OtherFiles};
use self::operation::Operation;
use self::program::Program;
use super::context::Context;
use super::manifests::unconfirmed::Unconfirmed;
use crate::config::Helm;
use crate::kubernetes::reconcile::{Cache, Decision, Failure, Part, Subject, Watches, all, api, leadership};
use crate::kubernetes::resources::chart::{Chart, Condition, NAMESPACE};

const SUBJECT: &str = "Helm charts";
/// Pauses after failed operations with the same settings.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(600));
/// Interval at which the configured charts are compared with those of the other controllers.
const COMPARE_EVERY: Duration = Duration::from_secs(15);
/// Upper limit of `concurrencyLevel`, because each operation runs a process.
const OPERATIONS_MAX: usize = 10;

pub struct Charts {
    cx: Context,
    objects: Api<Chart>,
    program: Program,
    /// Resource versions of the Secrets, which may contain repository credentials or chart values.
    secrets: Cache<String>,
    written: watch::Sender<BTreeMap<String, Declaration>>,
    attempts: watch::Sender<BTreeMap<String, Attempts>>,
}

#[derive(Default)]
pub struct Facts {
    helm: Helm,
    objects: Vec<Chart>,
    secrets: BTreeMap<String, String>,
    written: BTreeMap<String, Declaration>,
    /// The charts of the other controllers. `None` unless Chart objects exist and each controller has its own `k0s.yaml`.
    others: Option<OtherFiles>,
    attempts: BTreeMap<String, Attempts>,
    /// The charts that have been failing for so long that other charts no longer wait for them.
    overdue: Vec<String>,
    now: String,
}

pub enum Step {
    Declare(Box<Declaration>),
    Delete(String),
    Operate(Box<Operation>),
    /// Writes the conditions to this version of the Chart object. The last field describes a faulty workload that Helm is waiting for.
    Tell(Box<Chart>, Vec<Condition>, Option<String>),
}

impl Charts {
    pub fn new(cx: Context, watches: &mut Watches) -> Charts {
        let objects = cx.define(watches);
        let written = watch::Sender::default();
        watches.changes(objects.clone(), all());
        watches.value(&cx.desired);
        watches.value(&written);
        let attempts = watch::Sender::default();
        watches.value(&attempts);
        let version = |secret: PartialObjectMeta<Secret>| secret.resource_version();
        let secrets = watches.cache(cx.within(NAMESPACE), all().fields("type=Opaque"), version);
        Charts {
            objects,
            program: Program::new(&cx.settings.paths, cx.own.spec.api.address),
            secrets,
            written,
            attempts,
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
        let secrets = self.secrets.read()?;
        let written = self.written.borrow().clone();
        if self.cx.settings.has_dynamic_config && secrets.contains_key(passwords::SECRET) {
            passwords::fill_in(&self.cx, &mut helm).await?;
        }
        let mut objects = self.objects.list(&ListParams::default()).await?.items;
        let settings = &self.cx.settings;
        let others = match settings.has_peers && !settings.has_dynamic_config && !objects.is_empty() {
            true => Some(declared::other_files(&self.cx).await?),
            false => None,
        };
        if let Some(mark) = Unconfirmed::in_directory(&settings.paths.helm_dir()) {
            mark.confirm(&declared::differences(&helm, &objects))?;
        }
        for chart in &mut objects {
            chart.spec.secrets_digest = values::digest(&self.cx.client, chart).await?;
        }
        let editions: Vec<_> =
            objects.iter().filter(|chart| chart.needs_work()).map(attempts::edition).collect();
        self.attempts.send_if_modified(|all| {
            all.extract_if(.., |_, last| !editions.contains(&last.edition)).count() > 0
        });
        let attempts = self.attempts.borrow().clone();
        let overdue = attempts
            .iter()
            .filter(|(_, last)| !last.holds_up(Instant::now()))
            .map(|(name, _)| name.clone())
            .collect();
        Ok(Facts {
            helm,
            objects,
            secrets,
            written,
            others,
            attempts,
            overdue,
            now: crate::kubernetes::resources::now(),
        })
    }

    fn decide(facts: Facts, decision: &mut Decision<Step>) {
        let Facts { helm, objects, secrets, written, others, attempts, overdue, now } = facts;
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
        let mut current = Vec::new();
        for chart in &objects {
            let name = chart.name_any();
            if declared::is_dropped(chart, &helm, &others) {
                decision.step(Subject::error(SUBJECT).key(&name), Step::Delete(name));
            } else if !unwritten.iter().any(|declaration| declaration.name == name) {
                current.push(chart);
            }
        }

        current.sort_by_key(|chart| chart.spec.order);
        let to_deploy = current
            .iter()
            .filter(|chart| chart.needs_work() && !chart.is_deleted())
            .map(|chart| (chart.spec.order, chart.name_any()));
        let to_declare =
            unwritten.iter().map(|declaration| (declaration.spec.order, declaration.name.clone()));
        let lowest =
            to_deploy.chain(to_declare).filter(|(order, name)| *order != 0 && !overdue.contains(name)).min();
        let slow = attempts.values().filter(|attempts| attempts.is_slow).count();
        let limit = (usize::try_from(helm.concurrency_level).unwrap_or(1).max(1) + slow).min(OPERATIONS_MAX);
        for chart in current {
            let name = format!("chart {}", chart.name_any());
            let last = attempts.get(&chart.name_any());
            let blocker = lowest.as_ref().filter(|(order, _)| {
                chart.spec.order != 0 && chart.spec.order > *order && !chart.is_deleted()
            });
            let wait = blocker.map(|(_, blocker)| format!("waits for {blocker}, which has a lower order"));
            tell(chart, last, wait.as_deref(), &now, decision);
            // A change of the settings (a new edition) cancels the running operation, because the new settings may fix the problem that
            // the operation is stuck on.
            let edition = attempts::edition(chart);
            if !chart.needs_work() {
                continue;
            } else if let Some(((_, blocker), wait)) = blocker.zip(wait) {
                decision.postpone(Subject::error(&name)).edition(edition);
                if attempts.get(blocker).is_some_and(|attempts| attempts.last_failure.is_some()) {
                    decision.problem(Subject::warning(name), wait);
                    decision.again_after = Some(COMPARE_EVERY);
                }
            } else if last.is_some_and(Attempts::is_stalled) {
                decision.postpone(Subject::error(&name)).edition(edition);
                let remedy =
                    format!("change the Chart, or give its annotation {} a new value", attempts::RETRY);
                decision.problem(
                    Subject::warning(name).remedy(remedy),
                    "has failed too often, and is no longer retried",
                );
            } else {
                let operation = Operation {
                    chart: chart.clone(),
                    repositories: helm.repositories.clone(),
                    rival: chart.rival(&objects),
                };
                let within = operation.within();
                let task = decision.step(Subject::error(name), Step::Operate(Box::new(operation)));
                task.edition(edition).retry(RETRY).within(within).in_flight_max(limit);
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
            Step::Operate(operation) => {
                let note = |change: &dyn Fn(&mut Attempts)| {
                    let new = Attempts::new(&operation.chart);
                    self.attempts
                        .send_modify(|all| change(all.entry(operation.chart.name_any()).or_insert(new)));
                };
                operation.run(&self.cx.client, &self.program, &note).await
            }
            Step::Tell(chart, conditions, error) => {
                let mut patch = json!({"metadata": {"resourceVersion": chart.resource_version()}, "status": {"conditions": conditions}});
                if let Some(error) = error {
                    patch["status"]["error"] = error.as_str().into();
                }
                Ok(api::optional(api::merge_status(&self.objects, &chart.name_any(), patch).await)
                    .map(drop)?)
            }
        }
    }

    async fn show(&self, step: &Step, failure: &str) -> kube::Result<()> {
        let Step::Operate(operation) = step else { return Ok(()) };
        api::merge_status(&self.objects, &operation.chart.name_any(), json!({"status": {"error": failure}}))
            .await
            .map(drop)
    }
}

fn tell(
    chart: &Chart,
    attempts: Option<&Attempts>,
    wait: Option<&str>,
    now: &str,
    decision: &mut Decision<Step>,
) {
    let subject = Subject::warning(format!("chart {}", chart.name_any()));
    let conditions = attempts::conditions(chart, attempts, wait, now);
    let obstacle = attempts.and_then(|attempts| attempts.obstacle.as_ref());
    let fault = obstacle.filter(|obstacle| obstacle.is_fault).map(|obstacle| obstacle.message.clone());
    if let Some(fault) = &fault {
        decision.problem(subject.clone(), fault);
    }
    // Do not update the status while an operation begins. The operation writes the object only if it is unchanged, and would fail.
    let is_beginning =
        conditions[0].reason == "Deploying" && !chart.annotations().contains_key(chart::DEPLOYED);
    if conditions != chart.status.conditions && !chart.is_deleted() && !is_beginning {
        decision.step(subject, Step::Tell(Box::new(chart.clone()), conditions, fault));
    }
}

fn compare(helm: &Helm, others: &OtherFiles, decision: &mut Decision<Step>) {
    let own = summary(helm);
    let differing = others.iter().filter(|(_, file)| file.as_ref().is_some_and(|file| *file != own));
    let leases = differing.map(|(lease, _)| lease.as_str()).collect::<Vec<_>>().join(", ");
    if !leases.is_empty() {
        let remedy = format!(
            "give all controllers the same charts, or delete the lease of a controller that is gone (namespace {})",
            leadership::NAMESPACE
        );
        let message = format!(
            "the k0s.yaml files of the controllers differ: the controllers with the leases {leases} list different charts than this \
             controller. A chart stays installed while any of these files lists it"
        );
        decision.problem(Subject::warning("spec.extensions.helm").remedy(remedy), message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;
    use crate::kubernetes::resources::chart::Spec;

    fn name(step: &Step) -> String {
        match step {
            Step::Declare(declaration) => format!("declare {}", declaration.name),
            Step::Tell(chart, conditions, _) => format!("{} is {}", chart.name_any(), conditions[0].reason),
            Step::Delete(name) => format!("delete {name}"),
            Step::Operate(operation) => format!("operate {}", operation.chart.name_any()),
        }
    }

    #[test]
    fn a_chart_waits_for_lower_orders_only() {
        for (order, failures, configured, expected) in [
            (1, 0, None, &["operate a", "b is Waiting"][..]),
            (0, 0, None, &["operate a", "operate b"]),
            (2, 0, None, &["operate a", "operate b"]),
            (1, 1, None, &["a is Retrying", "operate a", "b is Waiting", "chart b: waits for a"]),
            (1, 5, None, &["a is Retrying", "operate a", "operate b"]),
            (1, 10, None, &["a is RetriesExceeded", "operate b", "failed too often"]),
            (0, 0, Some(1), &["declare k0s-addon-chart-c", "operate a", "b is Waiting"]),
        ] {
            let objects = [("a", order), ("b", 2)]
                .map(|(name, order)| Chart::new(name, Spec { order, ..Spec::default() }));
            let last_failure = (failures > 0).then(|| "broken".to_owned());
            let attempts = [(
                "a".to_owned(),
                Attempts { last_failure, failed_changes: failures, ..Attempts::new(&objects[0]) },
            )]
            .into();
            let overdue = Vec::from_iter((failures > 1).then(|| "a".to_owned()));
            let mut facts = Facts { objects: objects.into(), attempts, overdue, ..Facts::default() };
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
            (true, Some("b=1,a=2"), &["operate", "files of the controllers differ"]),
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
