//! The controllers that run: each renews a lease of its own, and counts those of all.
//!
//! The number decides how many konnectivity servers an agent connects to.

use std::convert::Infallible;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::applier::FIELD_MANAGER;
use super::leadership::{LEASE, NAMESPACE, RENEW_EVERY, is_held};
use super::{Desired, api, objects};

const COMPONENT: &str = "controller";

/// Upstream's prefix. The name of an object has no colons and does not end with a dash.
fn lease(identity: &str) -> String {
    format!("k0s-ctrl-{}", identity.trim_end_matches(':').replace(':', "-"))
}

pub async fn run(client: &Client, identity: &str, desired: &watch::Sender<Desired>) -> Infallible {
    let leases: Api<Lease> = Api::namespaced(client.clone(), NAMESPACE);
    loop {
        match timeout(RENEW_EVERY, renew_and_count(&leases, identity)).await {
            Ok(Ok(number)) => {
                let changed = desired.send_if_modified(|desired| {
                    std::mem::replace(&mut desired.controllers, number) != number
                });
                if changed {
                    tracing::info!("{number} controllers are running");
                }
            }
            Ok(Err(error)) => tracing::warn!("cannot renew this controller's lease: {}", api::reason(&error)),
            Err(_) => tracing::warn!("cannot renew this controller's lease: no answer"),
        }
        sleep(RENEW_EVERY).await;
    }
}

async fn renew_and_count(leases: &Api<Lease>, identity: &str) -> kube::Result<u32> {
    let now = Timestamp::now();
    write(leases, identity, Some((identity, now))).await?;
    let labels = format!("app.kubernetes.io/component={COMPONENT},app.kubernetes.io/name=k0s");
    let all = leases.list(&ListParams::default().labels(&labels)).await?;
    let held = all.iter().filter(|lease| is_held(lease, now)).count();
    Ok(u32::try_from(held).unwrap_or(u32::MAX).max(1))
}

/// Gives the lease up, so that the others notice at once that this controller has stopped.
pub async fn release(client: &Client, identity: &str) {
    let leases: Api<Lease> = Api::namespaced(client.clone(), NAMESPACE);
    if let Err(error) = write(&leases, identity, None).await {
        tracing::debug!("cannot release this controller's lease: {error}");
    }
}

async fn write(leases: &Api<Lease>, identity: &str, held: Option<(&str, Timestamp)>) -> kube::Result<()> {
    let name = lease(identity);
    let labels = objects::common_labels(COMPONENT);
    let mut lease = json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": name, "labels": labels},
        "spec": {"leaseDurationSeconds": LEASE.as_secs()},
    });
    if let Some((holder, renewed)) = held {
        lease["spec"]["holderIdentity"] = holder.into();
        lease["spec"]["renewTime"] = format!("{renewed:.6}").into();
    }
    let parameters = PatchParams::apply(FIELD_MANAGER).force();
    leases.patch(&name, &parameters, &Patch::Apply(lease)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_of_controllers_with_ipv6_addresses_have_valid_names() {
        assert_eq!(["a-fd00::1", "a-fd00::"].map(lease), ["k0s-ctrl-a-fd00--1", "k0s-ctrl-a-fd00"]);
    }
}
