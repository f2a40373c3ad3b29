//! Labels each node that has no role yet with the role that it was started with. A kubelet may not set that label itself.
//!
//! Only the machines of controllers get the control-plane role. Pods are scheduled by that role, and a node can read the Secrets
//! of its pods.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::core::PartialObjectMeta;
use serde_json::json;

use crate::cluster::context::Context;
use crate::kubernetes::controller_list::{self, Controller};
use crate::kubernetes::reconcile::{Cache, Decision, Describe, Failure, Part, Subject, Watches, all, api};

/// The label that k0s passes to the kubelet to request a role.
const WANTED_ROLE: &str = "node.k0sproject.io/role";
const ROLE_PREFIX: &str = "node-role.kubernetes.io/";
const OF_CONTROLLERS: [&str; 2] = ["control-plane", "master"];

type Labels = BTreeMap<String, String>;

pub struct NodeRoles {
    nodes: Api<PartialObjectMeta<Node>>,
    labels: Cache<Labels>,
    own: String,
    controllers: Cache<Controller>,
}

pub struct Facts {
    nodes: BTreeMap<String, Labels>,
    controllers: Vec<String>,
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
            own: cx.settings.node_name.clone(),
            controllers: controller_list::watch(&cx.client, watches),
        }
    }
}

impl Part for NodeRoles {
    type Facts = Facts;
    type Step = GiveRole;

    fn subject(&self) -> Subject {
        Subject::warning("roles of nodes")
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let listed = self.controllers.read()?.into_values().filter(|controller| !controller.is_witness);
        Ok(Facts {
            nodes: self.labels.read()?,
            controllers: listed.map(|controller| controller.node).chain([self.own.clone()]).collect(),
        })
    }

    fn decide(Facts { nodes, controllers }: Facts, decision: &mut Decision<GiveRole>) {
        for (node, mut labels) in nodes {
            if let Some(role) = labels.remove(WANTED_ROLE)
                && !labels.keys().any(|label| label.starts_with(ROLE_PREFIX))
            {
                let subject = Subject::warning(format!("node {node}"));
                if OF_CONTROLLERS.contains(&role.as_str()) && !controllers.contains(&node) {
                    let remedy = format!(
                        "if the node should have this role, run: k0s kubectl label node {node} {ROLE_PREFIX}{role}=true"
                    );
                    decision.problem(
                        subject.remedy(remedy),
                        format!("requests the role {role}, but no controller runs on it"),
                    );
                } else {
                    decision.step(subject, GiveRole { node, role });
                }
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
        for (labels, role, controller, expected) in [
            (&[WANTED_ROLE][..], "edge", "b", &["GiveRole"][..]),
            (&[WANTED_ROLE, "node-role.kubernetes.io/own"], "edge", "b", &[]),
            (&["other"], "edge", "b", &[]),
            (&[WANTED_ROLE], "control-plane", "a", &["GiveRole"]),
            (&[WANTED_ROLE], "control-plane", "b", &["no controller runs on it"]),
        ] {
            let labels = labels.iter().map(|label| ((*label).to_owned(), role.to_owned())).collect();
            Decision::of::<NodeRoles>(Facts {
                nodes: [("a".to_owned(), labels)].into(),
                controllers: vec![controller.to_owned()],
            })
            .assert(expected);
        }
    }
}
