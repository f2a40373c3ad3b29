//! Announces an operation that is about to begin. The announcement (*claim*) lasts while the operation reads the records of the
//! other operations and writes its own record.
//!
//! A claim is a Lease in `kube-system`, so it works on every storage. Invariant: if two operations begin together, the operation
//! with the later claim gives way. It sees either the other operation's claim, or the record that replaced that claim. Claims are
//! ordered by their writes, not by any clock.

use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, Client, ResourceExt};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;

use super::gate::{InFlight, Operation, Restarted};
use super::rollout::SYSTEM;
use crate::kubernetes::reconcile::api;

/// A claim expires if it is not renewed for this long, for example because its command was killed.
pub const LASTS: Duration = Duration::from_secs(30);
const RENEW_EVERY: Duration = Duration::from_secs(10);
/// The key of the label that all claims have, and of the annotation that holds their [`Content`].
const CLAIM: &str = "k0s.k0sproject.io/operation";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Content {
    operation: Operation,
    controller: IpAddr,
    /// The first resource version of the claim's Lease. It is saved here, because each renewal changes the Lease's resource version.
    #[serde(default)]
    order: Option<u64>,
}

pub struct Claim {
    leases: Api<Lease>,
    name: String,
    content: Content,
}

impl Claim {
    pub async fn write(client: Client, operation: Operation, controller: IpAddr) -> kube::Result<Claim> {
        let leases = Api::namespaced(client, SYSTEM);
        let content = Content { operation, controller, order: None };
        let metadata = json!({"generateName": "k0s-operation-", "labels": {CLAIM: "true"}, "annotations": {CLAIM: json!(content).to_string()}});
        let lease = json!({"metadata": metadata, "spec": {"renewTime": now(), "leaseDurationSeconds": LASTS.as_secs()}});
        let lease: Lease = serde_json::from_value(lease).expect("these are the fields of a Lease");
        let written = leases.create(&PostParams::default(), &lease).await?;
        Ok(Claim {
            leases,
            name: written.name_any(),
            content: Content { order: version(&written), ..content },
        })
    }

    pub fn order(&self) -> Option<u64> {
        self.content.order
    }

    pub async fn keep(&self) -> Infallible {
        loop {
            sleep(RENEW_EVERY).await;
            let annotations = json!({CLAIM: json!(self.content).to_string()});
            let renewal = json!({"metadata": {"annotations": annotations}, "spec": {"renewTime": now()}});
            if let Err(error) = api::merge(&self.leases, &self.name, renewal).await {
                tracing::warn!(
                    "cannot renew the lease {}, which blocks conflicting operations: {}",
                    self.name,
                    api::reason(&error)
                );
            }
        }
    }

    /// Deletes this claim, and the expired claims that killed commands have left.
    pub async fn release(&self) -> kube::Result<()> {
        api::optional(self.leases.delete(&self.name, &DeleteParams::default()).await)?;
        for left in list(&self.leases).await?.iter().filter(|lease| !is_in_force(lease, Timestamp::now())) {
            api::optional(self.leases.delete(&left.name_any(), &DeleteParams::default()).await)?;
        }
        Ok(())
    }
}

pub async fn list(leases: &Api<Lease>) -> kube::Result<Vec<Lease>> {
    api::list(leases, ListParams::default().labels(CLAIM), |lease| lease).await
}

/// Returns the operations that announced themselves before this one. `own` is the position of this operation's claim in the order
/// of writes. If `own` is `None`, all claims count.
pub fn earlier(claims: &[Lease], own: Option<u64>, now: Timestamp) -> Vec<InFlight> {
    let beginning = |lease: &Lease| {
        let Content { operation, controller, order } = api::annotation(&lease.metadata, CLAIM)?;
        let is_earlier = own.is_none() || order.or(version(lease)) < own;
        let restarts = matches!(operation, Operation::Upgrade | Operation::Rollback);
        is_earlier.then(|| InFlight {
            operation,
            progress: format!("it is just beginning on the controller {controller}"),
            remedy: format!(
                "if the command that began the operation no longer runs, cancel the operation with `k0s kubectl delete lease -n {SYSTEM} {}`",
                lease.name_any()
            ),
            restarts: restarts.then_some(Restarted { address: Some(controller) }),
        })
    };
    claims.iter().filter(|lease| is_in_force(lease, now)).filter_map(beginning).collect()
}

fn is_in_force(lease: &Lease, now: Timestamp) -> bool {
    lease
        .spec
        .as_ref()
        .and_then(|spec| spec.renew_time.as_ref())
        .is_some_and(|renewed| now < renewed.0 + LASTS)
}

fn version(lease: &Lease) -> Option<u64> {
    lease.resource_version()?.parse().ok()
}

fn now() -> String {
    format!("{:.6}", Timestamp::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(operation: Operation, version: u64, order: Option<u64>) -> Lease {
        let content = json!(Content { operation, controller: [192, 0, 2, 1].into(), order }).to_string();
        let metadata = json!({"resourceVersion": version.to_string(), "annotations": {CLAIM: content}});
        serde_json::from_value(json!({"metadata": metadata, "spec": {"renewTime": now()}})).unwrap()
    }

    #[test]
    fn of_two_claims_only_the_later_one_yields_also_after_a_renewal() {
        let seen = |claims: &[Lease], own, after| {
            Vec::from_iter(earlier(claims, own, Timestamp::now() + after).iter().map(|other| other.operation))
        };
        for first in [claim(Operation::Move, 9, None), claim(Operation::Move, 11, Some(9))] {
            let both = [first, claim(Operation::Rotation, 10, None)];
            assert_eq!(seen(&both, Some(9), Duration::ZERO), []);
            assert_eq!(seen(&both, Some(10), Duration::ZERO), [Operation::Move]);
            assert_eq!(seen(&both, None, Duration::ZERO), [Operation::Move, Operation::Rotation]);
            assert_eq!(seen(&both, None, LASTS), []);
        }
    }
}
