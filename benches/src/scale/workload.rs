//! The nodes and the deployments of a run, and the rounds in which all pods are replaced.
//!
//! Only nodes and deployments are written here. Kubernetes' controllers create and delete the pods, and its scheduler places them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::api::Api;
use super::progress::Progress;

/// The address range of all pods. Each node gets 256 addresses, and k0s's default range has room for only 256 nodes.
pub const POD_NETWORK: &str = "10.128.0.0/10";
pub const NODES_MAX: u32 = 1 << 14;
/// This limit stays below [`NODE_CAPACITY_PODS`] by enough for the 25 % of extra pods that a rolling update starts.
pub const PODS_PER_NODE_MAX: u32 = 80;
const NODE_CAPACITY_PODS: u32 = 110;
const PODS_PER_DEPLOYMENT: u32 = 100;
const CONCURRENT_CREATES: usize = 8;
/// The pod label whose value is the number of the round that created the pod.
const ROUND: &str = "round";

const NODES: &str = "/api/v1/nodes";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const PODS: &str = "/api/v1/namespaces/default/pods";

pub struct Workload<'a> {
    api: &'a Api,
    pods: u32,
    /// The pods that ran at the end of the last round.
    uids: BTreeSet<String>,
    round: u32,
}

impl<'a> Workload<'a> {
    pub fn new(api: &'a Api, pods: u32) -> Self {
        Self { api, pods, uids: BTreeSet::new(), round: 0 }
    }

    /// Returns when pods can be scheduled on all nodes.
    pub async fn create_nodes(&self, count: u32) -> Result<()> {
        let create = |number| async move { self.api.create(NODES, &node(number)).await };
        stream::iter(0..count).map(Ok).try_for_each_concurrent(CONCURRENT_CREATES, create).await?;
        let mut progress = Progress::of("nodes to become ready");
        loop {
            let nodes: Vec<Node> = self.api.list(NODES).await?;
            ensure!(nodes.len() == count as usize, "{} nodes are listed, {count} were created", nodes.len());
            // A new node has a taint until it is ready.
            let tainted = nodes.iter().filter(|node| !node.spec.taints.is_empty()).count();
            if !progress.wait_for(tainted as u64).await? {
                return Ok(());
            }
        }
    }

    /// Round 0 creates the pods, and each later round replaces them. Returns when this round's pods run and no other pods exist.
    pub async fn roll_out(&mut self, round: u32) -> Result<()> {
        self.round = round;
        for (number, replicas) in deployment_sizes(self.pods).enumerate() {
            let name = format!("app-{number}");
            let deployment = deployment(&name, replicas, round);
            match round {
                0 => self.api.create(DEPLOYMENTS, &deployment).await?,
                _ => self.api.patch(&format!("{DEPLOYMENTS}/{name}"), &deployment).await?,
            }
        }
        // Deployments are polled first, because listing all pods is expensive.
        let mut progress = Progress::of(format!("round {round}, changes of pods"));
        loop {
            let deployments: Vec<Deployment> = self.api.list(DEPLOYMENTS).await?;
            if !progress.wait_for(deployments.iter().map(Deployment::changes_left).sum()).await? {
                break;
            }
        }
        let mut progress = Progress::of(format!("round {round}, pods to start or end"));
        let uids = loop {
            let (uids, others) = self.running_pods().await?;
            if !progress.wait_for(others + u64::from(self.pods).abs_diff(uids.len() as u64)).await? {
                break uids;
            }
        };
        let kept = uids.intersection(&self.uids).count();
        ensure!(kept == 0, "{kept} pods were not replaced in round {round}");
        self.uids = uids;
        Ok(())
    }

    /// Checks that the pods of the last round are still running, and that no other pods exist.
    pub async fn check_unchanged(&self) -> Result<()> {
        let (uids, others) = self.running_pods().await?;
        let changed = others + uids.symmetric_difference(&self.uids).count() as u64;
        ensure!(changed == 0, "{changed} pods appeared, disappeared or stopped after the last round");
        Ok(())
    }

    /// The running pods of the current round, and the number of all other pods.
    async fn running_pods(&self) -> Result<(BTreeSet<String>, u64)> {
        let pods: Vec<Pod> = self.api.list(PODS).await?;
        let (running, others): (Vec<_>, Vec<_>) = pods.into_iter().partition(|pod| pod.runs_in(self.round));
        Ok((running.into_iter().map(|pod| pod.metadata.uid).collect(), others.len() as u64))
    }
}

fn deployment_sizes(pods: u32) -> impl Iterator<Item = u32> {
    (0..pods).step_by(PODS_PER_DEPLOYMENT as usize).map(move |first| (pods - first).min(PODS_PER_DEPLOYMENT))
}

fn node(number: u32) -> Value {
    let name = format!("node-{number}");
    json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}},
        "status": {"capacity": {"cpu": "16", "memory": "64Gi", "pods": NODE_CAPACITY_PODS.to_string()}},
    })
}

fn deployment(name: &str, replicas: u32, round: u32) -> Value {
    json!({
        "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name, ROUND: round.to_string()}},
                "spec": {"containers": [{
                    "name": "main",
                    "image": format!("app.invalid/{name}:{round}"),
                    "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
                }]},
            },
        },
    })
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    uid: String,
    generation: u64,
    labels: BTreeMap<String, String>,
    deletion_timestamp: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Node {
    spec: NodeSpec,
}

#[derive(Deserialize)]
struct NodeSpec {
    #[serde(default)]
    taints: Vec<IgnoredAny>,
}

#[derive(Deserialize)]
struct Deployment {
    metadata: Metadata,
    spec: DeploymentSpec,
    status: DeploymentStatus,
}

#[derive(Deserialize)]
struct DeploymentSpec {
    replicas: u64,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DeploymentStatus {
    observed_generation: u64,
    replicas: u64,
    updated_replicas: u64,
    available_replicas: u64,
}

impl Deployment {
    /// Returns the number of pods that must still be created, deleted or become available.
    fn changes_left(&self) -> u64 {
        let (wanted, status) = (self.spec.replicas, &self.status);
        if status.observed_generation < self.metadata.generation {
            // The status still describes the previous round, so all changes are still to be made.
            return 3 * wanted;
        }
        wanted.saturating_sub(status.updated_replicas)
            + status.replicas.saturating_sub(status.updated_replicas)
            + wanted.saturating_sub(status.available_replicas)
    }
}

#[derive(Deserialize)]
struct Pod {
    metadata: Metadata,
    status: PodStatus,
}

#[derive(Deserialize)]
struct PodStatus {
    phase: String,
}

impl Pod {
    fn runs_in(&self, round: u32) -> bool {
        self.metadata.labels.get(ROUND) == Some(&round.to_string())
            && self.metadata.deletion_timestamp.is_none()
            && self.status.phase == "Running"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deployments_add_up_to_the_pods() {
        assert!(deployment_sizes(1).eq([1]));
        assert!(deployment_sizes(200).eq([100, 100]));
        assert!(deployment_sizes(250).eq([100, 100, 50]));
    }

    #[test]
    fn the_status_of_the_previous_round_is_not_completion() {
        let left = |observed: u64| {
            let status = json!({
                "observedGeneration": observed, "replicas": 4, "updatedReplicas": 4, "availableReplicas": 4,
            });
            let object = json!({"metadata": {"generation": 2}, "spec": {"replicas": 4}, "status": status});
            serde_json::from_value::<Deployment>(object).unwrap().changes_left()
        };
        assert!(left(1) > 0);
        assert_eq!(left(2), 0);
    }
}
