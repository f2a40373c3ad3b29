//! Makes the nodes pull an add-on's new image, and keeps the add-on on its old image until every node has the new one.
//!
//! A node has an image if it reports the image, or if it has created a container from it. The second test works with any
//! runtime, registry and k0s release on the node. For that test, k0s creates a pod with the image and a command that does not exist.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, ListParams};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep};
use worker::role::readiness::diagnosis::{CHECK_LABEL, text};

use crate::cluster::addons::image_choice::Holdings;
use crate::cluster::context::{Context, SYSTEM};
use crate::cluster::objects::STACK;
use crate::kubernetes::reconcile::api;

pub const PULL_WITHIN: Duration = Duration::from_secs(1800);
/// The `reason` values with which a waiting container reports that its image cannot be pulled.
pub const CANNOT_PULL: [&str; 3] = ["ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull"];
/// Time for a kubelet to notice its pod.
const NOTICED_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pull {
    pub image: String,
    pub node: String,
}

/// The outcome of each finished pull. An error holds the reason for the failure.
pub type Pulled = BTreeMap<Pull, Result<(), String>>;

/// The images of k0s' own workloads.
pub async fn running(cx: &Context) -> kube::Result<Vec<String>> {
    let own = ListParams::default()
        .labels(&format!("{STACK} in ({})", crate::cluster::own_stacks(&cx.own).join(",")));
    let daemons =
        api::list(&cx.within::<DaemonSet>(SYSTEM), own.clone(), |set| set.spec.template.spec).await?;
    let others = api::list(&cx.within::<Deployment>(SYSTEM), own, |set| set.spec.template.spec).await?;
    let pods = daemons.into_iter().chain(others).flatten();
    let containers =
        pods.flat_map(|pod| pod.containers.into_iter().chain(pod.init_containers.unwrap_or_default()));
    Ok(containers.filter_map(|container| container.image).collect())
}

/// Returns the last segment of an image's name, and its tag.
fn parts(image: &str) -> Option<(&str, &str)> {
    image.rsplit('/').next()?.split_once(':')
}

/// Returns the running image that has the same name as `wanted` but another tag. Returns `None` if `wanted` already runs.
pub fn replaced<'a>(wanted: &str, running: &'a [String]) -> Option<&'a String> {
    let (name, tag) = parts(wanted).filter(|_| !running.iter().any(|image| image == wanted))?;
    running.iter().find(|image| parts(image).is_some_and(|other| other.0 == name && other.1 != tag))
}

/// Returns a pull for each node that lacks the image.
pub fn needed(image: &String, nodes: &Holdings, pulled: &Pulled) -> Vec<Pull> {
    let silent = nodes.iter().filter(|(_, has)| !has.as_ref().is_some_and(|has| has.contains(image)));
    let pulls = silent.map(|(node, _)| Pull { image: image.clone(), node: node.clone() });
    pulls.filter(|pull| pulled.get(pull) != Some(&Ok(()))).collect()
}

/// Replaces each postponed image in `objects` with the running image that `held` maps it to.
pub fn keep_running(objects: &mut [Value], held: &BTreeMap<String, String>) {
    for list in ["/spec/template/spec/containers", "/spec/template/spec/initContainers"] {
        for container in
            objects.iter_mut().filter_map(|object| object.pointer_mut(list)?.as_array_mut()).flatten()
        {
            if let Some(running) = held.get(text(&container["image"])) {
                container["image"] = running.as_str().into();
            }
        }
    }
}

/// Returns the names of all pods that pull an image, including those that an earlier leader has left behind.
pub async fn pods(cx: &Context) -> kube::Result<BTreeSet<String>> {
    let of_pulls = ListParams::default().labels(&format!("{CHECK_LABEL}=pull"));
    let pods = cx.within::<Pod>(SYSTEM).list_metadata(&of_pulls).await?;
    Ok(pods.into_iter().filter_map(|pod| pod.metadata.name).collect())
}

pub async fn remove_pod(cx: &Context, name: &str) -> kube::Result<()> {
    let at_once = DeleteParams::default().grace_period(0);
    api::optional(cx.within::<Pod>(SYSTEM).delete(name, &at_once).await).map(drop)
}

impl Pull {
    pub fn pod_name(&self) -> String {
        format!("k0s-pull-{}", hex::encode(&Sha256::digest(format!("{} {}", self.node, self.image))[..8]))
    }

    /// Makes the node pull the image. The outer error is from the API, and the inner error says why the node failed.
    /// A pod of the same name that an earlier leader has left behind is reused.
    pub async fn run(&self, cx: &Context, policy: &str) -> kube::Result<Result<(), String>> {
        let name = self.pod_name();
        let pods = cx.within::<Pod>(SYSTEM);
        let begun = Instant::now();
        if pods.get_metadata_opt(&name).await?.is_none() {
            api::apply(&pods, &self.pod(&name, policy)).await?;
        }
        loop {
            sleep(LOOK_EVERY).await;
            if let Some(outcome) = outcome(&json!(pods.get(&name).await?.status), begun.elapsed()) {
                remove_pod(cx, &name).await?;
                return Ok(outcome);
            }
        }
    }

    fn pod(&self, name: &str, policy: &str) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "labels": {CHECK_LABEL: "pull"}},
            "spec": {
                "nodeName": self.node,
                // The pod network may be broken, and this image may be the one that fixes it.
                "hostNetwork": true,
                "restartPolicy": "Never",
                "activeDeadlineSeconds": PULL_WITHIN.as_secs(),
                "automountServiceAccountToken": false,
                "tolerations": [{"operator": "Exists"}],
                "containers": [{"name": "pull", "image": self.image, "imagePullPolicy": policy, "command": ["/only-pulls-the-image"]}],
            },
        })
    }
}

fn outcome(status: &Value, waited: Duration) -> Option<Result<(), String>> {
    let container = &status["containerStatuses"][0];
    let waiting = &container["state"]["waiting"];
    let reason = if !text(&container["imageID"]).is_empty() {
        return Some(Ok(()));
    } else if CANNOT_PULL.contains(&text(&waiting["reason"])) {
        text(&waiting["message"])
    } else if status["phase"] == "Failed" {
        text(&status["message"])
    } else if waited > if status["startTime"].is_null() { NOTICED_WITHIN } else { PULL_WITHIN } {
        "its kubelet does not answer"
    } else {
        return None;
    };
    Some(Err(reason.to_owned()))
}
