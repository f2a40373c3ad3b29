//! Follows the cluster's CAs, and replaces the kubelet's keys when a rotation requires it.
//!
//! The leading controller publishes the CAs and the state of the rotation in a ConfigMap (`rotation::leader` in crate `controller`).
//! During a rotation, the ConfigMap names a step and the nodes whose turn it is, and each node confirms the step in an annotation.
//!
//! Invariant: new CAs are accepted only from a server that both the current CAs and the new CAs can verify. A CA
//! that the cluster has replaced is not accepted again (`replaced_cas`).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::pin::pin;
use std::time::Duration;

use backoff::Backoff;
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher::watch_object;
use kube::{Api, ResourceExt};
use rcgen::KeyPair;
use serde_json::json;
use time::OffsetDateTime;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tower::BoxError;

use super::bootstrap::Join;
use super::connection::Connection;
use super::failures::Failures;
use super::name_claim::NameClaim;
use super::{Config, certificates, jitter};
use crate::host::causes::with_causes;
use crate::status::problems::{Reporter, Severity};

const CONFIG_MAP: &str = "k0s-certificates";
/// Annotation of the Node: the last rotation step that the node has completed.
const ANNOTATION: &str = "k0s.k0sproject.io/certificates";
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));
/// Shortest interval of reconnecting. A client keeps the certificate that it was made with, and would not pick up a renewed certificate.
const RECONNECT_EVERY: Duration = Duration::from_secs(900);
/// A CA that changes without a rotation makes every worker restart its kubelet. The restarts are spread over this time.
const NEW_CA_TAKEN_WITHIN: Duration = Duration::from_secs(30);
const STEP_WITHIN: Duration = Duration::from_secs(300);
const LOOK_EVERY: Duration = Duration::from_millis(500);
const CLOCK_EVERY: Duration = Duration::from_secs(10);
const CA_ENDS_SOON: time::Duration = time::Duration::days(180);

/// A request to restart the kubelet, with a channel for the result.
pub(super) struct Restart {
    pub reason: &'static str,
    pub answer: oneshot::Sender<Result<(), String>>,
}

pub(super) struct Trust<'a> {
    pub config: &'a Config,
    pub connection: &'a Connection,
    pub claim: &'a NameClaim<'a>,
    pub name: &'a str,
    pub restarts: mpsc::Sender<Restart>,
}

/// The content of the ConfigMap, for this node.
#[derive(PartialEq, Eq)]
struct Wanted {
    cas: String,
    /// The current step of the rotation. Empty if no rotation is in progress.
    step: String,
    has_turn: bool,
    needs_new_keys: bool,
}

/// The state that lasts from one watch of the ConfigMap to the next.
struct Follower {
    problem: Reporter,
    failures: Failures,
    retry: Backoff,
    applied: Option<Wanted>,
    /// The CAs that the kubelet was started with.
    cas_of_kubelet: Vec<u8>,
}

impl Wanted {
    fn of(mut data: BTreeMap<String, String>, name: &str) -> Wanted {
        let mut field = |key: &str| data.remove(key).unwrap_or_default();
        Wanted {
            cas: field("ca.crt"),
            step: field("step"),
            has_turn: field("nodes").split(',').any(|node| node == name),
            needs_new_keys: field("newKeys") == "true",
        }
    }
}

impl Trust<'_> {
    pub async fn follow(&self) -> Infallible {
        futures::future::join(self.follow_cluster(), self.report_end()).await.0
    }

    async fn follow_cluster(&self) -> Infallible {
        let mut follower = Follower {
            problem: Reporter::new("certificates of this node"),
            failures: Failures::new("watch the cluster's CAs"),
            retry: RETRY,
            applied: None,
            cas_of_kubelet: self.connection.access.ca_certificate(),
        };
        loop {
            self.watch(&mut follower).await;
            sleep(jitter::lengthened(follower.retry.next_pause())).await;
        }
    }

    /// Applies each change of the ConfigMap. Returns after a failure, and when the node may have new credentials. Other changes
    /// leave the watch open, so that they cause no request from the nodes that they do not concern.
    async fn watch(&self, follower: &mut Follower) -> Option<()> {
        let client = follower.failures.note(self.connection.client().await)?;
        let mut maps = pin!(watch_object(Api::<ConfigMap>::namespaced(client, "kube-system"), CONFIG_MAP));
        let end = Instant::now() + jitter::lengthened(RECONNECT_EVERY);
        loop {
            let map = follower.failures.note(timeout_at(end, maps.next()).await.ok()??)?;
            // Controllers of `+k0s.100` do not create the ConfigMap.
            let Some(data) = map.and_then(|map| map.data) else { continue };
            follower.retry.reset();
            let wanted = Wanted::of(data, self.name);
            if follower.applied.as_ref() == Some(&wanted) {
                continue;
            }
            let cas = self.connection.access.ca_certificate();
            if let Err(error) = self.apply(&wanted, follower).await {
                let message = format!(
                    "cannot apply the cluster's change of CAs or certificates: {}",
                    with_causes(&*error)
                );
                follower.problem.report(Severity::Warning, message, "");
                sleep(CLOCK_EVERY).await;
                return None;
            }
            follower.problem.resolve();
            let has_new_credentials = wanted.has_turn || cas != self.connection.access.ca_certificate();
            follower.applied = Some(wanted);
            if has_new_credentials {
                return None;
            }
        }
    }

    /// Applies `wanted` unless the node must wait for its turn.
    async fn apply(&self, wanted: &Wanted, follower: &mut Follower) -> Result<(), BoxError> {
        match &follower.applied {
            // Apply the first state that is read, even if it is not this node's turn in the rotation. A node that was off may need
            // the new CAs to become ready, and gets its turn only when it is ready.
            None => {}
            Some(_) if wanted.has_turn => {}
            Some(_) if !wanted.step.is_empty() => return Ok(()),
            Some(applied) if applied.cas != wanted.cas => {
                jitter::wait(&self.config.join, NEW_CA_TAKEN_WITHIN).await
            }
            Some(_) => {}
        }
        timeout(STEP_WITHIN, self.take(wanted, &mut follower.cas_of_kubelet)).await.unwrap_or_else(|_| {
            Err("the cluster has not issued the new certificates: see `k0s kubectl get csr`".into())
        })
    }

    /// Stores the CAs of `wanted`, and completes the rotation's step if it is this node's turn.
    async fn take(&self, wanted: &Wanted, of_kubelet: &mut Vec<u8>) -> Result<(), BoxError> {
        let Connection { access, server, .. } = self.connection;
        let kubelet_dir = &self.config.kubelet.root_dir;
        access.trust(wanted.cas.as_bytes(), server, &self.config.paths).await?;
        let nodes = Api::<Node>::all(self.connection.client().await?);
        let is_asked = wanted.has_turn
            && nodes.get_metadata(self.name).await?.annotations().get(ANNOTATION) != Some(&wanted.step);
        let renews = is_asked && wanted.needs_new_keys;
        let serving = certificates::serving_file(kubelet_dir);
        let mut awaits_serving = false;
        if renews {
            self.claim.replace_key().await?;
            let key = KeyPair::generate()?;
            let requests = Api::all(self.connection.client().await?);
            let progress = Reporter::new("kubelet's new certificate");
            let certificate = self
                .claim
                .request(&requests, &key, &progress)
                .await?
                .ok_or("the certificate signing request was denied")?;
            certificates::store_first_certificate(kubelet_dir, &certificate.0, &key.serialize_pem())?;
            awaits_serving = fs::remove_file(&serving).is_ok();
        }
        // A restart also makes the kubelet request new tokens for all its pods.
        if renews || *of_kubelet != access.ca_certificate() {
            let (answer, restarted) = oneshot::channel();
            let reason = "the node's certificates or the cluster's CAs have changed";
            self.restarts.send(Restart { reason, answer }).await?;
            restarted.await??;
            *of_kubelet = access.ca_certificate();
        }
        while awaits_serving && !serving.exists() {
            sleep(LOOK_EVERY).await;
        }
        if is_asked {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: wanted.step}}}));
            nodes.patch_metadata(self.name, &PatchParams::default(), &patch).await?;
        }
        Ok(())
    }

    /// Reports a CA that expires soon. Only standalone workers do this, because a controller reports the expiry of its CAs
    /// itself.
    async fn report_end(&self) {
        let Join::Cluster(_) = self.config.join else { return };
        let problem = Reporter::new("CA");
        loop {
            let now = OffsetDateTime::now_utc();
            match certificates::end_of_first(&self.connection.access.ca_certificate())
                .filter(|end| *end - now < CA_ENDS_SOON)
            {
                Some(end) => problem.report(
                    if end < now { Severity::NotReady } else { Severity::Warning },
                    format!(
                        "this node's copy of the cluster's CA {} {}",
                        if end < now { "expired on" } else { "is valid until" },
                        end.date()
                    ),
                    "check the clock, or see `k0s status` on a controller, which says how to renew the CA",
                ),
                None => problem.resolve(),
            }
            sleep(CLOCK_EVERY).await;
        }
    }
}
