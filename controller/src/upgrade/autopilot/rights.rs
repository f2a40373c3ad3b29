//! Allows nodes to read the Plan and the rollout (the ConfigMap `k0s-upgrade`). A node uses these two objects to verify the
//! upgrade requests (signals) and rollback orders in its annotations.
//!
//! These RBAC objects belong to no stack (directory of manifests), because a leader that runs `+k0s.100` would then delete them in
//! the middle of a Plan.

use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use kube::{Api, Client};
use serde_json::json;

use crate::kubernetes::reconcile::api;
use crate::kubernetes::resources::plan::NAME as PLAN_NAME;
use crate::operation::rollout;
use crate::upgrade::signal;

const NAME: &str = "k0s:autopilot:plan-reader";
const RBAC: &str = "rbac.authorization.k8s.io";

pub async fn grant(client: &Client) -> kube::Result<()> {
    let [role, binding] = to_read("ClusterRole", signal::GROUP, "plans", PLAN_NAME);
    api::apply(&Api::<ClusterRole>::all(client.clone()), &role).await?;
    api::apply(&Api::<ClusterRoleBinding>::all(client.clone()), &binding).await?;
    let [role, binding] = to_read("Role", "", "configmaps", rollout::NAME);
    api::apply(&Api::<Role>::namespaced(client.clone(), rollout::SYSTEM), &role).await?;
    api::apply(&Api::<RoleBinding>::namespaced(client.clone(), rollout::SYSTEM), &binding).await.map(drop)
}

fn to_read(kind: &str, group: &str, resource: &str, name: &str) -> [serde_json::Value; 2] {
    let role = json!({
        "apiVersion": format!("{RBAC}/v1"),
        "kind": kind,
        "metadata": {"name": NAME},
        "rules": [{"apiGroups": [group], "resources": [resource], "resourceNames": [name], "verbs": ["get"]}],
    });
    let binding = json!({
        "apiVersion": format!("{RBAC}/v1"),
        "kind": format!("{kind}Binding"),
        "metadata": {"name": NAME},
        "roleRef": {"apiGroup": RBAC, "kind": kind, "name": NAME},
        "subjects": [{"apiGroup": RBAC, "kind": "Group", "name": "system:nodes"}],
    });
    [role, binding]
}
