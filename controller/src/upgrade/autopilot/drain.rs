//! Moves the pods off a node before its upgrade, and lets them back afterwards.
//!
//! Invariant: a node is marked in the same write that cordons it, and only a marked node is uncordoned. One that an operator has
//! cordoned stays so.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{EvictParams, ListParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;

use crate::kubernetes::reconcile::api;
use crate::upgrade::preflight::budgets::{Place, is_evicted};
use crate::upgrade::trial::probes::readiness;

const CORDONED: &str = "autopilot.k0sproject.io/cordoned";
/// Nodes among which one is sought that can take the pods.
const OTHERS_MAX: u32 = 50;

/// Cordons the node and evicts its pods. Returns what is still to be waited for.
///
/// A node whose pods have nowhere to go keeps them: they run on while k0s restarts. As with `kubectl drain`, only the pods of the
/// `first` list count, by their uids: the replacement of one that tolerates every taint may come back.
pub async fn step(
    client: &Client,
    name: &str,
    first: &mut Option<BTreeSet<String>>,
) -> kube::Result<Option<String>> {
    let nodes: Api<Node> = Api::all(client.clone());
    let Some(node) = nodes.get_opt(name).await? else { return Ok(None) };
    if !node.annotations().contains_key(CORDONED) {
        let others = ListParams::default().fields("spec.unschedulable=false").limit(OTHERS_MAX);
        if !nodes.list(&others).await?.iter().any(|other| Place::of(other).takes_pods_of(&Place::of(&node))) {
            return Ok(None);
        }
    }
    if node.spec.as_ref().and_then(|spec| spec.unschedulable) != Some(true) {
        let metadata = json!({"annotations": {CORDONED: "true"}, "resourceVersion": node.resource_version()});
        let patch = json!({"metadata": metadata, "spec": {"unschedulable": true}});
        api::merge(&nodes, name, patch).await?;
        tracing::info!("draining the node {name} for its upgrade");
    }
    let on_node = ListParams::default()
        .fields(&format!("spec.nodeName={name},status.phase!=Succeeded,status.phase!=Failed"));
    let mut refused = None;
    let mut stopping = None;
    let all = Api::<Pod>::all(client.clone()).list_metadata(&on_node).await?;
    let first = first.get_or_insert_with(|| all.iter().filter_map(ResourceExt::uid).collect());
    for pod in all.iter().filter(|pod| pod.uid().is_some_and(|uid| first.contains(&uid))) {
        // A node whose runtime is broken stops no pod, and the upgrade may be what mends it.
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

pub async fn uncordon(client: &Client, name: &str) -> kube::Result<()> {
    let nodes: Api<Node> = Api::all(client.clone());
    if nodes.get_metadata_opt(name).await?.is_some_and(|node| node.annotations().contains_key(CORDONED)) {
        let patch = json!({"metadata": {"annotations": {CORDONED: null}}, "spec": {"unschedulable": null}});
        api::merge(&nodes, name, patch).await?;
    }
    Ok(())
}
