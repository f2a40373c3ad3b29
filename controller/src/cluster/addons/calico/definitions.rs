//! Calico's CustomResourceDefinitions (CRDs). The CRDs of policies list their fields, because a policy with a misspelled
//! selector field would apply to everything. The other CRDs preserve unknown fields, so they suit every version of Calico.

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
/// The kind whose status Calico writes through the `status` subresource.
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
    let schema = match kind.trim_start_matches("Staged") {
        "NetworkPolicy" | "GlobalNetworkPolicy" => object(json!({"spec": policy(kind)})),
        _ => json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}),
    };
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

fn object(properties: Value) -> Value {
    json!({"type": "object", "properties": properties})
}

fn list(items: &Value) -> Value {
    json!({"type": "array", "items": items})
}

/// Returns the schema of a policy's `spec`, with the fields of Calico 3.32.
fn policy(kind: &str) -> Value {
    let [text, integer, number, switch] =
        ["string", "integer", "number", "boolean"].map(|kind| json!({"type": kind}));
    let texts = list(&text);
    let number_or_name = json!({"x-kubernetes-int-or-string": true});
    let ports = list(&number_or_name);
    let icmp = object(json!({"type": integer, "code": integer}));
    let peer = object(json!({
        "selector": text, "notSelector": text, "namespaceSelector": text,
        "nets": texts, "notNets": texts, "ports": ports, "notPorts": ports,
        "serviceAccounts": object(json!({"names": texts, "selector": text})),
        "services": object(json!({"name": text, "namespace": text})),
    }));
    let rules = list(&json!({"type": "object", "required": ["action"], "properties": {
        "action": {"type": "string", "enum": ["Allow", "Deny", "Log", "Pass"]},
        "source": peer, "destination": peer,
        "ipVersion": {"type": "integer", "enum": [4, 6]},
        "protocol": number_or_name, "notProtocol": number_or_name, "icmp": icmp, "notICMP": icmp,
        "http": object(json!({"methods": texts, "paths": list(&object(json!({"exact": text, "prefix": text})))})),
        "metadata": object(json!({"annotations": {"type": "object", "additionalProperties": text}})),
    }}));
    let mut fields = json!({
        "selector": text, "serviceAccountSelector": text, "order": number, "performanceHints": texts,
        "tier": {"type": "string", "default": "default"},
        "types": list(&json!({"type": "string", "enum": ["Ingress", "Egress"]})),
        "ingress": rules, "egress": rules,
    });
    if kind.contains("Global") {
        json_patch::merge(
            &mut fields,
            &json!({"namespaceSelector": text, "applyOnForward": switch, "doNotTrack": switch, "preDNAT": switch}),
        );
    }
    if kind.starts_with("Staged") {
        fields["stagedAction"] = text;
    }
    object(fields)
}
