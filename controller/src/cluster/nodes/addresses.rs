//! Reports nodes that have the same address. Each of these nodes is told through an annotation, because it cannot read other nodes.
//!
//! Every controller derives the same annotations from the Node objects, so their writes do not conflict.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Node;
use kube::Api;
use serde_json::json;
use worker::role::shared_address::{self, ANNOTATION, REMEDY, SUBJECT};

use crate::cluster::context::Context;
use crate::kubernetes::reconcile::{Cache, Decision, Describe, Failure, Part, Subject, Watches, all, api};

pub struct NodeAddresses {
    api: Api<Node>,
    nodes: Cache<Addressed>,
    own: Option<String>,
}

#[derive(Clone, PartialEq)]
struct Addressed {
    addresses: Vec<String>,
    annotation: Option<String>,
}

pub struct Facts {
    nodes: BTreeMap<String, Addressed>,
    /// The node on this machine. It is not reported here, because it reports the problem from its annotation itself.
    own: Option<String>,
}

#[derive(Debug)]
pub struct Annotate {
    node: String,
    /// `None` removes the annotation.
    message: Option<String>,
}

impl NodeAddresses {
    pub fn new(cx: Context, watches: &mut Watches) -> NodeAddresses {
        let nodes = watches.cache(cx.all::<Node>(), all(), |node| {
            let addresses = shared_address::in_use(&node);
            Some(Addressed {
                addresses,
                annotation: node.metadata.annotations.unwrap_or_default().remove(ANNOTATION),
            })
        });
        NodeAddresses {
            api: cx.all(),
            nodes,
            own: cx.settings.runs_pods.then(|| cx.settings.node_name.clone()),
        }
    }
}

impl Part for NodeAddresses {
    type Facts = Facts;
    type Step = Annotate;

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        Ok(Facts { nodes: self.nodes.read()?, own: self.own.clone() })
    }

    fn decide(Facts { nodes, own }: Facts, decision: &mut Decision<Annotate>) {
        let shared =
            shared_address::find(nodes.iter().flat_map(|(name, node)| {
                node.addresses.iter().map(|address| (name.as_str(), address.as_str()))
            }));
        let of_own = own.and_then(|own| shared.get(&own));
        for message in BTreeSet::from_iter(shared.values()).into_iter().filter(|found| Some(*found) != of_own)
        {
            decision.problem(Subject::warning(SUBJECT).key(message).remedy(REMEDY), message.clone());
        }
        for (node, Addressed { annotation, .. }) in nodes {
            let message = shared.get(&node).cloned();
            if message != annotation {
                decision.step(Subject::warning(format!("{SUBJECT} of {node}")), Annotate { node, message });
            }
        }
    }

    async fn act(&self, Annotate { node, message }: &Annotate) -> Result<(), Failure> {
        let patch = json!({"metadata": {"annotations": {ANNOTATION: message}}});
        api::merge(&self.api, node, patch).await.map(drop).describe("cannot annotate the node")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_annotated_exactly_while_they_share_an_address() {
        let decide = |second: &str, own: Option<&str>| {
            let node = |address: &str, annotation| Addressed { addresses: vec![address.into()], annotation };
            let nodes =
                [("a".into(), node("10.0.2.15", Some("old".into()))), ("b".into(), node(second, None))];
            Decision::of::<NodeAddresses>(Facts { nodes: nodes.into(), own: own.map(Into::into) })
        };
        let steps = ["\"a\", message: Some(\"the nodes a and b", "\"b\", message: Some(\"the nodes a and b"];
        decide("10.0.2.15", None).assert(&[steps[0], steps[1], "node address: the nodes a and b"]);
        decide("10.0.2.15", Some("a")).assert(&steps);
        decide("10.0.2.16", None).assert(&["\"a\", message: None"]);
    }
}
