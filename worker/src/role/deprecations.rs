//! Reports the deprecated containerd features that this node uses, as a Node condition and as events.
//!
//! The condition and the events have upstream's names and texts. Called by `role`.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, Node};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;
use tower::BoxError;

use crate::role::bootstrap::ApiAccess;
use crate::role::containerd::client::{self, Deprecation};
use crate::role::failures::Failures;

const CONDITION: &str = "ContainerdHasNoDeprecations";
const COMPONENT: &str = "containerd-deprecation-monitor";
/// Interval of the reports. Events expire after an hour.
const REPORT_EVERY: Duration = Duration::from_secs(5 * 60);
/// Pause after a failure: the first attempts find no node, because the kubelet has not registered it yet.
const AGAIN_AFTER: Duration = Duration::from_secs(5);

/// `server` is the URL at which this node reaches the API. `socket` is the path of containerd's socket.
pub async fn follow(access: &ApiAccess, server: &str, node: &str, socket: &Path) -> Infallible {
    let containerd = client::Client::new(socket);
    let failures = Failures::new("report the deprecations of containerd");
    loop {
        let reported = async {
            let deprecations = containerd.deprecations().await.map_err(|error| error.message().to_owned())?;
            let api = access.client(server).await?;
            report(&api, node, &deprecations).await.map_err(BoxError::from)
        };
        let pause = if failures.note(reported.await).is_some() { REPORT_EVERY } else { AGAIN_AFTER };
        tokio::time::sleep(pause).await;
    }
}

async fn report(api: &Client, node: &str, deprecations: &[Deprecation]) -> Result<(), kube::Error> {
    let now = Timestamp::now();
    let (status, reason, message) = match deprecations {
        [] => ("True", "NoDeprecations", "No containerd deprecation warnings detected"),
        _ => (
            "False",
            "DeprecationsDetected",
            "Containerd has detected deprecated configuration or runtime features",
        ),
    };
    let nodes = Api::<Node>::all(api.clone());
    let conditions = nodes.get(node).await?.status.and_then(|status| status.conditions).unwrap_or_default();
    if !conditions.iter().any(|condition| condition.type_ == CONDITION && condition.status == status) {
        let condition = json!({
            "type": CONDITION, "status": status, "reason": reason, "message": message, "lastTransitionTime": now,
        });
        // A strategic merge patch merges conditions by type, which preserves the conditions that the kubelet writes.
        let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
        nodes.patch_status(node, &PatchParams::default(), &patch).await?;
    }
    let events = Api::<Event>::namespaced(api.clone(), "default");
    for Deprecation { id, message } in deprecations {
        // The name is stable, so that each deprecation has one event.
        let name = format!("{node}.{}", id.replace('/', "."));
        let event = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": name},
            "involvedObject": {"apiVersion": "v1", "kind": "Node", "name": node, "uid": node},
            "type": "Warning",
            "reason": "ContainerdDeprecationDetected",
            "message": format!("Containerd deprecation: {id} - {message}"),
            "source": {"component": COMPONENT, "host": node},
            "firstTimestamp": now,
            "lastTimestamp": now,
        });
        events.patch(&name, &PatchParams::apply(COMPONENT).force(), &Patch::Apply(event)).await?;
    }
    Ok(())
}
