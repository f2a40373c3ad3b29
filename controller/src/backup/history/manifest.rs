//! Turns a stored object into a manifest that `kubectl apply` accepts in a cluster that has lost the object.

use serde_json::{Map, Value};

const OF_THE_SERVER: [&str; 9] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "managedFields",
    "ownerReferences",
    "resourceVersion",
    "selfLink",
    "uid",
];
/// Annotations that contain a copy of the object, including the values of a Secret.
pub const LAST_APPLIED: [&str; 2] =
    ["kubectl.kubernetes.io/last-applied-configuration", "k0s.k0sproject.io/last-applied-configuration"];
const ANNOTATIONS: [&str; 6] = [
    LAST_APPLIED[0],
    LAST_APPLIED[1],
    "deprecated.daemonset.template.generation",
    "deployment.kubernetes.io/revision",
    "kubernetes.io/service-account.uid",
    "pv.kubernetes.io/bind-completed",
];
const JOB_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];

pub fn remove(object: &mut Value, pointer: &str, fields: &[&str]) {
    if let Some(map) = object.pointer_mut(pointer).and_then(Value::as_object_mut) {
        map.retain(|field, _| !fields.contains(&field.as_str()));
    }
}

/// True for a finished Job or pod, which would run again if it were restored.
fn is_finished(object: &Value) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    object["kind"] == "Pod" && ["Succeeded", "Failed"].iter().any(|phase| object["status"]["phase"] == *phase)
        || object["kind"] == "Job"
            && conditions
                .any(|is| is["status"] == "True" && (is["type"] == "Complete" || is["type"] == "Failed"))
}

/// True if Kubernetes recreates the object from other objects, or if the object should not be restored.
pub fn is_derived(object: &Value) -> bool {
    let metadata = &object["metadata"];
    let is_owned = metadata["ownerReferences"]
        .as_array()
        .is_some_and(|owners| owners.iter().any(|owner| owner["controller"] == true));
    is_finished(object)
        || match (object["kind"].as_str(), metadata["name"].as_str()) {
            // Restore these kinds even if they have an owner. The owner would recreate them with different content: a
            // new password, or an empty volume.
            (Some("Secret" | "PersistentVolumeClaim"), _) => false,
            _ if is_owned => true,
            (Some("ConfigMap"), Some("kube-root-ca.crt")) | (Some("IPAddress"), _) => true,
            (Some("ServiceAccount"), Some("default")) => [
                &object["imagePullSecrets"],
                &object["automountServiceAccountToken"],
                &metadata["annotations"],
            ]
            .iter()
            .all(|field| field.is_null()),
            (Some("Endpoints"), _) => metadata["labels"]["endpoints.kubernetes.io/managed-by"].is_string(),
            _ => false,
        }
}

pub fn clean(object: &mut Value) {
    remove(object, "", &["status"]);
    remove(object, "/metadata", &OF_THE_SERVER);
    remove(object, "/metadata/annotations", &ANNOTATIONS);
    if object["metadata"]["annotations"].as_object().is_some_and(Map::is_empty) {
        remove(object, "/metadata", &["annotations"]);
    }
    if object["apiVersion"] == "v1" {
        // A pod cannot be created with ephemeral containers.
        remove(object, "/spec", &["ephemeralContainers"]);
        // Without the old claim's uid, a volume binds to the next claim of that name.
        remove(object, "/spec/claimRef", &["uid", "resourceVersion"]);
    }
    if let Some(Value::Array(finalizers)) = object.pointer_mut("/metadata/finalizers") {
        finalizers.retain(|name| name != "foregroundDeletion" && name != "orphan");
    }
    if object["type"] == "kubernetes.io/service-account-token" {
        // The token contains the uid of the old ServiceAccount. Remove the token, and Kubernetes fills in a new one.
        remove(object, "", &["data"]);
    }
    if object["apiVersion"] == "batch/v1"
        && object["kind"] == "Job"
        && object["spec"]["manualSelector"] != true
    {
        remove(object, "/spec", &["selector"]);
        remove(object, "/metadata/labels", &JOB_LABELS);
        remove(object, "/spec/template/metadata/labels", &JOB_LABELS);
    }
}

/// Finds the fields that were added to a workload's pod template since the old version. Sets these fields to null in the old
/// object, so that `kubectl apply` removes them.
pub fn cancel_added(object: &mut Value, live: &Value) {
    for pointer in ["/spec/template/spec", "/spec/jobTemplate/spec/template/spec"] {
        if let Some((old, live)) = object.pointer_mut(pointer).zip(live.pointer(pointer)) {
            cancel(old, live);
        }
    }
}

fn cancel(old: &mut Value, live: &Value) {
    for (field, live) in live.as_object().into_iter().flatten() {
        let Some(old) = old.as_object_mut().map(|old| old.entry(field).or_insert(Value::Null)) else {
            return;
        };
        let is_containers = ["containers", "initContainers"].contains(&field.as_str());
        for old in old.as_array_mut().filter(|_| is_containers).into_iter().flatten() {
            let same = live.as_array().and_then(|all| all.iter().find(|live| live["name"] == old["name"]));
            cancel(old, same.unwrap_or(&Value::Null));
        }
    }
}

/// Replaces each value of a Secret with a placeholder. The placeholder says whether the value differs from the value in `earlier`.
/// Returns false if the object is not a Secret.
pub fn hide_values(object: &mut Value, earlier: &Value) -> bool {
    if object["apiVersion"] != "v1" || object["kind"] != "Secret" {
        return false;
    }
    for (key, value) in object.get_mut("data").and_then(Value::as_object_mut).into_iter().flatten() {
        let is_changed = earlier["data"].get(key).is_some_and(|earlier| earlier != value);
        *value = if is_changed { "<hidden, changed>" } else { "<hidden>" }.into();
    }
    true
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn passwords_and_claims_come_back_but_pods_and_finished_jobs_do_not() {
        let owned = |kind: &str| {
            is_derived(&json!({"kind": kind, "metadata": {"ownerReferences": [{"controller": true}]}}))
        };
        assert_eq!(["Pod", "Secret", "PersistentVolumeClaim"].map(owned), [true, false, false]);
        let job = |condition: &str| {
            is_derived(
                &json!({"kind": "Job", "status": {"conditions": [{"type": condition, "status": "True"}]}}),
            )
        };
        assert_eq!(["Complete", "Suspended"].map(job), [true, false]);
    }
}
