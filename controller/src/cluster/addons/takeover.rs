//! Keeps the system pods that upstream k0s has started.
//!
//! Upstream's pod templates differ from ours in details, and any difference would replace the pods on all nodes. So the
//! running template is kept if it has the images and the `settings` that the configuration asks for. It is replaced once our
//! own template changes.

mod settings;

use kube::api::{DynamicObject, GroupVersionKind};
use kube::core::TypeMeta;
use kube::discovery::ApiResource;
use kube::{Api, Client, ResourceExt};
use serde_json::Value;
use sha2::{Digest, Sha256};
use worker::role::containerd::SHIM_GROUP;

use crate::cluster::addons::patches;
use crate::cluster::objects::LAST_APPLIED;
use crate::config::Patch;
use crate::kubernetes::reconcile::api;

/// Annotation of a workload that has kept upstream's pod template. It holds the digest of the template that k0s would have used.
const STANDS_FOR: &str = "k0s.k0sproject.io/template-digest";
/// ConfigMaps that are kept together with their stack's pod template: kube-proxy exits when its file changes, and
/// kube-router reads its file only at startup.
const CONFIG_MAPS: [&str; 2] = ["kube-proxy", "kube-router-cfg"];

fn template(object: &Value) -> &Value {
    &object["spec"]["template"]
}

fn is_config_map(object: &Value) -> bool {
    object["kind"] == "ConfigMap" && CONFIG_MAPS.iter().any(|name| object["metadata"]["name"] == *name)
}

fn shares_a_shim(workload: &Value) -> bool {
    template(workload)["metadata"]["annotations"].get(SHIM_GROUP).is_some()
}

/// Returns the last applied manifests of the workloads among `objects`, and of their ConfigMaps.
pub async fn last_applied(client: &Client, objects: &[Value]) -> kube::Result<Vec<Value>> {
    let mut manifests = Vec::new();
    for object in objects.iter().filter(|object| template(object).is_object() || is_config_map(object)) {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let types = TypeMeta { api_version: text(&object["apiVersion"]), kind: text(&object["kind"]) };
        let Ok(kind) = GroupVersionKind::try_from(types) else { continue };
        let all: Api<DynamicObject> =
            Api::namespaced_with(client.clone(), "kube-system", &ApiResource::from_gvk(&kind));
        let live = api::optional(all.get_metadata(&text(&object["metadata"]["name"])).await)?;
        manifests.extend(
            live.and_then(|live| serde_json::from_str::<Value>(live.annotations().get(LAST_APPLIED)?).ok()),
        );
    }
    Ok(manifests)
}

/// Replaces the pod template of each workload in `objects` with the running template, if both have the same settings.
/// `objects` must belong to a single stack.
pub fn keep_running_pods(objects: &mut [Value], running: &[Value], patches: &[Patch]) {
    let last = |object: &Value| {
        let is_it = |last: &&Value| {
            last["kind"] == object["kind"] && last["metadata"]["name"] == object["metadata"]["name"]
        };
        running.iter().find(is_it).unwrap_or(&Value::Null)
    };
    let (mut maps, others): (Vec<_>, Vec<_>) = objects.iter_mut().partition(|object| is_config_map(object));
    for workload in others.into_iter().filter(|object| template(object).is_object()) {
        let theirs = last(workload);
        let files = String::from_iter(maps.iter().map(|map| map["data"].to_string()));
        let digest = hex::encode(Sha256::digest(template(workload).to_string() + &files));
        let is_equivalent = match theirs["metadata"]["annotations"][STANDS_FOR].as_str() {
            Some(earlier) => earlier == digest,
            None => {
                !shares_a_shim(theirs)
                    && settings::of_pod(template(workload)) == settings::of_pod(template(theirs))
                    && maps
                        .iter()
                        .all(|map| settings::of_files(&map["data"]) == settings::of_files(&last(map)["data"]))
                    && is_patched(theirs, patches)
            }
        };
        if is_equivalent {
            workload["spec"]["template"] = template(theirs).clone();
            for map in maps.iter_mut().filter(|map| last(map).is_object()) {
                map["data"] = last(map)["data"].clone();
            }
        }
        // Only our templates use the shared containerd shim, so a template without it is upstream's.
        if !shares_a_shim(workload) {
            workload["metadata"]["annotations"][STANDS_FOR] = digest.into();
        }
    }
}

/// Returns true if applying the patches would not change the workload's pod template.
fn is_patched(workload: &Value, patches: &[Patch]) -> bool {
    let mut again = [workload.clone()];
    patches::apply(patches, &mut again).is_ok()
        && settings::all(template(&again[0])) == settings::all(template(workload))
}

#[cfg(test)]
mod tests;
