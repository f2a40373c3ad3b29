//! Publishes a machine's problems for `k0s check`, in an annotation of its Node or of its controller's lease.
//!
//! Invariant: every problem is published, unless it is about the user's own objects. The annotation changes only when a published
//! problem changes. Other clients can write the annotation too, so its content is only displayed and compared.
//!
//! `+k0s.101` rolls back an upgrade if the annotation has a new problem that is not a warning. So a problem that `+k0s.101` could not
//! detect is written as a warning, with its severity in the field `ActualSeverity`, which that release ignores.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::detection;
use super::problems::{self, Problem, Severity};
use crate::supervise::{ComponentStatus, State};

pub const ANNOTATION: &str = "k0s.k0sproject.io/status";
/// Directory of the links through which the pods of `k0s check` run the node's k0s binary: `program`, and for a dynamically
/// linked binary also `loader` and `libraries`.
pub const LINKS: &str = "/run/k0s-check";
/// Subject of the problem that lasts until a new release has passed its check.
pub const TRIAL: &str = "trial";
/// Prefixes of problem subjects, by topic.
pub const OF_DISKS: [&str; 2] = ["disk", "resources"];
pub const OF_CERTIFICATES: [&str; 3] = ["CA", "certificates", "kubelet's certificates"];
/// Prefixes of the subjects that name the user's own objects: manifests, charts, pods, and the objects of Autopilot.
const OF_USERS_OBJECTS: [&str; 6] =
    ["stack ", "chart ", "Helm charts", "sandboxes", "Plan autopilot", "UpdateConfig "];
/// The stacks (groups of manifests) that k0s generates. Their problems do not count as problems of the user's objects.
const OWN_STACKS: [&str; 8] = [
    "api-config",
    "bootstraprbac",
    "calico",
    "coredns",
    "konnectivity",
    "kubeproxy",
    "kuberouter",
    "metricserver",
];
/// Maximum number of problems in a report. If there are more, a final warning says how many were left out.
const PROBLEMS_MAX: usize = 8;
const ACTUAL_SEVERITY: &str = "ActualSeverity";
/// Name of the annotation's field that says which problems its writer can detect. It holds the writer's [`detection::NEWEST`].
const DETECTS: &str = "detects";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub problems: Vec<Problem>,
    /// How the node's k0s binary is linked. Present only if the node has created its [`LINKS`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub program: Option<Linking>,
    /// The virtual IPs that a controller holds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub holds: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Linking {
    Static,
    Dynamic,
}

impl Report {
    /// Builds a report from the machine's own problems, leaving out the problems of the user's stacks, charts and pods.
    pub fn of(mut problems: Vec<Problem>) -> Report {
        problems.retain(is_published);
        // Sort first the problems that make every release roll back an upgrade, so that other problems do not displace them.
        problems.sort_by_key(|problem| {
            (is_lowered(problem) || problem.severity == Severity::Warning, problem.severity)
        });
        let left_out = problems.len().saturating_sub(PROBLEMS_MAX);
        problems.truncate(PROBLEMS_MAX);
        problems.extend((left_out > 0).then(|| Problem {
            subject: "more problems".to_owned(),
            severity: Severity::Warning,
            message: format!("the machine's report leaves out {left_out} more problems"),
            remedy: "run `k0s status` on that machine to see all problems".to_owned(),
            since: String::new(),
        }));
        problems.iter_mut().for_each(|problem| problem.since.clear());
        Report { problems, ..Report::default() }
    }

    /// Reads the report from an object's annotation. `None` if the machine runs a release that writes no report.
    pub fn in_object(object: &Value) -> Option<Report> {
        let written = annotation(object)?;
        let mut report = Report::deserialize(&written).ok()?;
        for (index, problem) in report.problems.iter_mut().enumerate() {
            let actual = Severity::deserialize(&written["problems"][index][ACTUAL_SEVERITY]);
            problem.severity = actual.unwrap_or(problem.severity);
        }
        Some(report)
    }

    pub fn to_annotation(&self) -> String {
        let mut written = json!(self);
        for (index, problem) in self.problems.iter().enumerate().filter(|(_, problem)| is_lowered(problem)) {
            written["problems"][index]["Severity"] = json!(Severity::Warning);
            written["problems"][index][ACTUAL_SEVERITY] = json!(problem.severity);
        }
        written[DETECTS] = detection::NEWEST.into();
        written.to_string()
    }
}

/// Tells which kinds of problems the writer of this object's report can detect. The result is the number of the newest release
/// that added such a kind. `None` if the object has no report.
pub fn detects(object: &Value) -> Option<u32> {
    Some(u32::deserialize(&annotation(object)?[DETECTS]).unwrap_or(detection::FIRST))
}

fn annotation(object: &Value) -> Option<Value> {
    serde_json::from_str(object["metadata"]["annotations"][ANNOTATION].as_str()?).ok()
}

/// True if `k0s check` shows this problem. It does not show problems of the user's objects, or the [`TRIAL`] problem,
/// which only says that a new release is waiting for the result of the check.
pub fn is_published(problem: &Problem) -> bool {
    let subject = problem.subject.as_str();
    let is_own_stack = subject.strip_prefix("stack ").is_some_and(|stack| OWN_STACKS.contains(&stack));
    subject != TRIAL && (is_own_stack || !OF_USERS_OBJECTS.iter().any(|start| subject.starts_with(start)))
}

/// True if the annotation has this problem as a warning, although it is more severe.
fn is_lowered(problem: &Problem) -> bool {
    problem.severity != Severity::Warning && detection::first_release(problem) != Some(detection::FIRST)
}

/// The problems of this process and of its components, the most severe first. The status, the metrics, the reports and the trial
/// (the test period after an upgrade) all read this list.
pub fn all_problems(components: Vec<ComponentStatus>) -> Vec<Problem> {
    let mut problems = problems::current();
    for component in components {
        if !problems.iter().any(|problem| problem.subject == component.name) {
            problems.extend(problem_of(component));
        }
    }
    problems.iter_mut().for_each(detection::adjust_to_trial);
    problems.sort_by_key(|problem| problem.severity);
    problems
}

fn problem_of(component: ComponentStatus) -> Option<Problem> {
    let ComponentStatus { name, state, reason, started_at_unix_seconds, .. } = component;
    let (severity, message) = match (state, reason) {
        (State::Ready, None) => return None,
        (State::Ready, Some(reason)) => (Severity::NotReady, format!("runs, but is not healthy: {reason}")),
        (State::Starting, reason) => {
            (Severity::Waiting, format!("starting: {}", reason.as_deref().unwrap_or("not ready yet")))
        }
        (_, reason) => {
            (Severity::NotReady, format!("does not run: {}", reason.as_deref().unwrap_or("it was stopped")))
        }
    };
    let since =
        super::rfc3339(started_at_unix_seconds.and_then(super::at).unwrap_or_else(OffsetDateTime::now_utc));
    Some(Problem { remedy: format!("see `k0s logs {name}`"), subject: name, severity, message, since })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(subject: &str, severity: Severity) -> Problem {
        let [message, remedy, since] = [const { String::new() }; 3];
        Problem { subject: subject.to_owned(), severity, message, remedy, since }
    }

    fn subjects(report: &Report) -> Vec<&str> {
        report.problems.iter().map(|problem| problem.subject.as_str()).collect()
    }

    fn object(annotation: &str) -> Value {
        json!({"metadata": {"annotations": {ANNOTATION: annotation}}})
    }

    #[test]
    fn every_problem_is_published_except_those_of_the_users_objects() {
        let all =
            ["backup", "stack web", "stack coredns", "chart db", "sandboxes", "trial", "a later feature"];
        let report = Report::of(all.map(|subject| problem(subject, Severity::Error)).into());
        assert_eq!(subjects(&report), ["backup", "stack coredns", "a later feature"]);
    }

    #[test]
    fn a_full_report_says_how_many_problems_it_leaves_out() {
        let mut all = vec![problem("backup", Severity::Error); PROBLEMS_MAX];
        assert_eq!(Report::of(all.clone()).problems, all);
        all.extend([problem("clock", Severity::Warning), problem("disk", Severity::Error)]);
        let report = Report::of(all);
        assert_eq!(subjects(&report)[..2], ["disk", "backup"]);
        let [.., last] = &report.problems[PROBLEMS_MAX..] else { panic!("{report:?}") };
        assert_eq!(last.message, "the machine's report leaves out 2 more problems");
    }

    #[test]
    fn the_first_release_reads_problems_that_it_could_not_detect_as_warnings() {
        let report = Report::of(vec![
            problem("kubelet", Severity::NotReady),
            problem("disk", Severity::Error),
            problem("a later feature", Severity::NotReady),
            problem("backup", Severity::Error),
        ]);
        let written = report.to_annotation();
        // This is how `+k0s.101` reads the annotation.
        let as_before: Report = serde_json::from_str(&written).unwrap();
        assert_eq!(
            Vec::from_iter(as_before.problems.iter().map(|problem| problem.severity)),
            [Severity::NotReady, Severity::Error, Severity::Warning, Severity::Warning]
        );
        assert_eq!(Report::in_object(&object(&written)), Some(report));
        assert_eq!(detects(&object(&written)), Some(detection::NEWEST));
    }

    #[test]
    fn a_report_of_the_first_release_is_read() {
        let written =
            r#"{"problems":[{"Subject":"disk","Severity":"Error","Message":"","Remedy":"","Since":""}]}"#;
        assert_eq!(Report::in_object(&object(written)).unwrap().problems, [problem("disk", Severity::Error)]);
        assert_eq!([object(written), json!({})].map(|object| detects(&object)), [Some(101), None]);
    }
}
