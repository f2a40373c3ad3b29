//! The facts about nodes and system pods that a key rotation needs. The leader watches these objects only while it needs them.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1 as core;
use kube::api::{ListParams, PartialObjectMeta};
use kube::{Api, Client, ResourceExt};

use crate::cluster::addons::{CALICO, STACKS};
use crate::cluster::context::{Context, SYSTEM};
use crate::cluster::objects::STACK;
use crate::config::Provider;
use crate::kubernetes::reconcile::{Failure, OnDemand, Watches, all, api};

const STEP: &str = "k0s.k0sproject.io/certificates";
/// This annotation identifies the nodes that can take part in a rotation, because all our releases that support rotations write it.
const IMAGES: &str = "k0s.k0sproject.io/system-images";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Node {
    /// True if the kubelet reports its status. The node need not be ready, because a cluster may have no pod network yet.
    pub is_alive: bool,
    pub can_follow: bool,
    /// The last step of a rotation that the node has taken.
    pub step: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pod {
    pub name: String,
    pub node: String,
    pub created: i64,
    pub is_ready: bool,
    /// False for a pod of a DaemonSet, whose replacement runs on the same node.
    pub can_move: bool,
}

/// The pods that are not being deleted, by the name of their DaemonSet or Deployment.
pub type Workloads = BTreeMap<String, Vec<Pod>>;

pub struct Watched {
    nodes: OnDemand<Node>,
    /// The stack (directory of manifests) that each DaemonSet belongs to, and the same for each Deployment.
    stacks: [OnDemand<String>; 2],
    /// Each system pod, with the name of its workload.
    pods: OnDemand<(String, Pod)>,
}

impl Watched {
    pub fn new(cx: &Context, watches: &mut Watches) -> Watched {
        let daemon_sets = cx.within::<PartialObjectMeta<DaemonSet>>(SYSTEM);
        let deployments = cx.within::<PartialObjectMeta<Deployment>>(SYSTEM);
        Watched {
            nodes: watches.on_demand(cx.all(), all(), |node| Some(Node::of(&node))),
            stacks: [
                watches.on_demand(daemon_sets, all(), |set| set.labels().get(STACK).cloned()),
                watches.on_demand(deployments, all(), |set| set.labels().get(STACK).cloned()),
            ],
            pods: watches.on_demand(cx.within(SYSTEM), all(), owned),
        }
    }

    pub fn nodes(&self) -> Result<BTreeMap<String, Node>, Failure> {
        self.nodes.cache().read()
    }

    /// The DaemonSets and Deployments of k0s's own add-ons, with their pods.
    pub fn of_system(&self, provider: Provider) -> Result<Workloads, Failure> {
        let is_own = |stack: &str| STACKS.contains(&stack) || provider == Provider::Calico && stack == CALICO;
        let pods = self.pods.cache();
        let mut workloads = Workloads::new();
        for stacks in self.stacks.each_ref().map(OnDemand::cache) {
            let own = stacks.read()?.into_iter().filter(|(_, stack)| is_own(stack));
            workloads.extend(own.map(|(name, _)| (name, Vec::new())));
        }
        for (owner, pod) in pods.read()?.into_values() {
            workloads.entry(owner).and_modify(|pods| pods.push(pod));
        }
        Ok(workloads)
    }

    pub fn stop(&self) {
        self.nodes.stop();
        self.stacks.iter().for_each(OnDemand::stop);
        self.pods.stop();
    }
}

impl Node {
    fn of(node: &core::Node) -> Node {
        let mut conditions = node.status.iter().flat_map(|status| &status.conditions).flatten();
        Node {
            is_alive: conditions.any(|condition| condition.type_ == "Ready" && condition.status != "Unknown"),
            can_follow: node.annotations().contains_key(IMAGES),
            step: node.annotations().get(STEP).cloned(),
        }
    }
}

/// Lists the nodes once, for a command.
pub async fn nodes(client: &Client) -> kube::Result<BTreeMap<String, Node>> {
    let summary = |node: core::Node| (node.name_any(), Node::of(&node));
    Ok(api::list(&Api::all(client.clone()), ListParams::default(), summary).await?.into_iter().collect())
}

fn owned(pod: core::Pod) -> Option<(String, Pod)> {
    let owner = pod.owner_references().first().filter(|_| pod.metadata.deletion_timestamp.is_none())?;
    let workload = match owner.kind.as_str() {
        "DaemonSet" => &owner.name,
        "ReplicaSet" => owner.name.rsplit_once('-')?.0,
        _ => return None,
    };
    let mut conditions = pod.status.iter().flat_map(|status| &status.conditions).flatten();
    let is_ready = conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True");
    let node = pod.spec.as_ref()?.node_name.clone()?;
    let created = pod.creation_timestamp()?.0.as_second();
    Some((
        workload.to_owned(),
        Pod { name: pod.name_any(), node, created, is_ready, can_move: owner.kind != "DaemonSet" },
    ))
}
