//! The controllers that run: each renews a lease of its own, and counts those of all.
//!
//! The number decides how many konnectivity servers an agent connects to. Invariant: once two controllers have run side by side, their
//! leases record that, so that the settings of nodes do not change when one of them stops.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use worker::status::problems::{Reporter, Severity};

use super::applier::FIELD_MANAGER;
use super::leadership::{LEASE, NAMESPACE, RENEW_EVERY};
use super::leases::{ADDRESS, Machine, NODE, SEVERAL, count, lease, list};
use super::{Census, Desired, api, helm, objects};
use crate::election::Elections;

const COMPONENT: &str = "controller";
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// `facts` are this controller's machine and the summary of its file's charts.
pub async fn run(
    client: &Client,
    identity: &str,
    facts: (&Machine, &str),
    desired: &watch::Sender<Desired>,
    elections: &Elections,
) -> Infallible {
    let leases: Api<Lease> = Api::namespaced(client.clone(), NAMESPACE);
    let problem = Reporter::new("lease of this controller");
    let mut others = BTreeMap::new();
    let mut has_failed = false;
    loop {
        let round = async {
            let all = list(&leases).await?;
            let census = count(&all, &lease(identity), &mut others, (Timestamp::now(), Instant::now()));
            if desired.send_if_modified(|desired| desired.take(census)) {
                tracing::info!("{} controllers are running", census.running);
            }
            renew(&leases, identity, facts, census).await
        };
        let outcome = match timeout(RENEW_EVERY, round).await {
            Ok(outcome) => outcome.map_err(|error| api::reason(&error)),
            Err(_) => Err("no answer".to_owned()),
        };
        match &outcome {
            Ok(()) => problem.resolve(),
            Err(reason) if has_failed => {
                problem.report(Severity::Warning, format!("cannot renew it: {reason}"), "")
            }
            // A new API server creates the namespace a moment after it is ready.
            Err(_) => {}
        }
        has_failed = outcome.is_err();
        if has_failed {
            sleep(RETRY_AFTER).await;
        } else if elections.are_spared() && desired.borrow().controllers == 1 {
            elections.resumed().await;
        } else {
            sleep(RENEW_EVERY).await;
        }
    }
}

async fn renew(
    leases: &Api<Lease>,
    identity: &str,
    (machine, charts): (&Machine, &str),
    census: Census,
) -> kube::Result<()> {
    let name = lease(identity);
    let mut annotations =
        BTreeMap::from([(NODE, machine.node.clone()), (helm::ANNOTATION, charts.to_owned())]);
    annotations.extend(machine.address.map(|address| (ADDRESS, address.to_string())));
    annotations.extend(census.has_had_several.then(|| (SEVERAL, "true".to_owned())));
    let lease = json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": name, "labels": objects::common_labels(COMPONENT), "annotations": annotations},
        "spec": {
            "holderIdentity": identity,
            "leaseDurationSeconds": LEASE.as_secs(),
            "renewTime": format!("{:.6}", Timestamp::now()),
        },
    });
    let parameters = PatchParams::apply(FIELD_MANAGER).force();
    leases.patch(&name, &parameters, &Patch::Apply(lease)).await.map(drop)
}
