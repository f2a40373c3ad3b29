//! Registers the node again if the cluster lost its Node object by returning to an earlier state, for example by restoring a
//! backup from before the node joined.
//!
//! The kubelet registers only when it starts, so this module requests a restart of the kubelet. A Node that an operator has deleted
//! stays deleted. The datastore's revision distinguishes the two cases: it continues without a gap after a deletion, and jumps after a
//! restore or a failover that lost commits. Called by `readiness`, which reads the Node object anyway.

use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use kube::{Api, Client};
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};
use tower::BoxError;

use super::failures::Failures;
use super::trust::Restart;

/// The smallest revision jump that indicates a restore. A failover skips 10^9 revisions, and a restore skips 10^6 for each second
/// since the previous restore. A cluster with 5,000 nodes needs more than five hours to make `JUMP_MIN` ordinary writes.
const JUMP_MIN: i64 = 10_000_000;

pub(super) struct Registration {
    restarts: mpsc::Sender<Restart>,
    /// Revision of the Node object when it was last seen. `None` until it is first seen, and again after a missing Node was handled.
    seen_at: Option<i64>,
    failures: Failures,
}

impl Registration {
    pub fn new(restarts: mpsc::Sender<Restart>) -> Registration {
        Registration { restarts, seen_at: None, failures: Failures::new("register this node again") }
    }

    /// `node` is `None` if the API server's cache lacks the Node. The next call repeats a failed attempt.
    pub async fn follow(&mut self, client: &Client, name: &str, node: Option<&Value>) {
        if let Some(node) = node {
            self.seen_at = node["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse().ok());
        } else if let Some(seen_at) = self.seen_at {
            let outcome = self.examine_absence(client, name, seen_at).await;
            self.failures.note(outcome);
        }
    }

    async fn examine_absence(&mut self, client: &Client, name: &str, seen_at: i64) -> Result<(), BoxError> {
        // Use a list request, because an empty list carries the datastore's revision and a 404 reply does not.
        let own = ListParams::default().fields(&format!("metadata.name={name}"));
        let list = Api::<Node>::all(client.clone()).list_metadata(&own).await?;
        if !list.items.is_empty() {
            return Ok(());
        }
        if has_gone_back(seen_at, list.metadata.resource_version.unwrap_or_default().parse()?) {
            let (answer, restarted) = oneshot::channel();
            let reason = "the cluster has reverted to a state from before this node joined";
            self.restarts.send(Restart { reason, answer }).await?;
            restarted.await??;
        }
        self.seen_at = None;
        Ok(())
    }
}

/// True if the revision has jumped or decreased. It decreases if an external etcd was restored without `--bump-revision`.
fn has_gone_back(seen_at: i64, now: i64) -> bool {
    !(0..JUMP_MIN).contains(&(now - seen_at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_revision_distinguishes_a_deletion_from_a_restore() {
        for (now, expected) in [(5_001, false), (900_000, false), (1_000_005_000, true), (4_000, true)] {
            assert_eq!(has_gone_back(5_000, now), expected, "{now}");
        }
    }
}
