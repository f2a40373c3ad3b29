//! Finds out whether this machine is a node that pods can use, and reports why not.
//!
//! Invariant: the node counts as ready only while its Node object is Ready and has an address, its kubelet renews its lease,
//! sandboxes can be created, its network's pods are ready, and the cluster's DNS answers its queries. `diagnosis` makes the decision.
//! This module reads the cluster with a node's ordinary permissions, and writes only when a problem changes.

mod bridge;
#[doc(hidden)]
pub mod diagnosis;
mod dns_peers;
mod host;
mod pod_ports;
mod sandboxes;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::{join, join_all};
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::fmt::rfc2822::DateTimeParser;
use kube::api::{Patch, PatchParams};
use kube::client::Body;
use kube::{Api, Client};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::api_client::Failure;
use super::check_links::CheckLinks;
use super::connection::Connection;
use super::containerd::client;
use super::failures::Failures;
use super::packet_filter::PacketFilter;
use super::pod_range::PodRange;
use super::profile::{NodeProfile, Source};
use super::registration::Registration;
use super::{Config, START_USUALLY_WITHIN, kubelet, network, shared_address};
use crate::host::causes::with_causes;
use crate::host::dns;
use crate::host::timed::Deadline;
use crate::status::problems::{Reporter, Severity};
pub use crate::status::refresh::Refresh;
use crate::status::report::{self, Report};
use crate::supervise::StatusBoard;
use bridge::Bridge;
use diagnosis::{Reason, Seen, condition, items, text};
use dns_peers::DnsPeers;
use host::Host;
use pod_ports::PodPorts;
use sandboxes::Sandboxes;

const LOOK_AT_START_EVERY: Duration = Duration::from_secs(2);
const LOOK_NOT_READY_EVERY: Duration = Duration::from_secs(10);
/// Interval of checking a ready node. It is short enough to notice an expired lease within a minute. `k0s status` triggers an
/// extra check.
const LOOK_READY_EVERY: Duration = Duration::from_secs(20);
/// A round that takes longer than this, including its pause, is reported as overdue.
const ROUND_WITHIN: Duration = Duration::from_secs(180);
const SYSTEM: &str = "/api/v1/namespaces/kube-system";
const BGP_PORT: u16 = 179;
/// The largest clock difference that service account tokens tolerate.
const CLOCKS_DIFFER_MAX_SECONDS: i64 = 60;
const DNS_PORT: u16 = 53;

/// The node that is examined.
pub(super) struct Node<'a> {
    pub name: &'a str,
    pub connection: &'a Connection,
    pub profile: &'a NodeProfile,
    pub components: StatusBoard,
    pub runtime: client::Client,
    pub config: &'a Config,
    pub source: &'a Source,
    /// PATH of the components.
    pub search_path: Vec<PathBuf>,
    pub registration: Registration,
}

struct Examiner<'a> {
    node: Node<'a>,
    host: Host<'a>,
    pod_range: PodRange,
    bridge: Bridge,
    sandboxes: Sandboxes,
    pod_ports: PodPorts,
    /// When this worker has started, in seconds since the epoch.
    started: i64,
    /// The cluster's ranges of pod addresses, once they were read.
    ranges: Option<Vec<String>>,
    /// The Node object from the current check, and the client that read it.
    found: Option<(Client, Value)>,
    dns_peers: Option<DnsPeers>,
    /// The nodes whose CoreDNS pods did not answer at the last check.
    silent: Vec<String>,
    address: Reporter,
    clock: Reporter,
    resources: Reporter,
    system_pods: Reporter,
    other_pods: Reporter,
    pod_network: Reporter,
    publish_failures: Failures,
}

pub(super) async fn follow(node: Node<'_>, reporter: &Reporter, refresh: &Refresh) -> Infallible {
    let without_links = Reporter::new("test pods");
    let links = CheckLinks::make(&node.config.paths).inspect_err(|error| {
        let message = format!("`k0s check` will not probe this node's network: {}: {error}", report::LINKS);
        without_links.report(Severity::Warning, message, "make that directory writable, and restart k0s");
    });
    let search_path = std::env::join_paths(&node.search_path).unwrap_or_default();
    let mut filter = PacketFilter::new(search_path, network::families(node.profile));
    let runtime = node.runtime.clone();
    let filter_failures = Failures::new("check the rules of the packet filter");
    let mut examiner = Examiner::new(node);
    let mut was_asked = false;
    let mut asked = refresh.asked.subscribe();
    let mut start_ends = Instant::now() + START_USUALLY_WITHIN;
    loop {
        let _deadline = Deadline::new("the check of the node's readiness", ROUND_WITHIN);
        let number = *asked.borrow_and_update();
        let (looked, filtered) = join(examiner.look(), filter.look(&runtime)).await;
        filter_failures.note(filtered);
        examiner.host.read_firewall(was_asked || looked.is_err() || !examiner.silent.is_empty()).await;
        let pause = match looked {
            Ok(()) => {
                reporter.resolve();
                start_ends = Instant::now();
                // Add jitter, so that nodes that became ready at the same moment do not keep checking at the same time.
                LOOK_READY_EVERY.mul_f64(rand::random_range(0.8..=1.0))
            }
            Err(reason) if reason.is_usual_at_start && Instant::now() < start_ends => {
                reporter.report(Severity::Waiting, format!("starting: {}", reason.message), "");
                LOOK_AT_START_EVERY
            }
            Err(reason) => {
                if !reason.is_usual_at_start {
                    // After this fault is fixed, the node passes through the usual states of a start again, so allow time for that.
                    start_ends = Instant::now() + START_USUALLY_WITHIN;
                }
                reporter.report(Severity::NotReady, format!("not ready: {}", reason.message), reason.remedy);
                LOOK_NOT_READY_EVERY
            }
        };
        let pause = if examiner.pod_range.is_changing() || filter.is_changing() {
            LOOK_AT_START_EVERY
        } else {
            pause
        };
        examiner.publish(links.as_ref().ok()).await;
        refresh.answered.send_replace(number);
        was_asked = timeout(pause, asked.changed()).await.is_ok();
    }
}

fn has_kube_router(pods: &[Value]) -> bool {
    pods.iter().any(|pod| pod["metadata"]["labels"]["k8s-app"] == "kube-router")
}

fn shared_address_of(node: &Value) -> Option<String> {
    node["metadata"]["annotations"][shared_address::ANNOTATION].as_str().map(str::to_owned)
}

/// If `reason` says only that a pod is not ready, and a port of that pod is in use, returns the port conflict instead.
fn with_port_conflict(reason: Reason, pods: &[Value], conflicts: &BTreeMap<String, Reason>) -> Reason {
    let pod = pods.iter().find(|pod| diagnosis::reason_of_pod(pod, None) == reason);
    match pod.and_then(|pod| conflicts.get(text(&pod["metadata"]["name"]))) {
        Some(conflict) => Reason { is_usual_at_start: reason.is_usual_at_start, ..conflict.clone() },
        None => reason,
    }
}

impl<'a> Examiner<'a> {
    fn new(node: Node<'a>) -> Examiner<'a> {
        let kubelet = node.components.snapshot().into_iter().find(|found| found.name == kubelet::NAME);
        Examiner {
            host: Host::new(node.config),
            pod_range: PodRange::new(),
            bridge: Bridge::new(),
            sandboxes: Sandboxes::new(node.config.paths.logs_dir().join("kubelet.log")),
            started: kubelet.and_then(|kubelet| kubelet.started_at_unix_seconds).unwrap_or(0) as i64,
            ranges: None,
            found: None,
            dns_peers: None,
            silent: Vec::new(),
            pod_ports: PodPorts::new(),
            address: Reporter::new(shared_address::SUBJECT),
            clock: Reporter::new("clock"),
            resources: Reporter::new("resources"),
            system_pods: Reporter::new("system pods"),
            other_pods: Reporter::new("sandboxes"),
            pod_network: Reporter::new("pod network"),
            publish_failures: Failures::new("write this machine's problems to its Node"),
            node,
        }
    }

    async fn read_node(&self) -> Result<(Client, Option<Value>), Reason> {
        let Node { name, connection, .. } = self.node;
        // With `resourceVersion=0`, the API server answers from its cache.
        let path = format!("/api/v1/nodes/{name}?resourceVersion=0");
        let client = connection.client().await.map_err(|error| Failure::Unreachable(with_causes(&error)))?;
        if !connection.access.has_certificate() && !connection.access.has_joined() {
            // A bootstrap token is not allowed to read a Node, but this request shows whether and why the API is unreachable.
            self.get(&client, "/api").await?;
            return Err(diagnosis::without_certificate());
        }
        let node = self.get(&client, &path).await?;
        Ok((client, node))
    }

    async fn look(&mut self) -> Result<(), Reason> {
        let Node { name, profile, source, .. } = self.node;
        let (client, node) = self.read_node().await?;
        self.node.registration.follow(&client, name, node.as_ref()).await;
        let pods = self
            .get(&client, &format!("{SYSTEM}/pods?resourceVersion=0&fieldSelector=spec.nodeName%3D{name}"))
            .await?
            .unwrap_or_default();
        let pods = pods["items"].as_array().map_or(&[][..], Vec::as_slice);
        if let Some(node) = &node {
            self.report_shortage(node);
            self.address.show(Severity::Warning, shared_address_of(node), shared_address::REMEDY);
            let ranges: Vec<&str> = items(&node["spec"]["podCIDRs"]).filter_map(Value::as_str).collect();
            self.pod_range.follow(&ranges, &self.node.runtime).await;
            if has_kube_router(pods) {
                self.bridge.follow(&ranges, &self.node.runtime).await;
            }
            self.host.ports = Vec::from_iter(
                node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].as_u64().map(|port| port as u16),
            );
            self.found = Some((client.clone(), node.clone()));
        }
        // The cached profile lacks the pod CIDRs, so read them from the profile's ConfigMap.
        if self.ranges.is_none()
            && let Ok(Some(map)) = self.get(&client, &format!("{SYSTEM}/configmaps/{}", source.name())).await
        {
            self.ranges = Some(serde_json::from_str(text(&map["data"]["podCIDRs"])).unwrap_or_default());
        }
        self.host.compare_routes(self.ranges.as_deref().unwrap_or_default(), &profile.service_cidrs);
        self.read_kube_proxy(&client, pods).await;
        let conflicts = self.pod_ports.follow(pods);
        self.report_system_pods(pods, &conflicts);
        let sandboxes = self.follow_sandboxes(&client).await;
        self.host.find_programs(&self.node.search_path)?;
        self.sandboxes.failed.values().try_for_each(|(error, _)| self.host.check_file_system(error))?;
        let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let of_system = self.sandboxes.failed.iter().find(|((namespace, _), _)| namespace == "kube-system");
        let sandbox_error = of_system.map(|(_, (error, _))| error.clone());
        let seen = Seen {
            name,
            node: node.as_ref(),
            pods,
            boot_id: boot_id.trim(),
            sandbox_error: sandbox_error.as_deref(),
        };
        seen.reason().map(|reason| with_port_conflict(reason, pods, &conflicts)).map_or(sandboxes, Err)?;
        let lease = self
            .get(
                &client,
                &format!(
                    "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{name}?resourceVersion=0"
                ),
            )
            .await?;
        diagnosis::stale_lease(&lease.unwrap_or_default(), self.started, Timestamp::now().as_second())
            .map_or(Ok(()), Err)?;
        self.ask_dns(&client, &seen).await
    }

    /// Reads kube-proxy's configuration once for each new kube-proxy pod. If that fails, the next check tries again.
    async fn read_kube_proxy(&mut self, client: &Client, pods: &[Value]) {
        let Some(pod) = pods.iter().find(|pod| pod_ports::app(pod) == "kube-proxy") else { return };
        let uid = text(&pod["metadata"]["uid"]);
        if self.pod_ports.kube_proxy.0 == uid {
            return;
        }
        match self.get(client, &format!("{SYSTEM}/configmaps/kube-proxy")).await {
            Ok(map) => {
                let configuration =
                    serde_saphyr::from_str(text(&map.unwrap_or_default()["data"]["config.conf"]));
                self.pod_ports.kube_proxy = (uid.to_owned(), configuration.unwrap_or_default());
            }
            Err(failure) => tracing::debug!("cannot read the ports of kube-proxy: {}", failure.message()),
        }
    }

    /// Fails if creating an ordinary pod's sandbox has failed at least twice, and the pod is still waiting.
    async fn follow_sandboxes(&mut self, client: &Client) -> Result<(), Reason> {
        self.sandboxes.read_log();
        let mut of_node = Ok(());
        let mut of_pod = None;
        for ((namespace, name), (error, attempts)) in self.sandboxes.failed.clone() {
            // Treat an error like a missing pod, because a node is not allowed to read a pod that is gone.
            let pod =
                self.get(client, &format!("/api/v1/namespaces/{namespace}/pods/{name}")).await.ok().flatten();
            let message = format!("the pod {namespace}/{name} cannot start: {error}");
            match pod.filter(|pod| {
                diagnosis::is_unready(pod) && condition(pod, "PodReadyToStartContainers")["status"] != "True"
            }) {
                None => drop(self.sandboxes.failed.remove(&(namespace, name))),
                Some(_) if attempts < 2 => {}
                Some(pod) if sandboxes::may_be_own_fault(&pod, &error) => of_pod = Some(message),
                Some(_) => of_node = Err(diagnosis::waiting(message, diagnosis::remedy_for_sandbox(&error))),
            }
        }
        self.other_pods.show(
            Severity::Error,
            of_pod,
            "correct the pod; `k0s check` shows whether other pods start",
        );
        of_node
    }

    async fn ask_dns(&mut self, client: &Client, seen: &Seen<'_>) -> Result<(), Reason> {
        let Node { name, profile, .. } = self.node;
        let Some(service) = profile.cluster_dns() else { return Ok(()) };
        let question = format!("kubernetes.default.svc.{}", profile.cluster_domain());
        let answers = |server: IpAddr| dns::answers_node((server, DNS_PORT).into(), &question);
        let path = format!("{SYSTEM}/endpoints/kube-dns?resourceVersion=0");
        let chosen = match self.dns_peers.take().filter(|kept| kept.is_current() && self.silent.is_empty()) {
            Some(kept) => kept,
            None => DnsPeers::choose(&self.get(client, &path).await.ok().flatten().unwrap_or_default(), name),
        };
        let peers = self.dns_peers.insert(chosen).pods.clone();
        if !peers.is_empty() && has_kube_router(seen.pods) {
            self.host.ports.push(BGP_PORT);
        }
        let (has_answer, of_peers) =
            join(answers(service), join_all(peers.iter().map(|(address, _)| answers(*address)))).await;
        let silent = peers
            .iter()
            .zip(of_peers)
            .filter(|(_, has_answer)| !has_answer)
            .map(|((_, node), _)| node.to_string());
        let earlier = std::mem::replace(&mut self.silent, silent.collect());
        let lasting = self.silent.iter().find(|node| earlier.contains(node));
        let shared = seen.node.and_then(shared_address_of);
        self.pod_network.show(
            Severity::Error,
            lasting.map(|node| format!("the pod of CoreDNS on {node} does not answer this node")),
            if shared.is_some() { shared_address::REMEDY } else { diagnosis::BETWEEN_NODES },
        );
        // If the service `kube-dns` does not exist, CoreDNS is disabled and no answer is expected.
        if has_answer || self.get(client, &format!("{SYSTEM}/services/kube-dns")).await?.is_none() {
            return Ok(());
        }
        let endpoints = self.get(client, &path).await.ok().flatten().unwrap_or_default();
        let reason = seen.reason_of_dns(&endpoints);
        Err(match shared.filter(|_| !peers.is_empty()) {
            Some(cause) => diagnosis::waiting(format!("{cause}: {}", reason.message), shared_address::REMEDY),
            None => reason,
        })
    }

    /// Writes this machine's problems to its Node's annotation, if they have changed. The next check repeats a failed write.
    async fn publish(&mut self, links: Option<&CheckLinks>) {
        let Some((client, node)) = self.found.take() else { return };
        let report = Report {
            program: links.map(|links| links.0),
            ..Report::of(report::all_problems(self.node.components.snapshot()))
        };
        if Report::in_object(&node).as_ref() != Some(&report) {
            let patch = Patch::Merge(
                json!({"metadata": {"annotations": {report::ANNOTATION: report.to_annotation()}}}),
            );
            let nodes = Api::<core::Node>::all(client);
            self.publish_failures
                .note(nodes.patch_metadata(self.node.name, &PatchParams::default(), &patch).await);
        }
    }

    /// Reads an object, or returns `None` if it does not exist. Also compares the reply's `Date` header with this machine's
    /// clock.
    async fn get(&self, client: &Client, path: &str) -> Result<Option<Value>, Failure> {
        let request = hyper::Request::get(path)
            .body(Body::empty())
            .map_err(|error| Failure::Refused(error.to_string()))?;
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

    fn report_system_pods(&self, pods: &[Value], conflicts: &BTreeMap<String, Reason>) {
        let reasons: Vec<_> = pods
            .iter()
            .filter_map(|pod| diagnosis::overdue(pod, self.started, Timestamp::now().as_second()))
            .map(|reason| with_port_conflict(reason, pods, conflicts))
            .collect();
        let messages: Vec<_> = reasons.iter().map(|reason| reason.message.as_str()).collect();
        match reasons.first() {
            Some(first) => self.system_pods.report(Severity::Error, messages.join("; "), &first.remedy),
            None => self.system_pods.resolve(),
        }
    }

    fn report_shortage(&self, node: &Value) {
        match diagnosis::shortage(node) {
            None => self.resources.resolve(),
            Some(resource) => {
                let message = format!(
                    "the node is short of {resource}, so pods are evicted and no new pods are scheduled on it"
                );
                self.resources.report(
                    Severity::Error,
                    message,
                    "free some of that resource, or move pods to other nodes",
                );
            }
        }
    }
}
