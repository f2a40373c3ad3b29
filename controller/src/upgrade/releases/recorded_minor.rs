//! Records the cluster's minor release of Kubernetes, which `skew` reads at every start.
//!
//! Invariant: the recorded release rises only when every controller, running or not, has passed its trial of the new release.
//! Until then each controller may start with the old release. Every controller runs this part, and writes its own release into
//! its Lease. A controller that has left the cluster has no ControlNode, and is ignored. That is necessary because Cluster API
//! upgrades a cluster by replacing its machines.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;
use kube::api::DeleteParams;
use serde_json::json;
use worker::host::causes::with_causes;
use worker::host::files::{self, Access};

use crate::cluster::context::SYSTEM;
use crate::cluster::leases::{self, NODE};
use crate::config::Datastore;
use crate::datastore::skew;
use crate::kubernetes::controller_list;
use crate::kubernetes::reconcile::leadership::NAMESPACE;
use crate::kubernetes::reconcile::{
    Cache, Decision, Describe, Failure, Part, Subject, Watches, all, api, named,
};
use crate::operation::rollout::Rollout;
use crate::operation::upgrade_record::{UpgradeRecord, UpgradeState};
use crate::upgrade::context::Context;
use crate::upgrade::signal::Role;

const SUBJECT: &str = "release of the cluster";
/// The annotation of a controller's lease that holds its minor release of Kubernetes.
const MINOR: &str = "k0s.k0sproject.io/kubernetes-minor";
const OTHERS_CHECKED_EVERY: Duration = Duration::from_secs(15);
const TRIAL_CHECKED_EVERY: Duration = Duration::from_secs(1);

pub struct RecordedRelease {
    cx: Context,
    minor: u32,
    /// The Leases of all controllers. `None` if there can be no other controller.
    leases: Option<Cache<Noted>>,
}

/// The annotations of a controller's lease.
#[derive(Clone, PartialEq)]
struct Noted {
    key: String,
    node: Option<String>,
    minor: Option<u32>,
}

pub struct Facts {
    minor: u32,
    is_on_trial: bool,
    own_key: String,
    leases: Option<BTreeMap<String, Noted>>,
}

#[derive(Debug)]
pub enum Step {
    NoteInLease(String),
    Record,
    /// Deletes this lease if its controller has left.
    Forget(String),
}

fn record(minor: u32) -> String {
    format!("{}{minor}", skew::RECORD)
}

impl RecordedRelease {
    pub fn new(cx: Context, watches: &mut Watches) -> RecordedRelease {
        let minor = skew::emulated_minor(&cx.own.spec.api)
            .unwrap_or(cx.settings.kubernetes.unwrap_or_default().minor);
        watches.changes(cx.within::<ConfigMap>(SYSTEM), named(&record(minor)));
        let noted = |lease: Lease| {
            let minor = lease.annotations().get(MINOR).and_then(|minor| minor.parse().ok());
            controller_list::Controller::of(&lease).map(|_| Noted {
                key: leases::key(&lease),
                node: lease.annotations().get(NODE).cloned(),
                minor,
            })
        };
        let leases = cx
            .settings
            .has_peers
            .then(|| watches.cache(cx.within(NAMESPACE), all().labels(leases::LABELS), noted));
        RecordedRelease { cx, minor, leases }
    }

    async fn forget(&self, name: &str) -> kube::Result<()> {
        let leases = self.cx.within::<Lease>(NAMESPACE);
        let (Some(lease), Ok(fleet)) = (leases.get_opt(name).await?, self.cx.fleet()) else { return Ok(()) };
        let address = lease.annotations().get(leases::ADDRESS).and_then(|address| address.parse().ok());
        if !controller_list::is_in_use(&lease)
            && !fleet.of_role(Role::Controller).any(|(_, member)| member.address == address)
        {
            tracing::info!("deleting the lease {name}, whose controller has left");
            api::optional(leases.delete(name, &DeleteParams::default()).await)?;
        }
        Ok(())
    }

    async fn record(&self) -> Result<(), Failure> {
        let paths = &self.cx.settings.paths;
        let record =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": record(self.minor)}});
        api::apply(&self.cx.within::<ConfigMap>(SYSTEM), &record).await?;
        if matches!(self.cx.own.spec.datastore(&paths.data_dir), Ok(Datastore::ExternalEtcd(_))) {
            let key = skew::key_of_record(self.minor);
            files::ensure(&skew::note(paths), key.as_bytes(), Access::new(0o644))
                .map_err(|error| with_causes(&error))?;
        }
        Ok(())
    }
}

impl Part for RecordedRelease {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let record = UpgradeRecord::read(&self.cx.settings.paths).ok().flatten();
        // A controller whose upgrade is being rolled back also counts as on trial, because it is about to restart.
        let is_on_trial = match record {
            Some(UpgradeRecord { state: UpgradeState::Installed, id, .. }) => {
                Rollout::read(&self.cx.client).await?.rolls_back(&id)
            }
            other => other.is_some_and(|record| record.state == UpgradeState::Trial),
        };
        Ok(Facts {
            minor: self.minor,
            is_on_trial,
            own_key: self.cx.key(),
            leases: self.leases.as_ref().map(Cache::read).transpose()?,
        })
    }

    fn decide(Facts { minor, is_on_trial, own_key, leases }: Facts, decision: &mut Decision<Step>) {
        let subject = Subject::warning(SUBJECT);
        if is_on_trial {
            decision.again_after = Some(TRIAL_CHECKED_EVERY);
            return;
        }
        if let Some(leases) = leases {
            // Wait for this controller's lease, which the reconciliation loop `controllers` creates.
            let Some((name, own)) = leases.iter().find(|(_, lease)| lease.key == own_key) else { return };
            if own.minor != Some(minor) {
                decision.step(subject, Step::NoteInLease(name.clone()));
                return;
            }
            if let Some(lease) = behind(&leases, minor) {
                decision.step(subject.clone(), Step::Forget(lease.clone()));
                decision.again_after = Some(OTHERS_CHECKED_EVERY);
                let remedy = format!(
                    "upgrade the controller that has the earlier release. If that controller no longer exists, run `k0s kubectl -n {NAMESPACE} delete lease {lease}`"
                );
                return decision.problem(
                    subject.remedy(remedy),
                    format!("Kubernetes 1.{minor} is not recorded as the cluster's version yet, because a controller has an earlier release"),
                );
            }
        }
        decision.step(subject, Step::Record);
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        let failure = format!("Kubernetes 1.{} is not recorded", self.minor);
        match step {
            Step::NoteInLease(name) => {
                let note = json!({"metadata": {"annotations": {MINOR: self.minor.to_string()}}});
                api::merge(&self.cx.within::<Lease>(NAMESPACE), name, note).await.map(drop).describe(&failure)
            }
            Step::Forget(lease) => self.forget(lease).await.describe(&failure),
            Step::Record => self.record().await.describe(&failure),
        }
    }
}

/// Finds the Lease of a controller whose minor release is older than `wanted`. A machine whose address has changed has several
/// Leases, and only the newest release in them counts.
fn behind(leases: &BTreeMap<String, Noted>, wanted: u32) -> Option<&String> {
    let is_behind = |lease: &Noted| {
        let mut of_machine = leases.values().filter(|other| other.node == lease.node);
        lease.minor.is_some() && of_machine.all(|other| other.minor < Some(wanted))
    };
    leases.iter().find(|(_, lease)| is_behind(lease)).map(|(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_waits_for_the_trial_and_for_every_machine_that_checks_it() {
        let leases =
            [("a1", "a", Some(35)), ("a2", "a", Some(37)), ("b", "b", Some(36)), ("upstream", "c", None)];
        let leases = BTreeMap::from(leases.map(|(name, node, minor)| {
            (name.to_owned(), Noted { key: name.to_owned(), node: Some(node.to_owned()), minor })
        }));
        for (own, minor, is_on_trial, expected) in [
            ("b", 36, false, &["Record"][..]),
            ("a2", 37, false, &["Forget(\"b\")", "an earlier release"]),
            ("b", 37, false, &["NoteInLease"]),
            ("b", 37, true, &[]),
            ("new", 36, false, &[]),
        ] {
            Decision::of::<RecordedRelease>(Facts {
                minor,
                is_on_trial,
                own_key: own.to_owned(),
                leases: Some(leases.clone()),
            })
            .assert(expected);
        }
    }
}
