//! Records which release first reported each problem, so that an upgrade is never rolled back only because the new release detects more.
//!
//! A trial (the test period of a new release) compares the problems after an upgrade with those before it. If the previous release
//! could not detect a problem, it is unknown whether the problem is new, so the problem must not count.
//!
//! Invariant: a problem whose subject is not listed here is shown everywhere, but never fails a trial. A new problem therefore needs no
//! entry, but it does need a subject of its own. Add the subject here if a later release should be rolled back when it causes
//! the problem. The lists of a release never change after it is published.

use std::sync::atomic::{AtomicBool, Ordering};

use super::problems::{Problem, Severity};
use crate::host::timed::OVERDUE;

/// The number of the first release that published its problems, `+k0s.101`.
pub const FIRST: u32 = 101;
/// The number of the newest release that has a list here.
pub const NEWEST: u32 = 102;

/// The subjects of the errors that `+k0s.101` published. An entry that ends with a space matches every subject with that prefix.
const ERRORS_OF_101: [&str; 14] = [
    "CA",
    "certificates",
    "certificates of this node",
    "datastore",
    "disk",
    "kubelet's certificates",
    "other controllers",
    "packet filter",
    "pod network",
    "registries",
    "registries: ",
    "resources",
    "routes",
    "virtual address ",
];
/// Further subjects that `+k0s.101` published. It published them only while their problem kept the machine from being ready.
const READINESS_OF_101: [&str; 19] = [
    "address",
    "containerd",
    "containerd's configuration",
    "control plane",
    "controller",
    "etcd",
    "konnectivity-server",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
    "node",
    "pod addresses",
    "pod range",
    "restore",
    "rotation of keys",
    "service addresses",
    "witness",
    "trial",
];
const ERRORS_OF_102: [&str; 11] = [
    "backup",
    "containerd's configuration",
    "continuous backup",
    "encryption of Secrets",
    "image bundles",
    "keys of this controller",
    "load balancer",
    "manifests of k0s",
    "name servers",
    "worker configuration",
    OVERDUE,
];

static IS_ON_TRIAL: AtomicBool = AtomicBool::new(false);

/// Exists during the trial (the test period after an upgrade). The previous release rolls back a machine that is not ready. So during
/// the trial, only the problems that release [`FIRST`] knew prevent readiness. The other problems are shown as errors.
#[derive(Debug)]
#[must_use = "dropping it ends the trial"]
pub struct OnTrial(());

impl OnTrial {
    pub fn begin() -> OnTrial {
        IS_ON_TRIAL.store(true, Ordering::Relaxed);
        OnTrial(())
    }
}

impl Drop for OnTrial {
    fn drop(&mut self) {
        IS_ON_TRIAL.store(false, Ordering::Relaxed);
    }
}

/// The number of the first release that published this problem. `None` if the problem never causes the rollback of an upgrade.
pub fn first_release(problem: &Problem) -> Option<u32> {
    let is_in = |subjects: &[&str]| {
        subjects.iter().any(|subject| match subject.ends_with(' ') {
            true => problem.subject.starts_with(subject),
            false => problem.subject == *subject,
        })
    };
    if is_in(&ERRORS_OF_101) || problem.severity.prevents_readiness() && is_in(&READINESS_OF_101) {
        return Some(FIRST);
    }
    is_in(&ERRORS_OF_102).then_some(102)
}

/// Applies the rule of [`OnTrial`] to a problem of this process.
pub(super) fn adjust_to_trial(problem: &mut Problem) {
    if IS_ON_TRIAL.load(Ordering::Relaxed)
        && problem.severity.prevents_readiness()
        && first_release(problem) != Some(FIRST)
    {
        problem.severity = Severity::Error;
    }
}

#[cfg(test)]
mod tests {
    use super::super::problems::Reporter;
    use super::super::report::all_problems;
    use super::*;

    #[test]
    fn a_problem_is_known_by_its_whole_subject_and_its_severity() {
        for (subject, severity, expected) in [
            ("disk", Severity::Error, Some(101)),
            ("disk of the backups", Severity::Error, None),
            ("virtual address 192.0.2.1", Severity::Error, Some(101)),
            ("containerd's configuration", Severity::NotReady, Some(101)),
            ("containerd's configuration", Severity::Error, Some(102)),
            ("backup", Severity::Error, Some(102)),
            ("clock", Severity::NotReady, None),
        ] {
            let [message, remedy, since] = [const { String::new() }; 3];
            let problem = Problem { subject: subject.to_owned(), severity, message, remedy, since };
            assert_eq!(first_release(&problem), expected, "{subject}");
        }
    }

    #[test]
    fn during_a_trial_a_new_kind_of_problem_does_not_prevent_readiness() {
        const SUBJECTS: [&str; 2] = ["restore", "a new kind"];
        let reporters = SUBJECTS.map(Reporter::new);
        reporters.iter().for_each(|reporter| reporter.report(Severity::NotReady, "is broken", ""));
        let severities = || {
            let all = all_problems(Vec::new());
            SUBJECTS.map(|subject| all.iter().find(|problem| problem.subject == subject).unwrap().severity)
        };
        let trial = OnTrial::begin();
        assert_eq!(severities(), [Severity::NotReady, Severity::Error]);
        drop(trial);
        assert_eq!(severities(), [Severity::NotReady; 2]);
    }
}
