//! The results of a check, and their text form. `k0s check -o json` prints [`Summary`] as JSON.

use std::fmt;
use std::time::Duration;

use serde::Serialize;
use worker::role::readiness::diagnosis::Reason;
use worker::status::problems::{Problem, Severity};

use crate::kubernetes::reconcile::Memory;
use crate::operation::probe::{DetectedBy, Failed, Probe};

/// A line of the text output names at most this many subjects.
const SUBJECTS_SHOWN: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Passed,
    Skipped,
    Warning,
    Failed,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Fault {
    pub cause: String,
    pub remedy: String,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Outcome {
    probe: Probe,
    result: Verdict,
    #[serde(flatten)]
    fault: Fault,
    /// A machine, a pair of machines, or an address. It is empty if the outcome is about the whole cluster.
    subject: String,
    #[serde(skip)]
    part: String,
    #[serde(skip)]
    detected_by: DetectedBy,
}

impl Outcome {
    fn new(probe: Probe, subject: &str, result: Verdict, fault: Fault) -> Outcome {
        let subject = subject.to_owned();
        Outcome { probe, result, fault, subject, part: String::new(), detected_by: DetectedBy::All }
    }
}

fn failures(outcomes: &[Outcome]) -> Vec<Failed> {
    let failed = |Outcome { probe, fault, subject, part, detected_by, .. }: &Outcome| Failed {
        probe: *probe,
        subject: subject.clone(),
        part: part.clone(),
        cause: fault.cause.clone(),
        detected_by: *detected_by,
    };
    outcomes.iter().filter(|outcome| outcome.result == Verdict::Failed).map(failed).collect()
}

impl Summary {
    pub fn failures(&self) -> Vec<Failed> {
        failures(&self.probes)
    }

    /// Returns the machines that have not reported their state, because they are off or run an earlier release.
    pub fn silent(&self) -> Vec<String> {
        let silent = self
            .probes
            .iter()
            .filter(|found| (found.probe, found.result) == (Probe::Status, Verdict::Skipped));
        silent.map(|found| found.subject.clone()).collect()
    }
}

#[derive(Default)]
pub struct Outcomes {
    found: Memory<Vec<Outcome>>,
    /// Becomes [`Summary::detects`].
    detects: Memory<Option<u32>>,
}

#[derive(Serialize)]
pub struct Summary {
    pub passed: bool,
    seconds: f64,
    probes: Vec<Outcome>,
    /// A k0s release number. Every machine has checked itself for at least the kinds of problems that this release can detect.
    #[serde(skip)]
    pub detects: Option<u32>,
}

impl Probe {
    pub const OF_NETWORK: [Probe; 4] = [Probe::PodToPod, Probe::Service, Probe::HostPort, Probe::Dns];
    pub const OF_PODS: [Probe; 8] = [
        Probe::Admission,
        Probe::Pod,
        Probe::PodToPod,
        Probe::Service,
        Probe::HostPort,
        Probe::Dns,
        Probe::Logs,
        Probe::Exec,
    ];
}

impl Fault {
    pub fn new(cause: impl Into<String>, remedy: impl Into<String>) -> Fault {
        Fault { cause: cause.into(), remedy: remedy.into() }
    }
}

impl From<Reason> for Fault {
    fn from(reason: Reason) -> Fault {
        Fault::new(reason.message, reason.remedy)
    }
}

impl Outcomes {
    pub fn add(&self, probe: Probe, subject: &str, result: Result<(), Fault>) {
        let verdict = if result.is_ok() { Verdict::Passed } else { Verdict::Failed };
        self.push(probe, subject, verdict, result.err().unwrap_or_default());
    }

    pub fn warn(&self, probe: Probe, subject: &str, fault: Fault) {
        self.push(probe, subject, Verdict::Warning, fault);
    }

    pub fn skip(&self, probe: Probe, subject: &str, reason: &str) {
        self.push(probe, subject, Verdict::Skipped, Fault::new(reason, ""));
    }

    /// Marks each of these probes as skipped if it has no outcome yet.
    pub fn skip_rest(&self, probes: &[Probe], reason: &str) {
        for probe in
            probes.iter().filter(|probe| !self.found.get().iter().any(|found| found.probe == **probe))
        {
            self.skip(*probe, "", reason);
        }
    }

    fn push(&self, probe: Probe, subject: &str, result: Verdict, fault: Fault) {
        self.found.get().push(Outcome::new(probe, subject, result, fault));
    }

    pub fn fail_part(&self, probe: Probe, subject: &str, part: String, fault: Fault) {
        self.found.get().push(Outcome { part, ..Outcome::new(probe, subject, Verdict::Failed, fault) });
    }

    /// Adds a failure that `k0s check` of an earlier release would not find. Such a failure never makes an upgrade roll back.
    pub fn fail_outside_trials(&self, probe: Probe, subject: &str, fault: Fault) {
        let outcome = Outcome::new(probe, subject, Verdict::Failed, fault);
        self.found.get().push(Outcome { detected_by: DetectedBy::Unknown, ..outcome });
    }

    /// Adds a problem from the status of a machine.
    pub fn add_problem(&self, probe: Probe, machine: &str, problem: &Problem) {
        let Problem { subject, severity, message, remedy, .. } = problem;
        let remedy = if remedy.is_empty() { "see `k0s status` there" } else { remedy };
        let fault = Fault::new(format!("{subject}: {message}"), remedy);
        let result = if *severity == Severity::Warning { Verdict::Warning } else { Verdict::Failed };
        self.found.get().push(Outcome {
            part: subject.clone(),
            detected_by: DetectedBy::of(problem),
            ..Outcome::new(probe, machine, result, fault)
        });
    }

    /// Records that one of the machines can detect only the kinds of problems that k0s release number `release` knows.
    pub fn limit_detection(&self, release: Option<u32>) {
        let mut detects = self.detects.get();
        *detects = detects.iter().copied().chain(release).min();
    }

    /// Lets `explain` rewrite the fault of each failed probe. `explain` gets the probe, its subject and its fault.
    pub fn explain(&self, explain: impl Fn(Probe, &str, &mut Fault)) {
        for outcome in self.found.get().iter_mut().filter(|outcome| outcome.result == Verdict::Failed) {
            explain(outcome.probe, &outcome.subject, &mut outcome.fault);
        }
    }

    pub fn append(&self, more: Outcomes) {
        self.found.get().append(&mut more.found.get());
        self.limit_detection(*more.detects.get());
    }

    pub fn failures(&self) -> Vec<Failed> {
        failures(&self.found.get())
    }

    /// Builds the summary. A probe counts as passed for a subject only if it has no warning or failure for that subject.
    pub fn summary(self, took: Duration) -> Summary {
        let passed = self.failures().is_empty();
        let mut probes = std::mem::take(&mut *self.found.get());
        let faulty: Vec<_> = probes
            .iter()
            .filter(|found| found.result >= Verdict::Warning)
            .map(|found| (found.probe, found.subject.clone()))
            .collect();
        probes.retain(|found| {
            found.result != Verdict::Passed || !faulty.contains(&(found.probe, found.subject.clone()))
        });
        probes.sort();
        probes.dedup();
        let detects = *self.detects.get();
        Summary { passed, detects, seconds: (took.as_secs_f64() * 10.0).round() / 10.0, probes }
    }
}

/// A line of the text output. Outcomes that differ only in their subjects share a line.
pub struct Line {
    pub verdict: Verdict,
    pub probe: String,
    pub details: String,
    pub remedy: String,
}

impl Verdict {
    pub fn word(self) -> &'static str {
        match self {
            Verdict::Passed => "passed",
            Verdict::Skipped => "skipped",
            Verdict::Warning => "warning",
            Verdict::Failed => "FAILED",
        }
    }
}

impl Summary {
    pub fn lines(&self) -> impl Iterator<Item = Line> {
        let groups =
            self.probes.chunk_by(|a, b| (a.probe, a.result, &a.fault) == (b.probe, b.result, &b.fault));
        groups.map(|alike| {
            let Outcome { probe, result, fault: Fault { cause, remedy }, .. } = &alike[0];
            let mut subjects: Vec<_> =
                alike.iter().take(SUBJECTS_SHOWN).map(|found| found.subject.clone()).collect();
            subjects.extend(
                (alike.len() > SUBJECTS_SHOWN).then(|| format!("and {} more", alike.len() - SUBJECTS_SHOWN)),
            );
            let details: Vec<_> =
                [subjects.join(", "), cause.clone()].into_iter().filter(|text| !text.is_empty()).collect();
            Line {
                verdict: *result,
                probe: serde_json::json!(probe).as_str().unwrap_or_default().to_owned(),
                details: details.join(": "),
                remedy: remedy.clone(),
            }
        })
    }

    /// The last line of the text output.
    pub fn counts(&self) -> String {
        let count = |verdict| self.probes.iter().filter(|found| found.result == verdict).count();
        let [passed, skipped, warned, failed] =
            [Verdict::Passed, Verdict::Skipped, Verdict::Warning, Verdict::Failed].map(count);
        format!(
            "Summary: {passed} passed, {skipped} skipped, {warned} with a warning, {failed} failed, in {} s",
            self.seconds
        )
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Line { verdict, probe, details, remedy } in self.lines() {
            let remedy = (!remedy.is_empty()).then(|| format!("{:26}Remedy: {remedy}", ""));
            for line in [format!("{:9}{probe:17}{details}", verdict.word())].into_iter().chain(remedy) {
                // Remove control characters, because parts of the text come from nodes and pods.
                writeln!(f, "{}", line.replace(char::is_control, " ").trim_end())?;
            }
        }
        writeln!(f, "\n{}", self.counts())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_says_which_releases_detect_it_and_the_oldest_machine_limits_the_baseline() {
        let state = Outcomes::default();
        for subject in ["routes", "backup", "a later feature"] {
            let [message, remedy, since] = [const { String::new() }; 3];
            let problem =
                Problem { subject: subject.to_owned(), severity: Severity::Error, message, remedy, since };
            state.add_problem(Probe::Status, "a", &problem);
        }
        state.fail_outside_trials(Probe::Dns, "a", Fault::default());
        assert_eq!(
            Vec::from_iter(state.failures().iter().map(|failed| failed.detected_by)),
            [DetectedBy::All, DetectedBy::Since(102), DetectedBy::Unknown, DetectedBy::Unknown]
        );
        [Some(102), Some(101), None].into_iter().for_each(|release| state.limit_detection(release));
        let all = Outcomes::default();
        all.append(state);
        assert_eq!(all.summary(Duration::ZERO).detects, Some(101));
    }

    #[test]
    fn only_a_failure_fails_and_it_hides_the_parts_that_have_passed() {
        let outcomes = Outcomes::default();
        ["a", "b", "c"].iter().for_each(|node| outcomes.add(Probe::Dns, node, Ok(())));
        outcomes.skip_rest(&[Probe::Dns, Probe::Metrics], "off");
        outcomes.warn(Probe::Disk, "a", Fault::new("low", ""));
        assert!(outcomes.failures().is_empty());
        outcomes.add(Probe::Dns, "b", Err(Fault::new("silent\x1b", "mend it")));
        let summary = outcomes.summary(Duration::ZERO);
        assert!(!summary.passed);
        let text = summary.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.starts_with("passed dns a, c FAILED dns b: silent Remedy: mend it skipped metrics off warning disk a: low Summary: 2 passed"), "{text}");
    }
}
