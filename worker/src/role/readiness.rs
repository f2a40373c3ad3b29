//! Finds out whether this machine is a node that pods can use, and reports why not.
//!
//! Invariant: the node has no problem that prevents readiness only while its Node object is Ready and has an address, the pods of its
//! network are ready, and the cluster's DNS answers it. `diagnosis` decides; this reads the cluster, with the rights of any node.

mod diagnosis;
mod dns;
mod routes;

use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::fmt::rfc2822::DateTimeParser;
use kube::Client;
use kube::client::Body;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::START_USUALLY_WITHIN;
use super::api_client::Failure;
use super::connection::Connection;
use super::containerd::client;
use super::kubelet;
use super::pod_range::PodRange;
use super::profile::Profile;
use crate::host::causes::with_causes;
use crate::status::problems::{Reporter, Severity};
pub use crate::status::refresh::Refresh;
use crate::supervise::StatusBoard;
use diagnosis::{Reason, Seen, items};

const LOOK_AT_START_EVERY: Duration = Duration::from_secs(2);
const LOOK_NOT_READY_EVERY: Duration = Duration::from_secs(10);
/// Long, because a cluster may have thousands of nodes. `k0s status` causes a look of its own.
const LOOK_READY_EVERY: Duration = Duration::from_secs(60);
/// Tokens of service accounts allow this difference between two clocks.
const CLOCKS_DIFFER_MAX_SECONDS: i64 = 60;
const DNS_PORT: u16 = 53;

/// The node that is examined.
pub(super) struct Node<'a> {
    pub name: &'a str,
    pub connection: &'a Connection,
    pub profile: &'a Profile,
    pub components: StatusBoard,
    pub runtime: client::Client,
}

struct Examiner<'a> {
    node: Node<'a>,
    clock: Reporter,
    resources: Reporter,
    networks: Reporter,
    pod_range: PodRange,
    /// Kept until the node is ready: the kubelet's last lines soon are others.
    sandbox_error: Option<String>,
}

pub(super) async fn follow(node: Node<'_>, reporter: &Reporter, refresh: &Refresh) -> Infallible {
    let (clock, resources) = (Reporter::new("clock"), Reporter::new("resources"));
    let mut examiner = Examiner {
        node,
        clock,
        resources,
        networks: Reporter::new("networks"),
        pod_range: PodRange::new(),
        sandbox_error: None,
    };
    let mut asked = refresh.asked.subscribe();
    let mut start_ends = Instant::now() + START_USUALLY_WITHIN;
    loop {
        let number = *asked.borrow_and_update();
        let pause = match examiner.look().await {
            Ok(()) => {
                reporter.resolve();
                (start_ends, examiner.sandbox_error) = (Instant::now(), None);
                LOOK_READY_EVERY
            }
            Err(reason) if reason.is_usual_at_start && Instant::now() < start_ends => {
                reporter.report(Severity::Waiting, format!("starting: {}", reason.message), "");
                LOOK_AT_START_EVERY
            }
            Err(reason) => {
                if !reason.is_usual_at_start {
                    // Once its cause is gone, the node goes through the usual states.
                    start_ends = Instant::now() + START_USUALLY_WITHIN;
                }
                reporter.report(Severity::NotReady, format!("not ready: {}", reason.message), reason.remedy);
                LOOK_NOT_READY_EVERY
            }
        };
        let pause = if examiner.pod_range.is_changing() { LOOK_AT_START_EVERY } else { pause };
        refresh.answered.send_replace(number);
        timeout(pause, asked.changed()).await.ok();
    }
}

impl Examiner<'_> {
    async fn look(&mut self) -> Result<(), Reason> {
        let Node { name, connection, profile, .. } = self.node;
        self.report_overlap();
        let client = connection.client().await.map_err(|error| Failure::Unreachable(with_causes(&error)))?;
        if !connection.access.has_certificate() && !connection.access.has_joined() {
            // A token may not read a node, but shows why the cluster does not answer.
            self.get(&client, "/api").await?;
            return Err(diagnosis::without_certificate());
        }
        // Version 0 is answered from the API server's cache.
        let node = self.get(&client, &format!("/api/v1/nodes/{name}?resourceVersion=0")).await?;
        let on_node = format!(
            "/api/v1/namespaces/kube-system/pods?resourceVersion=0&fieldSelector=spec.nodeName%3D{name}"
        );
        let pods = self.get(&client, &on_node).await?.unwrap_or_default();
        if let Some(node) = &node {
            self.report_shortage(node);
            let ranges: Vec<&str> = items(&node["spec"]["podCIDRs"]).filter_map(Value::as_str).collect();
            self.pod_range.follow(&ranges, &self.node.runtime).await;
        }
        let kubelet = self.node.components.snapshot().into_iter().find(|found| found.name == kubelet::NAME);
        let newest = kubelet.and_then(|kubelet| diagnosis::sandbox_error(&kubelet.last_log_lines));
        self.sandbox_error = newest.or(self.sandbox_error.take());
        let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let seen = Seen {
            name,
            node: node.as_ref(),
            pods: pods["items"].as_array().map_or(&[], Vec::as_slice),
            boot_id: boot_id.trim(),
            sandbox_error: self.sandbox_error.as_deref(),
        };
        if let Some(reason) = seen.reason() {
            return Err(reason);
        }
        let Some(dns) = profile.cluster_dns() else { return Ok(()) };
        if dns::answers((dns, DNS_PORT).into(), profile.cluster_domain()).await {
            return Ok(());
        }
        if self.get(&client, "/api/v1/namespaces/kube-system/services/kube-dns").await?.is_none() {
            // CoreDNS is turned off.
            return Ok(());
        }
        let endpoints = self.get(&client, "/api/v1/namespaces/kube-system/endpoints/kube-dns").await;
        Err(seen.reason_of_dns(&endpoints.ok().flatten().unwrap_or_default()))
    }

    /// Reads an object; `None` if it does not exist. Every reply also shows the controller's time.
    async fn get(&self, client: &Client, path: &str) -> Result<Option<Value>, Failure> {
        let request = hyper::Request::get(path).body(Body::empty()).expect("the node's name was checked");
        let (head, body) = client.send(request).await.map_err(|error| Failure::of(&error))?.into_parts();
        let date = head.headers.get(hyper::header::DATE);
        if let Some(Ok(theirs)) = date.map(|date| DateTimeParser::new().parse_timestamp(date.as_bytes())) {
            self.compare_clocks(theirs);
        }
        let body = body.collect_bytes().await.map_err(|error| Failure::of(&error))?;
        let object: Value = serde_json::from_slice(&body).unwrap_or_default();
        match head.status.as_u16() {
            200 => Ok(Some(object)),
            404 => Ok(None),
            401 => Err(Failure::Unauthorized),
            _ => Err(Failure::Refused(object["message"].as_str().unwrap_or(head.status.as_str()).to_owned())),
        }
    }

    fn compare_clocks(&self, controller: Timestamp) {
        match Timestamp::now().as_second() - controller.as_second() {
            ahead if ahead.abs() <= CLOCKS_DIFFER_MAX_SECONDS => self.clock.resolve(),
            ahead => {
                let direction = if ahead > 0 { "ahead of" } else { "behind" };
                let message =
                    format!("this machine's clock is more than a minute {direction} the controller's");
                self.clock.report(
                    Severity::Warning,
                    message,
                    "synchronise the clocks, or new certificates may be refused",
                );
            }
        }
    }

    fn report_overlap(&self) {
        let Ok(routes) = routes::of_machine() else { return };
        let remedy = "narrow that route or renumber its network, or make the cluster anew with other ranges in spec.network";
        match routes::overlap(&routes, &self.node.profile.service_cidrs) {
            None => self.networks.resolve(),
            Some(message) => self.networks.report(Severity::Warning, message, remedy),
        }
    }

    fn report_shortage(&self, node: &Value) {
        match diagnosis::shortage(node) {
            None => self.resources.resolve(),
            Some(resource) => {
                let message =
                    format!("the node is short of {resource}, so pods are evicted and new ones kept away");
                self.resources.report(Severity::Error, message, "free some, or move pods to other nodes");
            }
        }
    }
}
