//! Names the workload of a release that is not ready, and the reason of its pod.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::core::Selector;
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use worker::role::readiness::diagnosis::{self, condition, text};

use crate::reconcile::api;

const PODS_MAX: u32 = 100;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub message: String,
    /// False if waiting may be enough.
    pub is_fault: bool,
}

/// A fault comes before a workload that merely waits, perhaps for the faulty one.
pub async fn obstacle(
    client: &Client,
    (release, namespace): &(String, String),
) -> kube::Result<Option<Obstacle>> {
    let (jobs, of_helm) =
        (ApiResource::erase::<Job>(&()), ListParams::default().labels("app.kubernetes.io/managed-by=Helm"));
    let mut workloads = Vec::new();
    for kind in [
        ApiResource::erase::<Deployment>(&()),
        ApiResource::erase::<StatefulSet>(&()),
        ApiResource::erase::<DaemonSet>(&()),
        jobs.clone(),
    ] {
        let mut all = api::list(&Api::all_with(client.clone(), &kind), of_helm.clone(), trimmed).await?;
        let owner = ["meta.helm.sh/release-name", "meta.helm.sh/release-namespace"];
        all.retain(|workload| {
            owner.map(|name| workload.annotations().get(name)) == [Some(release), Some(namespace)]
        });
        workloads.extend(all.into_iter().map(|workload| (kind.kind.clone(), workload)));
    }
    // Helm does not mark a hook with its release.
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
            reason(client, &workload)
                .await?
                .map(|(reason, is_fault)| Obstacle { message: format!("{place}: {reason}"), is_fault }),
        );
    }
    Ok(found.into_iter().min_by_key(|obstacle| !obstacle.is_fault))
}

fn trimmed(mut workload: DynamicObject) -> DynamicObject {
    workload.metadata.managed_fields = None;
    workload.data["spec"]["template"].take();
    workload
}

async fn reason(client: &Client, workload: &DynamicObject) -> kube::Result<Option<(String, bool)>> {
    let refusal = condition(&workload.data, "ReplicaFailure");
    if refusal["status"] == "True" {
        return Ok(Some((text(&refusal["message"]).to_owned(), true)));
    }
    let selector = serde_json::from_value::<LabelSelector>(workload.data["spec"]["selector"].clone()).ok();
    let Some(selector) = selector.and_then(|selector| Selector::try_from(selector).ok()) else {
        return Ok(None);
    };
    let pods = Api::<Pod>::namespaced(client.clone(), &workload.namespace().unwrap_or_default());
    let pods = pods.list(&ListParams::default().labels_from(&selector).limit(PODS_MAX)).await?;
    let reasons = pods.iter().map(|pod| json!(pod)).filter(diagnosis::is_unready).map(|pod| {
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
    });
    Ok(reasons.min_by_key(|(_, is_fault)| !is_fault))
}
