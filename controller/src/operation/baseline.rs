//! The result of `k0s check` before an upgrade (the *baseline*), and the rule that decides which failures count against the new
//! release. Pure.

use serde::{Deserialize, Serialize};

use crate::operation::probe::{DetectedBy, Failed, Probe};

/// The add-ons without which pods have no network.
pub const NETWORK: [&str; 4] = ["calico-node", "coredns", "kube-proxy", "kube-router"];
/// Words in a failure's cause that show that one of the cluster's own policies caused the failure.
const OF_POLICIES: [&str; 4] = ["denied", "quota", "PodSecurity", "webhook"];

/// The result of `k0s check` before an upgrade. Both the old and the new release read it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Baseline {
    pub failed: Vec<Failed>,
    /// The nodes that were running.
    pub nodes: Vec<String>,
    /// The machines on which not all probes could run.
    pub silent: Vec<String>,
    /// A k0s release number. Every machine has checked itself for at least the kinds of problems that this release can detect.
    /// `+k0s.101` does not write this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detects: Option<u32>,
}

/// True if the failure `now` counts against the new release. If the failure's machine was not checked before the upgrade, the
/// failure counts only if `is_vital` says so. A failure never counts if the check before the upgrade could not have found it.
pub fn counts(baseline: Option<&Baseline>, now: &Failed) -> bool {
    let detects = baseline.and_then(|baseline| baseline.detects);
    if now.detected_by > detects.map_or(DetectedBy::All, DetectedBy::Since) {
        return false;
    }
    let Some(baseline) = baseline else { return is_vital(now) };
    let was_unknown =
        now.probe != Probe::SystemPods && baseline.silent.iter().any(|machine| now.concerns(machine));
    !baseline.failed.iter().any(|before| explains(before, now)) && (!was_unknown || is_vital(now))
}

pub fn is_vital(failed: &Failed) -> bool {
    match failed.probe {
        _ if OF_POLICIES.iter().any(|sign| failed.cause.replace("permission denied", "").contains(sign)) => {
            false
        }
        Probe::Write | Probe::Pod | Probe::Service | Probe::Dns | Probe::Check => true,
        Probe::PodToPod => !is_between_nodes(failed),
        Probe::SystemPods => NETWORK.contains(&failed.part.as_str()),
        _ => false,
    }
}

fn is_between_nodes(failed: &Failed) -> bool {
    failed.subject.split_once(" to ").is_some_and(|(from, to)| from != to)
}

fn explains(before: &Failed, now: &Failed) -> bool {
    let is_alike = (before.probe, &before.part) == (now.probe, &now.part);
    match before.probe {
        // If a probe failed before the upgrade, the probes that depend on it did not run. So their failures do not count either.
        Probe::Write => is_alike || !is_vital(now),
        Probe::Pod | Probe::Api if now.concerns(&before.subject) => true,
        // The node need not match exactly: a drain moves pods, and each run of the check probes different pairs of nodes.
        Probe::SystemPods => is_alike,
        // Ignore the machine here. Some problems, such as failed backups, are reported by the controller that holds a lease, and
        // a restart moves that lease to another controller.
        Probe::Status if now.detected_by != DetectedBy::All => is_alike,
        Probe::PodToPod if is_between_nodes(now) => {
            is_alike && before.subject.split(" to ").any(|node| now.concerns(node))
        }
        _ => is_alike && (before.subject == now.subject || before.subject.is_empty()),
    }
}

#[cfg(test)]
mod tests {
    use super::Probe::*;
    use super::*;

    fn failed((probe, subject, part): (Probe, &str, &str)) -> Failed {
        Failed {
            subject: subject.to_owned(),
            part: part.to_owned(),
            ..Failed::of_cluster(probe, "permission denied")
        }
    }

    #[test]
    fn only_a_probe_that_has_passed_before_counts() {
        let before =
            [(Pod, "dead", ""), (SystemPods, "a", "mine"), (Status, "a", "routes"), (PodToPod, "a to b", "")];
        let baseline = Baseline {
            failed: before.map(failed).into(),
            silent: vec!["old".to_owned()],
            ..Baseline::default()
        };
        for (now, with_baseline, without) in [
            ((Pod, "a", ""), true, true),
            ((Dns, "dead", ""), false, true),
            ((SystemPods, "b", "mine"), false, false),
            ((SystemPods, "a", "kube-proxy"), true, true),
            ((Status, "a", "routes"), false, false),
            ((Status, "a", "kubelet"), true, false),
            ((PodToPod, "c to b", ""), false, false),
            ((PodToPod, "a to a", ""), true, true),
            ((HostPort, "old", ""), false, false),
            ((Service, "old", ""), true, true),
        ] {
            assert_eq!(
                [Some(&baseline), None].map(|known| counts(known, &failed(now))),
                [with_baseline, without],
                "{now:?}"
            );
        }
    }

    #[test]
    fn a_failure_counts_only_if_the_previous_release_could_detect_it() {
        let status = |detected_by| Failed { detected_by, ..failed((Status, "a", "backup")) };
        let kinds = [DetectedBy::All, DetectedBy::Since(102), DetectedBy::Unknown].map(status);
        for (detects, expected) in [
            (None, [true, false, false]),
            (Some(101), [true, false, false]),
            (Some(102), [true, true, false]),
        ] {
            let baseline = Baseline { detects, ..Baseline::default() };
            assert_eq!(kinds.each_ref().map(|now| counts(Some(&baseline), now)), expected, "{detects:?}");
        }
        let elsewhere = Baseline {
            detects: Some(102),
            failed: vec![failed((Status, "b", "backup"))],
            ..Baseline::default()
        };
        assert!(!counts(Some(&elsewhere), &kinds[1]));
        assert!(!counts(None, &Failed { detected_by: DetectedBy::Unknown, ..failed((Dns, "a", "")) }));
    }

    #[test]
    fn a_check_that_could_not_run_excuses_no_pod() {
        let baseline = Baseline { failed: vec![failed((Write, "", ""))], ..Baseline::default() };
        assert_eq!(
            [Write, Metrics, Pod].map(|probe| counts(Some(&baseline), &failed((probe, "", "")))),
            [false, false, true]
        );
    }
}
