//! k0s's cloud provider: gives nodes the external addresses that their annotation names, and admits nodes that wait for a cloud
//! provider.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeAddress, NodeStatus};
use kube::ResourceExt;
use serde_json::{Value, json};

use crate::cluster::context::Context;
use crate::kubernetes::reconcile::{Cache, Decision, Describe, Failure, Part, Subject, Watches, all, api};

const NAME: &str = "k0s-cloud-provider";
const EXTERNAL_ADDRESSES: &str = "k0sproject.io/node-ip-external";
/// The kubelet's `--node-ip`.
const INTERNAL_ADDRESSES: &str = "alpha.kubernetes.io/provided-node-ip";
/// Taint of a node that was started with `--enable-cloud-provider`.
const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";

pub struct CloudProvider {
    cx: Context,
    nodes: Cache<Node>,
}

pub struct Facts {
    nodes: Vec<Node>,
    period: Option<Duration>,
}

/// The name of a node, and a patch for that node. The patch causes a watch event, so the reconciler runs again and takes the next step.
#[derive(Debug)]
pub enum Step {
    SetAddresses(String, Value),
    Admit(String, Value),
}

impl CloudProvider {
    pub fn new(cx: Context, watches: &mut Watches) -> CloudProvider {
        let trimmed = |mut node: Node| {
            node.metadata.managed_fields = None;
            node.status =
                node.status.map(|status| NodeStatus { addresses: status.addresses, ..NodeStatus::default() });
            Some(node)
        };
        CloudProvider { nodes: watches.cache(cx.all(), all(), trimmed), cx }
    }
}

impl Part for CloudProvider {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::warning("cloud provider")
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        Ok(Facts {
            nodes: self.nodes.read()?.into_values().collect(),
            period: self.cx.settings.cloud_provider_period,
        })
    }

    fn decide(facts: Facts, decision: &mut Decision<Step>) {
        decision.again_after = facts.period;
        for node in &facts.nodes {
            let name = node.name_any();
            let (addresses, problems) = addresses(node);
            let subject = Subject::warning(format!("cloud provider: node {name}"));
            if !problems.is_empty() {
                decision.problem(subject.clone(), problems.join("; "));
            }
            if addresses != current_addresses(node) {
                let patch = json!({"metadata": {"resourceVersion": node.resource_version()}, "status": {"addresses": addresses}});
                decision.step(subject, Step::SetAddresses(name, patch));
            } else if let Some(patch) = admission(node) {
                decision.step(subject, Step::Admit(name, patch));
            }
        }
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        let nodes = self.cx.all::<Node>();
        let written = match step {
            Step::SetAddresses(name, patch) => api::merge_status(&nodes, name, patch.clone()).await,
            Step::Admit(name, patch) => api::merge(&nodes, name, patch.clone()).await,
        };
        written.map(drop).describe("cannot update it")
    }
}

/// The patch that lets pods run on a node that waits for a cloud provider.
fn admission(node: &Node) -> Option<Value> {
    let spec = node.spec.as_ref()?;
    let (waits, taints): (Vec<_>, Vec<_>) =
        spec.taints.iter().flatten().partition(|taint| taint.key == UNINITIALIZED);
    let provider_id = spec.provider_id.clone().unwrap_or_else(|| format!("{NAME}://{}", node.name_any()));
    let labels = json!({"node.kubernetes.io/instance-type": NAME, "beta.kubernetes.io/instance-type": NAME});
    (!waits.is_empty()).then(|| {
        json!({
            "metadata": {"resourceVersion": node.resource_version(), "labels": labels},
            "spec": {"providerID": provider_id, "taints": taints},
        })
    })
}

fn current_addresses(node: &Node) -> &[NodeAddress] {
    node.status.as_ref().and_then(|status| status.addresses.as_deref()).unwrap_or_default()
}

/// Returns the desired addresses of `node`, and the problems with its annotations. An invalid annotation leaves the internal
/// addresses unchanged.
fn addresses(node: &Node) -> (Vec<NodeAddress>, Vec<String>) {
    let current = current_addresses(node);
    let has_provider_id = |id: &String| id.starts_with(NAME);
    let is_ours = node.spec.as_ref().is_some_and(|spec| spec.provider_id.iter().any(has_provider_id));
    // On a node without a cloud provider, the kubelet writes the addresses itself and would undo each change.
    if !is_ours && admission(node).is_none() && !node.annotations().contains_key(INTERNAL_ADDRESSES) {
        let problem =
            format!("{EXTERNAL_ADDRESSES} has no effect: start the node with --enable-cloud-provider");
        let problem = node.annotations().contains_key(EXTERNAL_ADDRESSES).then_some(problem);
        return (current.to_vec(), problem.into_iter().collect());
    }
    let mut wanted = Vec::new();
    let mut problems = Vec::new();
    for (kind, annotation) in [("InternalIP", INTERNAL_ADDRESSES), ("ExternalIP", EXTERNAL_ADDRESSES)] {
        let text = node.annotations().get(annotation).map_or("", String::as_str);
        let named = text.split(',').map(str::trim).filter(|address| !address.is_empty());
        let kept = current.iter().filter(|address| address.type_ == kind).cloned();
        let is_valid = named.clone().all(|text| text.parse::<IpAddr>().is_ok());
        if !is_valid {
            problems
                .push(format!("annotation {annotation} is {text:?}: give IP addresses, separated by commas"));
        }
        if kind == "InternalIP" && (!is_valid || named.clone().next().is_none()) {
            wanted.extend(kept);
        } else {
            // Like upstream k0s, pass on an external address as it is written, even if it is invalid.
            wanted.extend(named.map(|text| NodeAddress { type_: kind.to_owned(), address: text.to_owned() }));
        }
    }
    if !wanted.iter().any(|address| address.type_ == "InternalIP") {
        problems.push("it has no internal address: start it with --node-ip=ADDRESS".to_owned());
    }
    let is_other = |address: &&NodeAddress| !["InternalIP", "ExternalIP"].contains(&address.type_.as_str());
    wanted.extend(current.iter().filter(is_other).cloned());
    let mut seen = BTreeSet::new();
    wanted.retain(|address| seen.insert((address.type_.clone(), address.address.clone())));
    (wanted, problems)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(annotations: Value, spec: Value) -> Node {
        let addresses = [("InternalIP", "10.0.0.1"), ("ExternalIP", "192.0.2.9"), ("Hostname", "one")]
            .map(|(kind, address)| json!({"type": kind, "address": address}));
        let metadata = json!({"name": "one", "annotations": annotations});
        serde_json::from_value(
            json!({"metadata": metadata, "spec": spec, "status": {"addresses": addresses}}),
        )
        .unwrap()
    }

    fn outcome(annotations: Value, spec: Value) -> (String, String) {
        let (addresses, problems) = addresses(&node(annotations, spec));
        let addresses: Vec<_> = addresses.into_iter().map(|address| address.address).collect();
        (addresses.join(" "), problems.join("; "))
    }

    #[test]
    fn addresses_follow_the_annotations() {
        let ours = |annotations| outcome(annotations, json!({"providerID": "k0s-cloud-provider://one"}));
        assert_eq!(ours(json!({})), ("10.0.0.1 one".to_owned(), String::new()));
        let both =
            json!({INTERNAL_ADDRESSES: "10.0.0.2", EXTERNAL_ADDRESSES: "192.0.2.1, 2001:DB8::1,192.0.2.1,"});
        assert_eq!(ours(both).0, "10.0.0.2 192.0.2.1 2001:DB8::1 one");
        let (addresses, problem) = ours(json!({EXTERNAL_ADDRESSES: "example.com"}));
        assert_eq!(addresses, "10.0.0.1 example.com one");
        assert!(problem.contains(EXTERNAL_ADDRESSES) && problem.contains("example.com"), "{problem}");
    }

    #[test]
    fn a_node_without_a_cloud_provider_keeps_its_addresses() {
        let (addresses, problem) = outcome(json!({EXTERNAL_ADDRESSES: "192.0.2.1"}), json!({}));
        assert_eq!(addresses, "10.0.0.1 192.0.2.9 one");
        assert!(problem.contains("--enable-cloud-provider"), "{problem}");
    }

    #[test]
    fn admission_removes_one_taint_and_keeps_a_provider_id() {
        let [waits, other] = [UNINITIALIZED, "other"].map(|key| json!({"key": key, "effect": "NoSchedule"}));
        let spec = |spec| admission(&node(json!({}), spec)).map(|patch| patch["spec"].clone());
        let admitted = json!({"providerID": "k0s-cloud-provider://one", "taints": [other]});
        assert_eq!(spec(json!({"taints": [waits, other]})), Some(admitted.clone()));
        assert_eq!(spec(admitted), None);
        assert_eq!(
            spec(json!({"providerID": "own://1", "taints": [waits]})).unwrap()["providerID"],
            "own://1"
        );
    }

    #[test]
    fn a_node_gets_its_addresses_before_it_is_admitted() {
        for (external, expected) in [
            ("192.0.2.1", &["SetAddresses"][..]),
            ("192.0.2.9", &["Admit"]),
            ("typo", &["SetAddresses", "node one: annotation"]),
        ] {
            let nodes = vec![node(
                json!({EXTERNAL_ADDRESSES: external}),
                json!({"taints": [{"key": UNINITIALIZED}]}),
            )];
            Decision::of::<CloudProvider>(Facts { nodes, period: None }).assert(expected);
        }
    }
}
