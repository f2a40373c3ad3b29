//! The rights that a node needs to join: request a client certificate with its bootstrap token, and renew it later.
//!
//! `nodes::names` approves the first request, kube-controller-manager approves renewals, and `nodes::approvals` approves
//! serving certificates.

use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::{Api, Client};
use serde_json::{Value, json};

use crate::kubernetes::resources::plan::{NAME as PLAN_NAME, Plan};

/// Upstream's name of the stack.
pub const STACK: &str = "bootstraprbac";

/// Returns true while an Autopilot Plan that may upgrade workers of upstream k0s is running. Their Autopilot agents need a role
/// from upstream's version of this stack, and applying our version would delete that role.
pub async fn serves_upstreams_plan(client: &Client) -> kube::Result<bool> {
    if Api::<ClusterRoleBinding>::all(client.clone()).get_opt("system:nodes:autopilot").await?.is_none() {
        return Ok(false);
    }
    let plan = crate::kubernetes::reconcile::api::optional(Plan::api(client).get(PLAN_NAME).await)?;
    Ok(plan.and_then(|plan| plan.status).is_some_and(|status| !status.state.is_final()))
}

pub fn objects() -> Vec<Value> {
    let approved = "system:certificates.k8s.io:certificatesigningrequests";
    [
        ("kubelet-bootstrap", "system:node-bootstrapper".to_owned(), Some("system:bootstrappers")),
        // Upstream binds this role to all bootstrap tokens, which lets them claim any node name. Keep the binding but remove its
        // subjects, because that takes effect sooner than pruning the binding.
        ("node-autoapprove-bootstrap", format!("{approved}:nodeclient"), None),
        ("node-autoapprove-certificate-rotation", format!("{approved}:selfnodeclient"), Some("system:nodes")),
    ]
    .map(|(name, role, group)| {
        let subject = group
            .map(|group| json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": group}));
        json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "ClusterRoleBinding",
            "metadata": {"name": name},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
            "subjects": subject.as_slice(),
        })
    })
    .into()
}
