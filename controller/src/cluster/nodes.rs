//! Watches the nodes: counts them for the addons, collects their system images, and gives them the role that they were started with.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::timeout;

use super::api;
use super::image_choice::Holdings;
use super::image_names;

/// Label that k0s gives to kubelet. Kubernetes does not let a kubelet label its own node with a role.
const WANTED_ROLE: &str = "node.k0sproject.io/role";
const ROLE_PREFIX: &str = "node-role.kubernetes.io/";
/// The count of nodes waits for this request.
const LABEL_WITHIN: Duration = Duration::from_secs(5);

/// Publishes the number and the images of the Linux nodes once they are known, and labels nodes with their role if `gives_roles`.
pub async fn run(
    client: &Client,
    count: &watch::Sender<Option<u32>>,
    holdings: &watch::Sender<Option<Holdings>>,
    gives_roles: bool,
) -> Infallible {
    let nodes: Api<PartialObjectMeta<Node>> = Api::all(client.clone());
    loop {
        let mut changes = pin!(watcher::watcher(nodes.clone(), watcher::Config::default()).default_backoff());
        let (mut linux, mut listed) = (Holdings::new(), Holdings::new());
        while let Some(change) = changes.next().await {
            match change {
                Ok(Event::Init) => {
                    listed.clear();
                    continue;
                }
                Ok(Event::InitApply(node)) => {
                    if gives_roles {
                        give_role(&nodes, &node).await;
                    }
                    if is_linux(&node) {
                        listed.insert(node.name_any(), images_of(&node));
                    }
                    continue;
                }
                Ok(Event::InitDone) => linux = std::mem::take(&mut listed),
                Ok(Event::Apply(node)) => {
                    if gives_roles {
                        give_role(&nodes, &node).await;
                    }
                    if is_linux(&node) {
                        let images = images_of(&node);
                        if linux.insert(node.name_any(), images.clone()) == Some(images) {
                            continue;
                        }
                    }
                }
                Ok(Event::Delete(node)) => drop(linux.remove(&node.name_any())),
                Err(error) => {
                    tracing::debug!("cannot watch nodes: {error}");
                    continue;
                }
            }
            holdings.send_replace(Some(linux.clone()));
            let number = Some(u32::try_from(linux.len()).unwrap_or(u32::MAX));
            count.send_if_modified(|count| std::mem::replace(count, number) != number);
        }
    }
}

fn images_of(node: &PartialObjectMeta<Node>) -> Option<Vec<String>> {
    /// A node reports no more.
    const IMAGES_MAX: usize = 64;
    Some(
        node.annotations()
            .get(image_names::ANNOTATION)?
            .split(',')
            .take(IMAGES_MAX)
            .map(str::to_owned)
            .collect(),
    )
}

fn is_linux(node: &PartialObjectMeta<Node>) -> bool {
    node.labels().get("kubernetes.io/os").is_none_or(|os| os == "linux")
}

async fn give_role(nodes: &Api<PartialObjectMeta<Node>>, node: &PartialObjectMeta<Node>) {
    let Some(role) = node.labels().get(WANTED_ROLE) else { return };
    if node.labels().keys().any(|label| label.starts_with(ROLE_PREFIX)) {
        return;
    }
    let label = format!("{ROLE_PREFIX}{role}");
    let patch = Patch::Merge(json!({"metadata": {"labels": {label: "true"}}}));
    // The next change of the node, at the latest its next report in five minutes, is the next attempt.
    let name = node.name_any();
    let reason = match timeout(LABEL_WITHIN, nodes.patch(&name, &PatchParams::default(), &patch)).await {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => api::reason(&error),
        Err(_) => "no answer".to_owned(),
    };
    tracing::warn!("cannot give node {name} the role {role}: {reason}");
}
