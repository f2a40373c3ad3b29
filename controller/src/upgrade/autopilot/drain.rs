//! Moves the pods off a node before its upgrade, and lets them back afterwards.
//!
//! Invariant: a node is annotated in the same write that cordons it, and only an annotated node is uncordoned. A node that an
//! operator has cordoned stays cordoned.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{EvictParams, ListParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;

use super::events;
use crate::cluster::context::Context;
use crate::kubernetes::reconcile::api;
use crate::kubernetes::resources::plan::{NAME, Plan};
use crate::upgrade::preflight::drains::{self, Place, UNFINISHED, is_evicted};
use crate::upgrade::trial::probes::readiness;

const CORDONED: &str = "autopilot.k0sproject.io/cordoned";
/// The page size of the search for another node that can take the pods. The first page usually has such a node.
const PAGE_NODES: u32 = 50;

/// Cordons the node and evicts its pods. Returns the obstacle that the drain still waits for, or `None` when it is finished.
///
/// If no other node can take the pods, they stay and keep running while k0s restarts. As with `kubectl drain`, only the pods from
/// the first listing are evicted, because a replacement that tolerates every taint may come back. `first` keeps their UIDs.
pub async fn step(
    cx: &Context,
    name: &str,
    first: &mut Option<BTreeSet<String>>,
) -> kube::Result<Option<String>> {
    let client = &cx.client;
    let nodes: Api<Node> = Api::all(client.clone());
    let Some(node) = nodes.get_opt(name).await? else { return Ok(None) };
    if !node.annotations().contains_key(CORDONED) && !has_substitute(&nodes, &Place::of(&node)).await? {
        return Ok(None);
    }
    if node.spec.as_ref().and_then(|spec| spec.unschedulable) != Some(true) {
        let metadata = json!({"annotations": {CORDONED: "true"}, "resourceVersion": node.resource_version()});
        let patch = json!({"metadata": metadata, "spec": {"unschedulable": true}});
        api::merge(&nodes, name, patch).await?;
        tracing::info!("draining the node {name} for its upgrade");
    }
    if first.is_none() {
        announce_lost_pods(cx, name).await?;
    }
    let on_node = ListParams::default().fields(&format!("spec.nodeName={name},{UNFINISHED}"));
    let mut refused = None;
    let mut stopping = None;
    let all = Api::<Pod>::all(client.clone()).list_metadata(&on_node).await?;
    let first = first.get_or_insert_with(|| all.iter().filter_map(ResourceExt::uid).collect());
    for pod in all.iter().filter(|pod| pod.uid().is_some_and(|uid| first.contains(&uid))) {
        // Do not wait for an overdue pod on a node that is not ready. A broken runtime stops no pod, and the upgrade may fix it.
        let is_overdue =
            pod.metadata.deletion_timestamp.as_ref().is_some_and(|due| due.0 < jiff::Timestamp::now());
        if !is_evicted(&pod.metadata) || is_overdue && readiness(&node) != Some(true) {
            continue;
        }
        let namespace = pod.namespace().unwrap_or_default();
        let name = pod.name_any();
        let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
        let evicted = match pod.metadata.deletion_timestamp {
            None => api::optional(pods.evict(&name, &EvictParams::default()).await).map(drop),
            Some(_) => Ok(()),
        };
        match evicted {
            Ok(()) => stopping = Some(format!("the pod {namespace}/{name} has not stopped")),
            Err(error) => {
                refused =
                    Some(format!("the pod {namespace}/{name} cannot be evicted: {}", api::reason(&error)))
            }
        }
    }
    Ok(refused.or(stopping))
}

/// Warns about the pods that the drain deletes permanently. The Plan's checks have usually named these pods already. They have
/// not if the pods were created later, or if the worker is upgraded after the Plan was completed.
async fn announce_lost_pods(cx: &Context, node: &str) -> kube::Result<()> {
    let warnings = drains::lost_pods(&cx.client, &[node.to_owned()].into()).await?;
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    if !warnings.is_empty()
        && let Some(plan) = Plan::api(&cx.client).get_opt(NAME).await?
    {
        let news = warnings.into_iter().map(|warning| events::warning("DeletingPods", warning));
        events::tell(cx, &plan, news.collect()).await;
    }
    Ok(())
}

/// True if another node can take the pods of the node `own`.
async fn has_substitute(nodes: &Api<Node>, own: &Place) -> kube::Result<bool> {
    let mut others = ListParams::default().fields("spec.unschedulable=false").limit(PAGE_NODES);
    loop {
        let page = nodes.list(&others).await?;
        if page.iter().any(|other| Place::of(other).takes_pods_of(own)) {
            return Ok(true);
        }
        let Some(token) = page.metadata.continue_.filter(|token| !token.is_empty()) else { return Ok(false) };
        others = others.continue_token(&token);
    }
}

/// True if a Plan has cordoned this node.
pub async fn has_begun(client: &Client, name: &str) -> kube::Result<bool> {
    let node = Api::<Node>::all(client.clone()).get_metadata_opt(name).await?;
    Ok(node.is_some_and(|node| node.annotations().contains_key(CORDONED)))
}

pub async fn uncordon(client: &Client, name: &str) -> kube::Result<()> {
    if has_begun(client, name).await? {
        let patch = json!({"metadata": {"annotations": {CORDONED: null}}, "spec": {"unschedulable": null}});
        api::merge(&Api::<Node>::all(client.clone()), name, patch).await?;
    }
    Ok(())
}
