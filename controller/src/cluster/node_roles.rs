//! Gives nodes the role that they were started with, unless they have one. Kubernetes does not let a kubelet label its node with a role.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::core::PartialObjectMeta;
use serde_json::json;

use super::context::Context;
use crate::reconcile::{Cache, Decision, Describe, Failure, Part, Subject, Watches, all, api};

/// Label that k0s gives to kubelet.
const WANTED_ROLE: &str = "node.k0sproject.io/role";
const ROLE_PREFIX: &str = "node-role.kubernetes.io/";

type Labels = BTreeMap<String, String>;

pub struct NodeRoles {
    nodes: Api<PartialObjectMeta<Node>>,
    labels: Cache<Labels>,
}

#[derive(Debug)]
pub struct GiveRole {
    node: String,
    role: String,
}

impl NodeRoles {
    pub fn new(cx: Context, watches: &mut Watches) -> NodeRoles {
        let nodes = cx.all::<PartialObjectMeta<Node>>();
        NodeRoles {
            labels: watches.cache(nodes.clone(), all().labels(WANTED_ROLE), |node| node.metadata.labels),
            nodes,
        }
    }
}

impl Part for NodeRoles {
    type Facts = BTreeMap<String, Labels>;
    type Step = GiveRole;

    fn subject(&self) -> Subject {
        Subject::warning("roles of nodes")
    }

    async fn observe(&self) -> Result<BTreeMap<String, Labels>, Failure> {
        self.labels.read()
    }

    fn decide(nodes: BTreeMap<String, Labels>, decision: &mut Decision<GiveRole>) {
        for (node, mut labels) in nodes {
            if let Some(role) = labels.remove(WANTED_ROLE)
                && !labels.keys().any(|label| label.starts_with(ROLE_PREFIX))
            {
                decision.step(Subject::warning(format!("node {node}")), GiveRole { node, role });
            }
        }
    }

    async fn act(&self, GiveRole { node, role }: &GiveRole) -> Result<(), Failure> {
        let patch = json!({"metadata": {"labels": {format!("{ROLE_PREFIX}{role}"): "true"}}});
        api::merge(&self.nodes, node, patch)
            .await
            .map(drop)
            .describe(&format!("cannot give it the role {role}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_without_a_role_gets_the_one_that_it_wants() {
        for (labels, expected) in [
            (&[WANTED_ROLE][..], &["edge"][..]),
            (&[WANTED_ROLE, "node-role.kubernetes.io/own"], &[]),
            (&["other"], &[]),
        ] {
            let labels = labels.iter().map(|label| ((*label).to_owned(), "edge".to_owned())).collect();
            Decision::of::<NodeRoles>([("a".to_owned(), labels)].into()).assert(expected);
        }
    }
}
