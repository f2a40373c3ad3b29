//! Reads the nodes that a check covers, and the objects that belong to them.
//!
//! Invariant: a check of named nodes reads only those nodes and one peer, so its cost does not grow with the cluster.

use std::fmt::Debug;

use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use worker::role::readiness::diagnosis::{condition, items, text};

use super::api::{Kind, document};
use super::{Check, Fault, name};
use crate::operation::probe::Probe;

impl Check<'_> {
    /// Returns the nodes that the check covers. Names of nodes that do not exist are skipped.
    pub(super) async fn nodes(&self) -> Result<Vec<Value>, Fault> {
        let images = &self.options.config.spec.images;
        let configured = images.reference(&images.pause);
        self.of_covered(self.api.all::<Node>(), |node| without_other_images(document(node), &configured))
            .await
    }

    /// The names of the covered nodes that metrics-server has measured.
    pub(super) async fn measured_nodes(&self) -> Result<Vec<String>, Fault> {
        let kind = GroupVersionKind::gvk("metrics.k8s.io", "v1beta1", "NodeMetrics");
        let resource = ApiResource::from_gvk_with_plural(&kind, "nodes");
        let metrics = self.api.kind(|client| kube::Api::<DynamicObject>::all_with(client, &resource));
        self.of_covered(metrics, |node| node.name_any()).await
    }

    /// Calls `visit` for each pod of `kube-system` that is on a covered node or has no node.
    pub(super) async fn visit_system_pods(&self, visit: impl Fn(Value)) -> Result<(), Fault> {
        let pods = self.api.system::<Pod>();
        let visit = |pod| visit(document(pod));
        if self.options.nodes.is_empty() {
            return pods.list(ListParams::default(), visit).await.map(drop);
        }
        let on_node = |node| pods.list(ListParams::default().fields(&format!("spec.nodeName={node}")), visit);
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
            let with_linux = ListParams::default().labels("kubernetes.io/os!=windows");
            match self.api.all::<Node>().find(with_linux, |node| Some(document(node)).filter(is_peer)).await {
                Ok(peer) => nodes.extend(peer),
                Err(fault) => self.outcomes.add(Probe::Check, "", Err(fault)),
            }
        }
        nodes
    }

    async fn of_covered<K, T>(&self, objects: Kind<'_, K>, extract: impl Fn(K) -> T) -> Result<Vec<T>, Fault>
    where
        K: Resource + Clone + Debug + DeserializeOwned + Serialize,
    {
        if self.options.nodes.is_empty() {
            return objects.list(ListParams::default(), extract).await;
        }
        let get = async |node: &str| {
            Ok::<_, Fault>(objects.get(node).await?.filter(|found| found.name_any() == node).map(&extract))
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
