//! Lets nodes read the Plan, against which they check their signals.
//!
//! The objects are in no stack: a leader of release 100 would prune them in the middle of a Plan.

use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use kube::{Api, Client};
use serde_json::json;

use crate::reconcile::api;
use crate::upgrade::{plan, signal};

const NAME: &str = "k0s:autopilot:plan-reader";
const RBAC: &str = "rbac.authorization.k8s.io";

pub async fn grant(client: &Client) -> kube::Result<()> {
    let role = json!({
        "apiVersion": format!("{RBAC}/v1"),
        "kind": "ClusterRole",
        "metadata": {"name": NAME},
        "rules": [{"apiGroups": [signal::GROUP], "resources": ["plans"], "resourceNames": [plan::NAME], "verbs": ["get"]}],
    });
    let binding = json!({
        "apiVersion": format!("{RBAC}/v1"),
        "kind": "ClusterRoleBinding",
        "metadata": {"name": NAME},
        "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": NAME},
        "subjects": [{"apiGroup": RBAC, "kind": "Group", "name": "system:nodes"}],
    });
    api::apply(&Api::<ClusterRole>::all(client.clone()), &role).await?;
    api::apply(&Api::<ClusterRoleBinding>::all(client.clone()), &binding).await.map(drop)
}
