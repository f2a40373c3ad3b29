//! Reads the nodes that a check covers, and the objects that belong to them.
//!
//! Invariant: a check of named nodes reads only those nodes and one peer, so its cost does not grow with the cluster.

use futures::future::try_join_all;
use serde_json::Value;
use worker::role::readiness::diagnosis::{condition, items, text};

use super::api::SYSTEM;
use super::{Check, Fault, name};
use crate::kubernetes::reconcile::api::path_segment;
use crate::operation::probe::Probe;

pub const NODES: &str = "/api/v1/nodes";
const METRICS: &str = "/apis/metrics.k8s.io/v1beta1/nodes";

impl Check<'_> {
    /// Returns the nodes that the check covers. Names of nodes that do not exist are skipped.
    pub(super) async fn nodes(&self) -> Result<Vec<Value>, Fault> {
        let images = &self.options.config.spec.images;
        let configured = images.reference(&images.pause);
        self.of_covered(NODES, |node| without_other_images(node, &configured)).await
    }

    /// The names of the covered nodes that metrics-server has measured.
    pub(super) async fn measured_nodes(&self) -> Result<Vec<String>, Fault> {
        self.of_covered(METRICS, |node| name(&node).to_owned()).await
    }

    /// Calls `visit` for each pod of `kube-system` that is on a covered node or has no node.
    pub(super) async fn visit_system_pods(&self, visit: impl Fn(Value)) -> Result<(), Fault> {
        if self.options.nodes.is_empty() {
            return self.api.list_with(&format!("{SYSTEM}/pods"), visit).await.map(drop);
        }
        let on_node = async |node: &str| {
            let path = format!("{SYSTEM}/pods?fieldSelector=spec.nodeName%3D{}", path_segment(node));
            self.api.list_with(&path, &visit).await
        };
        try_join_all(self.asked().chain([""]).map(on_node)).await.map(drop)
    }

    /// Returns the nodes that get a test pod. If there is only one such node, adds a second node as its peer for the network probes.
    pub(super) async fn choose(&self, mut nodes: Vec<Value>) -> Vec<Value> {
        for unknown in
            self.options.nodes.iter().filter(|asked| !nodes.iter().any(|node| name(node) == *asked))
        {
            let fault = Fault::new("--node: the cluster has no such node", "see `k0s kubectl get nodes`");
            self.outcomes.add(Probe::Pod, unknown, Err(fault));
        }
        for node in nodes.extract_if(.., |node| node["metadata"]["labels"]["kubernetes.io/os"] == "windows") {
            self.outcomes.skip(Probe::Pod, name(&node), "it runs Windows");
        }
        if nodes.len() == 1 && !self.options.nodes.is_empty() {
            let is_peer =
                |node: &Value| !self.covers(name(node)) && condition(node, "Ready")["status"] == "True";
            match self.api.find(&format!("{NODES}?labelSelector=kubernetes.io/os!%3Dwindows"), is_peer).await
            {
                Ok(peer) => nodes.extend(peer),
                Err(fault) => self.outcomes.add(Probe::Check, "", Err(fault)),
            }
        }
        nodes
    }

    async fn of_covered<T>(&self, path: &str, extract: impl Fn(Value) -> T) -> Result<Vec<T>, Fault> {
        if self.options.nodes.is_empty() {
            return self.api.list_with(path, extract).await;
        }
        let get = async |node: &str| {
            let found = self.api.get(&format!("{path}/{}", path_segment(node))).await?;
            Ok::<_, Fault>(Some(found).filter(|found| name(found) == node).map(&extract))
        };
        Ok(try_join_all(self.asked().map(get)).await?.into_iter().flatten().collect())
    }

    /// The names of the nodes that the check was asked to cover, without duplicates.
    fn asked(&self) -> impl Iterator<Item = &str> {
        let names = self.options.nodes.iter().map(String::as_str).filter(|name| !name.is_empty());
        std::collections::BTreeSet::from_iter(names).into_iter()
    }
}

/// The list of images is the largest part of a node, and the check needs only the `pause` image from it.
fn without_other_images(mut node: Value, configured: &str) -> Value {
    if let Some(images) = node.pointer_mut("/status/images").and_then(Value::as_array_mut) {
        images.retain(|image| {
            items(&image["names"]).any(|name| name == configured || text(name).contains("/pause:"))
        });
    }
    node
}
