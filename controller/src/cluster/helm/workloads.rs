//! Finds a workload of a release that is not ready, and the reason why its pod is not ready.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{ApiResource, DeleteParams, DynamicObject, ListParams};
use kube::core::Selector;
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use worker::role::readiness::diagnosis::{self, condition, text};

use crate::kubernetes::reconcile::api;

const PODS_MAX: u32 = 100;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub message: String,
    /// False if waiting may be enough.
    pub is_fault: bool,
}

/// Returns a workload that is not ready. A faulty one is preferred, because the others may only be waiting for it.
pub async fn obstacle(
    client: &Client,
    release @ (_, namespace): &(String, String),
) -> kube::Result<Option<Obstacle>> {
    let jobs = ApiResource::erase::<Job>(&());
    let mut workloads = Vec::new();
    for kind in [
        ApiResource::erase::<Deployment>(&()),
        ApiResource::erase::<StatefulSet>(&()),
        ApiResource::erase::<DaemonSet>(&()),
        jobs.clone(),
        ApiResource::erase::<Pod>(&()),
        ApiResource::erase::<PersistentVolumeClaim>(&()),
    ] {
        workloads.extend(
            of_release(client, release, &kind)
                .await?
                .into_iter()
                .map(|workload| (kind.kind.clone(), workload)),
        );
    }
    // List the hook Jobs separately, because Helm does not annotate them with their release.
    let mut hooks = api::list(
        &Api::namespaced_with(client.clone(), &api::path_segment(namespace), &jobs),
        ListParams::default(),
        trimmed,
    )
    .await?;
    hooks.retain(|job| {
        job.annotations().contains_key("helm.sh/hook") && job.data["status"]["active"].as_u64() > Some(0)
    });
    let mut found = Vec::new();
    for (kind, workload) in
        workloads.into_iter().chain(hooks.into_iter().map(|job| ("hook Job".to_owned(), job)))
    {
        let place = format!(
            "the {kind} {}/{} is not ready",
            workload.namespace().unwrap_or_default(),
            workload.name_any()
        );
        found.extend(
            reason(client, &kind, &workload)
                .await?
                .map(|(reason, is_fault)| Obstacle { message: format!("{place}: {reason}"), is_fault }),
        );
    }
    Ok(found.into_iter().min_by_key(|obstacle| !obstacle.is_fault))
}

/// Deletes the release's failed Jobs. Helm would otherwise adopt them, and a failed Job never runs again.
pub async fn delete_failed_jobs(client: &Client, release: &(String, String)) -> kube::Result<()> {
    for job in of_release(client, release, &ApiResource::erase::<Job>(&())).await? {
        if condition(&job.data, "Failed")["status"] == "True" {
            let jobs = Api::<Job>::namespaced(client.clone(), &job.namespace().unwrap_or_default());
            api::optional(jobs.delete(&job.name_any(), &DeleteParams::background()).await)?;
        }
    }
    Ok(())
}

async fn of_release(
    client: &Client,
    (release, namespace): &(String, String),
    kind: &ApiResource,
) -> kube::Result<Vec<DynamicObject>> {
    // List pods and claims only in the release's namespace, to bound the reply.
    let objects = match kind.group.is_empty() {
        true => Api::namespaced_with(client.clone(), &api::path_segment(namespace), kind),
        false => Api::all_with(client.clone(), kind),
    };
    let mut all =
        api::list(&objects, ListParams::default().labels("app.kubernetes.io/managed-by=Helm"), trimmed)
            .await?;
    let owner = ["meta.helm.sh/release-name", "meta.helm.sh/release-namespace"];
    all.retain(|object| owner.map(|name| object.annotations().get(name)) == [Some(release), Some(namespace)]);
    Ok(all)
}

fn trimmed(mut workload: DynamicObject) -> DynamicObject {
    workload.metadata.managed_fields = None;
    workload.data["spec"]["template"].take();
    workload
}

async fn reason(
    client: &Client,
    kind: &str,
    workload: &DynamicObject,
) -> kube::Result<Option<(String, bool)>> {
    match kind {
        "Pod" => return Ok(of_pod(json!(workload))),
        "PersistentVolumeClaim" => {
            return Ok((workload.data["status"]["phase"] != "Bound")
                .then(|| ("it has no volume: check its storage class".to_owned(), false)));
        }
        _ => {}
    }
    let failures = ["ReplicaFailure", "Failed"].map(|name| condition(&workload.data, name));
    if let Some(failure) = failures.iter().find(|failure| failure["status"] == "True") {
        return Ok(Some((text(&failure["message"]).to_owned(), true)));
    }
    let selector = serde_json::from_value::<LabelSelector>(workload.data["spec"]["selector"].clone()).ok();
    let Some(selector) = selector.and_then(|selector| Selector::try_from(selector).ok()) else {
        return Ok(None);
    };
    let pods = Api::<Pod>::namespaced(client.clone(), &workload.namespace().unwrap_or_default());
    let pods = pods.list(&ListParams::default().labels_from(&selector).limit(PODS_MAX)).await?;
    Ok(pods.iter().filter_map(|pod| of_pod(json!(pod))).min_by_key(|(_, is_fault)| !is_fault))
}

fn of_pod(pod: Value) -> Option<(String, bool)> {
    diagnosis::is_unready(&pod).then(|| {
        let reason = diagnosis::reason_of_pod(&pod, None);
        let containers = ["initContainerStatuses", "containerStatuses"]
            .into_iter()
            .flat_map(|list| diagnosis::items(&pod["status"][list]));
        let state = containers
            .filter_map(|container| container["state"]["waiting"]["reason"].as_str())
            .map(|state| format!(" ({state})"))
            .next();
        let is_fault = !reason.is_usual_at_start || condition(&pod, "PodScheduled")["status"] == "False";
        (reason.message + &state.unwrap_or_default(), is_fault)
    })
}
