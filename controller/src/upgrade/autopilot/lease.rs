//! Upstream's lease of Autopilot, by which scripts find the controller that carries out a Plan.
//!
//! Our leader carries out Plans without needing this lease. But upstream's controllers elect their Autopilot leader with it, so
//! our leader must also hold the lease while the cluster has controllers of upstream's k0s.

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Namespace;
use serde_json::json;

use crate::cluster::context::Context;
use crate::cluster::leases::{self, PREFIX};
use crate::kubernetes::reconcile::leadership::Leadership;
use crate::kubernetes::reconcile::{Describe, Subject, api, until_ok};

const NAMESPACE: &str = "k0s-autopilot";
const NAME: &str = "k0s-autopilot-controller";
/// A label on the lease, with the name of the lease's holder as its value. It declares that the holder drains the nodes.
const DRAINS: &str = "autopilot.k0sproject.io/central-cordoning";
const LABEL_BYTES_MAX: usize = 63;

fn holder(cx: &Context) -> String {
    let holder: String = cx.key().chars().skip(PREFIX.len()).take(LABEL_BYTES_MAX).collect();
    holder.trim_matches(['-', '.']).to_owned()
}

pub fn leadership(cx: &Context) -> Leadership {
    Leadership::of(cx.within(NAMESPACE), NAME, &holder(cx), cx.elections.clone())
}

/// True if a controller of upstream's k0s runs Autopilot, or may do so again.
pub async fn is_contested(cx: &Context) -> bool {
    let has_etcd = cx.in_use.borrow().is_upstream;
    let ask = || async {
        let exists = cx.settings.has_peers && cx.within::<Lease>(NAMESPACE).get_opt(NAME).await?.is_some();
        kube::Result::<bool>::Ok(exists && (has_etcd || !leases::of_upstream(&cx.client).await?.is_empty()))
    };
    until_ok(Subject::warning("lease of Autopilot"), || async { ask().await.describe("cannot read it") })
        .await
}

/// Writes this controller into the lease as its holder. No Plan depends on the lease, so a failure is only logged.
pub async fn sign(cx: &Context) {
    let holder = holder(cx);
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
    let lease = json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": NAME, "labels": {DRAINS: holder}},
        "spec": {"holderIdentity": holder},
    });
    let write = async {
        api::apply(&cx.all::<Namespace>(), &namespace).await?;
        api::apply(&cx.within::<Lease>(NAMESPACE), &lease).await
    };
    if let Err(error) = write.await {
        tracing::debug!("cannot write the lease of Autopilot: {error}");
    }
}
