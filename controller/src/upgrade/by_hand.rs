//! Checks `k0s upgrade` and `k0s upgrade --rollback` on one machine for conflicts with other operations (`operation::gate`).
//!
//! Invariant: a machine that cannot ask the cluster goes ahead with a warning, because the command may be what fixes the cluster.

use std::time::Duration;

use kube::{Api, ResourceExt};
use serde_json::json;
use worker::host::paths::Paths;

use crate::kubernetes::controller_list::{self, ADDRESS, ON_TRIAL, WITH_WITNESSES};
use crate::kubernetes::reconcile::leadership::NAMESPACE;
use crate::kubernetes::reconcile::{Failure, api};
use crate::operation::gate::{Operation, Rule, Wanted};
use crate::operation::permit::{self, GateError};
use crate::operation::survey::Surveyor;
use crate::operation::upgrade_record::UpgradeRecord;
use crate::pki::journal;

const WRITE_WITHIN: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Upgrade,
    /// An upgrade with `--force`, which goes ahead even while another controller restarts.
    ForcedUpgrade,
    Rollback,
}

pub struct ByHand<'a> {
    pub paths: &'a Paths,
    pub change: Change,
    /// `None` unless a controller runs on this machine. A worker conflicts with no operation.
    pub surveyor: Option<Surveyor>,
}

#[derive(Debug, thiserror::Error)]
#[error("{0}{hint}", hint = hint(.0))]
pub struct Refused(GateError);

fn hint(error: &GateError) -> &'static str {
    match error {
        GateError::Refused(refusal) if refusal.rule == Rule::InTurn => {
            ". To restart two controllers at a time, add --force"
        }
        _ => "",
    }
}

impl ByHand<'_> {
    /// Checks for conflicting operations early, so that a refusal comes before long preparations. The check reserves nothing.
    pub async fn check(&self) -> Result<(), Refused> {
        let Some(surveyor) = &self.surveyor else { return Ok(()) };
        permit::check(surveyor, self.wanted(surveyor)).await.map_err(Refused)
    }

    /// Keeps conflicting operations from beginning while `change` replaces the binary and restarts k0s.
    pub async fn carry_out<T>(&self, change: impl Future<Output = T>) -> Result<T, Refused> {
        let Some(surveyor) = &self.surveyor else {
            self.warn_if_controller();
            return Ok(change.await);
        };
        permit::with(surveyor, self.wanted(surveyor), |_| change).await.map_err(Refused)
    }

    /// Records in this controller's lease whether the controller runs a new release on trial. The running k0s process also records
    /// that, but only when it next renews the lease.
    pub async fn publish_trial(&self) {
        let Some(surveyor) = &self.surveyor else { return };
        let annotations = json!({ON_TRIAL: UpgradeRecord::is_on_trial(self.paths).to_string()});
        let write = async {
            let leases = Api::namespaced(surveyor.client()?, NAMESPACE);
            for lease in controller_list::leases(&leases, WITH_WITNESSES).await? {
                if lease.annotations().get(ADDRESS) == Some(&surveyor.address().to_string()) {
                    api::merge(&leases, &lease.name_any(), json!({"metadata": {"annotations": annotations}}))
                        .await?;
                }
            }
            Ok(())
        };
        let late = || Failure::Transient("the Kubernetes API does not answer".to_owned());
        if let Err(failure) = tokio::time::timeout(WRITE_WITHIN, write).await.unwrap_or_else(|_| Err(late()))
        {
            tracing::warn!(
                "cannot notify the other controllers that this controller is testing a new release: {failure}"
            );
        }
    }

    fn wanted(&self, surveyor: &Surveyor) -> Wanted {
        match self.change {
            Change::Upgrade => Wanted { operation: Operation::Upgrade, turn_of: Some(surveyor.address()) },
            Change::ForcedUpgrade => Operation::Upgrade.into(),
            Change::Rollback => Operation::Rollback.into(),
        }
    }

    fn warn_if_controller(&self) {
        const UNASKED: &str = "the cluster's state is unknown, because k0s is not running or does not answer";
        if self.paths.pki(journal::FILE).exists() {
            tracing::warn!(
                "going ahead although this controller is in the middle of a rotation of keys: {UNASKED}"
            );
        } else if self.paths.pki("ca.key").exists() {
            tracing::warn!("going ahead without making sure that no other operation is in flight: {UNASKED}");
        }
    }
}
