//! Upstream's lease of Autopilot, by which scripts find the controller that carries out a Plan. It elects nobody: the leader does that work.

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Namespace;
use serde_json::json;

use crate::cluster::context::Context;
use crate::cluster::leases::PREFIX;
use crate::reconcile::api;

const NAMESPACE: &str = "k0s-autopilot";
/// Label with the holder's name, which says that the holder drains the nodes.
const DRAINS: &str = "autopilot.k0sproject.io/central-cordoning";
const LABEL_BYTES_MAX: usize = 63;

/// No Plan depends on the lease, so a failure is only logged.
pub async fn sign(cx: &Context) {
    let holder: String = cx.key().chars().skip(PREFIX.len()).take(LABEL_BYTES_MAX).collect();
    let holder = holder.trim_matches(['-', '.']);
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
    let lease = json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": "k0s-autopilot-controller", "labels": {DRAINS: holder}},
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
