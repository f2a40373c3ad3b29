//! Kubernetes' version skew policy, for each step of an upgrade.

use std::collections::BTreeMap;

use kube::Client;

use super::Step;
use crate::config::release::Kubernetes;
use crate::plan::emulation::Served;
use crate::upgrade::fleet::{Fleet, Id};
use crate::upgrade::signal::Role;

/// The maximum number of minor releases by which a kubelet may be older than an API server.
const KUBELET_OLDER_MAX: u32 = 3;

/// Describes the first step that would break the policy. A pair of machines that already breaks it is ignored.
pub fn of_steps(fleet: &Fleet, steps: &[Step]) -> Option<String> {
    let mut minors: BTreeMap<&Id, u32> =
        fleet.0.iter().filter_map(|(id, member)| Some((id, member.minor()?))).collect();
    for (id @ (role, name), to) in steps {
        let Some(from) = minors.insert(id, *to).filter(|from| from != to) else { continue };
        if from.abs_diff(*to) > 1 {
            return Some(format!(
                "{name} would go from Kubernetes 1.{from} to 1.{to}: upgrade by one minor release at a time"
            ));
        }
        for ((other_role, other), minor) in &minors {
            let broken = |own| broken_rule((*role, own), (*other_role, *minor));
            if let Some(rule) = broken(*to).filter(|_| broken(from).is_none()) {
                return Some(format!(
                    "{name} would run Kubernetes 1.{to} while {other} runs 1.{minor}: {rule}"
                ));
            }
        }
    }
    None
}

fn broken_rule(a: (Role, u32), b: (Role, u32)) -> Option<&'static str> {
    match (a.min(b), a.max(b)) {
        ((Role::Controller, older), (Role::Controller, newer)) if newer - older > 1 => Some(
            "the allowed version skew of controllers is one minor release, so upgrade the older controller first",
        ),
        ((Role::Controller, server), (Role::Worker, kubelet)) if kubelet > server => Some(
            "the version skew policy allows no worker that is newer than a controller, so upgrade all controllers first",
        ),
        ((Role::Controller, server), (Role::Worker, kubelet)) if server - kubelet > KUBELET_OLDER_MAX => {
            Some(
                "the version skew policy allows a worker to be at most three minor releases behind, so upgrade or delete that worker first",
            )
        }
        _ => None,
    }
}

/// The reason why this worker must not change to the k0s release `version`. A worker can compare only with its API server.
pub async fn of_worker(client: &Client, version: &str) -> Option<String> {
    let minor = Kubernetes::parse(version).filter(|new| new.minor > Kubernetes::default().minor)?.minor;
    let server = Served::by(client).await?.behaviour;
    let rule = broken_rule((Role::Controller, server), (Role::Worker, minor)).filter(|_| minor > server)?;
    Some(format!("this worker would run Kubernetes 1.{minor} while the API server runs 1.{server}: {rule}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upgrade::fleet::Member;

    #[test]
    fn every_step_keeps_the_policy() {
        let id = |name: &str| {
            (if name.starts_with('c') { Role::Controller } else { Role::Worker }, name.to_owned())
        };
        let member = |(name, minor)| {
            (id(name), Member { kubelet: Some(Kubernetes { minor, patch: 0 }), ..Member::default() })
        };
        let fleet = Fleet([("c1", 36), ("c2", 36), ("w1", 36), ("w2", 34), ("w3", 30)].map(member).into());
        for (steps, expected) in [
            (&[("c1", 37), ("c2", 37), ("w1", 37), ("w3", 31)][..], None),
            (&[("c1", 37), ("w1", 37)], Some("while c2 runs 1.36")),
            (&[("c1", 37), ("c1", 38)], Some("skew of controllers")),
            (&[("c1", 37), ("c2", 37), ("c1", 38)], Some("while w2 runs 1.34")),
            (&[("w2", 36)], Some("one minor release at a time")),
        ] {
            let found =
                of_steps(&fleet, &Vec::from_iter(steps.iter().map(|(name, minor)| (id(name), *minor))));
            assert_eq!(
                found.map(|found| found.contains(expected.unwrap())),
                expected.map(|_| true),
                "{steps:?}"
            );
        }
    }
}
