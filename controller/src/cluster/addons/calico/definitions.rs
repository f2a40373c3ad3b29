//! Definitions of Calico's custom resources. They keep every field and check none, so they suit every version of Calico.

use serde_json::{Value, json};

const GROUP: &str = "crd.projectcalico.org";
const OF_THE_CLUSTER: [&str; 18] = [
    "BGPConfiguration",
    "BGPFilter",
    "BGPPeer",
    "BlockAffinity",
    "CalicoNodeStatus",
    "ClusterInformation",
    "FelixConfiguration",
    "GlobalNetworkPolicy",
    "GlobalNetworkSet",
    "HostEndpoint",
    "IPAMBlock",
    "IPAMConfig",
    "IPAMHandle",
    "IPPool",
    "IPReservation",
    WITH_STATUS,
    "StagedGlobalNetworkPolicy",
    "Tier",
];
const IN_NAMESPACES: [&str; 4] =
    ["NetworkPolicy", "NetworkSet", "StagedKubernetesNetworkPolicy", "StagedNetworkPolicy"];
/// The kind whose status Calico writes through the subresource.
const WITH_STATUS: &str = "KubeControllersConfiguration";

pub fn definitions() -> Vec<Value> {
    let of_the_cluster = OF_THE_CLUSTER.iter().map(|kind| definition(kind, "Cluster"));
    of_the_cluster.chain(IN_NAMESPACES.iter().map(|kind| definition(kind, "Namespaced"))).collect()
}

fn definition(kind: &str, scope: &str) -> Value {
    let singular = kind.to_lowercase();
    let plural = match singular.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None if singular.ends_with('s') => format!("{singular}es"),
        None => format!("{singular}s"),
    };
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let mut version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    if kind == WITH_STATUS {
        version["subresources"] = json!({"status": {}});
    }
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{GROUP}")},
        "spec": {
            "group": GROUP,
            "names": {"kind": kind, "listKind": format!("{kind}List"), "plural": plural, "singular": singular},
            "scope": scope,
            "versions": [version],
        },
    })
}
