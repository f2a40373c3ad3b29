//! Predicts which nodes a Plan drains, and which pods those drains delete permanently. `autopilot::drain` has the same rules.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{ListParams, ObjectMeta};
use kube::{Api, Client, ResourceExt};
use worker::role::readiness::diagnosis::CHECK_LABEL;

use crate::kubernetes::reconcile::api;
use crate::upgrade::trial::probes::readiness;

/// The field selector for the pods that a drain considers.
pub const UNFINISHED: &str = "status.phase!=Succeeded,status.phase!=Failed";
/// The size limit for the list of pod names in one warning, which must fit into an Event. More pods go into another warning.
const NAMES_BYTES_MAX: usize = 900;

/// The properties of a node that decide whether pods can be scheduled on it.
pub struct Place {
    name: String,
    /// The taints that keep pods away, each beginning with its key.
    taints: BTreeSet<String>,
    is_usable: bool,
}

impl Place {
    pub fn of(node: &Node) -> Place {
        let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let taints: BTreeSet<_> = taints
            .filter(|taint| taint.effect != "PreferNoSchedule")
            .map(|taint| format!("{}={:?}:{}", taint.key, taint.value, taint.effect))
            .collect();
        // Taints with this prefix mean that the node is cordoned or short of a resource.
        let is_usable =
            readiness(node) == Some(true) && !taints.iter().any(|key| key.starts_with("node.kubernetes.io/"));
        Place { name: node.name_any(), taints, is_usable }
    }

    /// True if this node can take the pods of `other`, which are assumed to tolerate the taints of `other`. A node is drained
    /// only if another node can take its pods.
    pub fn takes_pods_of(&self, other: &Place) -> bool {
        self.is_usable && self.name != other.name && self.taints.is_subset(&other.taints)
    }
}

pub fn is_evicted(pod: &ObjectMeta) -> bool {
    !pod.owner_references.iter().flatten().any(|owner| ["DaemonSet", "Node"].contains(&owner.kind.as_str()))
}

/// The nodes among `nodes` that would be drained, because another node can take their pods.
pub async fn among(client: &Client, nodes: &[String]) -> kube::Result<BTreeSet<String>> {
    let places =
        api::list(&Api::<Node>::all(client.clone()), ListParams::default(), |node| Place::of(&node)).await?;
    let is_drained =
        |place: &&Place| nodes.contains(&place.name) && places.iter().any(|other| other.takes_pods_of(place));
    Ok(places.iter().filter(is_drained).map(|place| place.name.clone()).collect())
}

/// Returns warnings about the pods on these nodes that would not be recreated after their eviction.
pub async fn lost_pods(client: &Client, nodes: &BTreeSet<String>) -> kube::Result<Vec<String>> {
    let fields = match Vec::from_iter(nodes)[..] {
        [] => return Ok(Vec::new()),
        // Select by node name, because a worker may list only its own pods.
        [node] => format!("spec.nodeName={node},{UNFINISHED}"),
        _ => UNFINISHED.to_owned(),
    };
    let placed = |pod: Pod| {
        let name = format!("{}/{}", pod.namespace()?, pod.name_any());
        pod.spec?.node_name.filter(|_| is_lost(&pod.metadata)).map(|node| (name, node))
    };
    let pods = api::list(&Api::all(client.clone()), ListParams::default().fields(&fields), placed).await?;
    let lost = pods.into_iter().flatten().filter(|(_, node)| nodes.contains(node));
    Ok(warnings(lost.map(|(pod, node)| format!("{pod} on {node}"))))
}

/// As for `kubectl drain`, only an owner that is the pod's controller counts. The test pods of k0s do not matter.
fn is_lost(pod: &ObjectMeta) -> bool {
    let has_controller = pod.owner_references.iter().flatten().any(|owner| owner.controller == Some(true));
    let is_test = pod.labels.as_ref().is_some_and(|labels| labels.contains_key(CHECK_LABEL));
    is_evicted(pod) && !has_controller && !is_test && pod.deletion_timestamp.is_none()
}

fn warnings(pods: impl Iterator<Item = String>) -> Vec<String> {
    let mut lists: Vec<String> = Vec::new();
    for pod in pods {
        match lists.last_mut().filter(|list| list.len() + pod.len() < NAMES_BYTES_MAX) {
            Some(list) => *list += &format!(", {pod}"),
            None => lists.push(pod),
        }
    }
    let warning = |list| {
        format!("a Plan's drain deletes these pods permanently, because no controller recreates them: {list}")
    };
    lists.into_iter().map(warning).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::cluster::events::in_one_line;

    #[test]
    fn a_pod_is_lost_unless_a_controller_recreates_it_or_it_is_not_evicted() {
        for (pod, expected) in [
            (json!({}), true),
            (json!({"ownerReferences": [{"kind": "ConfigMap"}]}), true),
            (json!({"ownerReferences": [{"kind": "ReplicaSet", "controller": true}]}), false),
            (json!({"ownerReferences": [{"kind": "Node"}]}), false),
            (json!({"labels": {CHECK_LABEL: "pull"}}), false),
            (json!({"deletionTimestamp": "2026-12-26T03:00:00Z"}), false),
        ] {
            assert_eq!(is_lost(&from_value(pod.clone()).unwrap()), expected, "{pod}");
        }
    }

    #[test]
    fn every_lost_pod_is_named_in_a_warning_that_fits_into_an_event() {
        let pods = Vec::from_iter((100..300).map(|number| format!("default/pod-{number} on worker")));
        let events =
            Vec::from_iter(warnings(pods.iter().cloned()).iter().map(|warning| in_one_line(warning)));
        assert!(events.len() < 10 && pods.iter().all(|pod| events.iter().any(|event| event.contains(pod))));
    }

    #[test]
    fn pods_move_between_nodes_with_the_same_taints() {
        let place = |name: &str, key: Option<&str>| {
            let taints = Vec::from_iter(key.map(|key| json!({"key": key, "effect": "NoSchedule"})));
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            Place::of(
                &from_value(
                    json!({"metadata": {"name": name}, "spec": {"taints": taints}, "status": status}),
                )
                .unwrap(),
            )
        };
        let role = Some("node-role.kubernetes.io/control-plane");
        let cordon = Some("node.kubernetes.io/unschedulable");
        for (from, to, expected) in
            [(role, role, true), (role, None, true), (None, role, false), (cordon, cordon, false)]
        {
            assert_eq!(place("a", to).takes_pods_of(&place("b", from)), expected, "{from:?} {to:?}");
        }
        assert!(!place("a", None).takes_pods_of(&place("a", None)));
    }
}
