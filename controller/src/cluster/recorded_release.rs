//! Records the cluster's minor release of Kubernetes, which `skew` reads at every start.
//!
//! Invariant: the record rises only when every controller, running or not, has passed its trial of the new release. Until then each may
//! start with the old one. Every controller runs this, and notes its own release in its lease.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use tokio::time::sleep;
use worker::host::causes::with_causes;
use worker::host::files::{self, Access};
use worker::status::problems::{Reporter, Severity};

use super::applier::FIELD_MANAGER;
use super::leadership::NAMESPACE;
use super::leases::{self, NODE};
use super::{Settings, api};
use crate::skew;
use crate::upgrade::{Record, State};

/// Annotation of a controller's lease.
const MINOR: &str = "k0s.k0sproject.io/kubernetes-minor";
/// The first pause between two rounds. It doubles up to the second value, from which on failures are reported.
const LOOK_AFTER: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(8)];

pub struct RecordedRelease<'a> {
    pub client: &'a Client,
    pub settings: &'a Settings,
    /// Name of this controller's lease.
    pub lease: String,
    pub minor: u32,
    pub has_external_etcd: bool,
}

impl RecordedRelease<'_> {
    pub async fn run(self) -> Infallible {
        let (problem, [mut pause, pause_max]) = (Reporter::new("release of the cluster"), LOOK_AFTER);
        while matches!(Record::read(&self.settings.paths), Ok(Some(Record { state: State::Trial, .. }))) {
            sleep(pause).await;
        }
        while let Err(reason) = self.round().await {
            if pause == pause_max {
                problem.report(Severity::Warning, format!("1.{} is not recorded: {reason}", self.minor), "");
            }
            sleep(pause).await;
            pause = pause_max.min(pause * 2);
        }
        problem.resolve();
        pending().await
    }

    async fn round(&self) -> Result<(), String> {
        let reason = |error| api::reason(&error);
        if self.settings.has_peers {
            let leases = Api::<Lease>::namespaced(self.client.clone(), NAMESPACE);
            let own = Patch::Merge(json!({"metadata": {"annotations": {MINOR: self.minor.to_string()}}}));
            leases.patch(&self.lease, &PatchParams::default(), &own).await.map_err(reason)?;
            if let Some(lease) = behind(&leases::list(&leases).await.map_err(reason)?, self.minor) {
                return Err(format!(
                    "a controller has an earlier release; upgrade it, or, if it is gone for good, run `k0s kubectl -n {NAMESPACE} delete lease {lease}`"
                ));
            }
        }
        let name = format!("{}{}", skew::RECORD, self.minor);
        let record =
            Patch::Apply(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}}));
        let maps = Api::<ConfigMap>::namespaced(self.client.clone(), "kube-system");
        maps.patch(&name, &PatchParams::apply(FIELD_MANAGER), &record).await.map_err(reason)?;
        if self.has_external_etcd {
            let (note, key) = (skew::note(&self.settings.paths), skew::key_of_record(self.minor));
            files::ensure(&note, key.as_bytes(), Access::new(0o644)).map_err(|error| with_causes(&error))?;
        }
        Ok(())
    }
}

/// The lease of a controller with an earlier release. A machine whose address has changed has several, of which the newest release counts.
fn behind(leases: &[Lease], wanted: u32) -> Option<String> {
    let minor = |lease: &Lease| lease.annotations().get(MINOR)?.parse::<u32>().ok();
    let is_behind = |lease: &&Lease| {
        let of_machine =
            leases.iter().filter(|other| other.annotations().get(NODE) == lease.annotations().get(NODE));
        minor(lease).is_some() && of_machine.filter_map(minor).all(|minor| minor < wanted)
    };
    leases.iter().find(is_behind).map(ResourceExt::name_any)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_waits_for_every_machine_that_checks_it() {
        let leases = [("a1", "a", "35"), ("a2", "a", "37"), ("b", "b", "36"), ("upstream", "c", "")].map(
            |(name, node, minor)| {
                serde_json::from_value(
                    json!({"metadata": {"name": name, "annotations": {NODE: node, MINOR: minor}}}),
                )
                .unwrap()
            },
        );
        assert_eq!([behind(&leases, 36), behind(&leases, 37)], [None, Some("b".to_owned())]);
    }
}
