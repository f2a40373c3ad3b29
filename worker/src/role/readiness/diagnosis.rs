//! Derives from a node's Node object and system pods why the node is not ready, and what the remedy is.
//!
//! Does no I/O. Causes are reported before their effects. For example, if the pod network's image is missing, the missing image is
//! reported, and not the missing network.

use k8s_openapi::jiff::Timestamp;
use serde_json::Value;

use crate::role::api_client::Failure;

/// Values of the label `k8s-app` of the pods that a node's network needs.
const NETWORK_PODS: [&str; 3] = ["kube-proxy", "kube-router", "calico-node"];
const ID_DIGITS: usize = 64;
/// Label of the pods of `k0s check`.
pub const CHECK_LABEL: &str = "k0s.k0sproject.io/check";
/// Time allowed for a new system pod to become ready. The next constant is the time in which a pod that was ready must recover.
const STARTS_WITHIN_SECONDS: i64 = 120;
const RECOVERS_WITHIN_SECONDS: i64 = 20;
pub const BETWEEN_NODES: &str = "compare `ip route` on both nodes. Every firewall and network policy between the nodes must allow pod \
 traffic, BGP (port 179), and IP in IP or VXLAN. If a node's address has just changed, kube-router needs up to five minutes to use the \
 new address";
/// containerd's error text for a failure of the machine. No pod can cause this failure.
pub(super) const ROOT_NOT_MOUNTED: &str = "failed to mount rootfs";
pub(super) const LOCAL_DISK: &str = "put the node's data directory on a local disk or a volume with --data-dir, because containerd cannot mount containers on an overlay or NFS file system";
const DNS_POD: &str = "kube-dns";
const IMAGES: &str = "let this machine reach the registry (HTTPS_PROXY), or put an image bundle into the folder `images` in the data directory";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    pub message: String,
    pub remedy: String,
    /// True if a healthy start passes through this state.
    pub is_usual_at_start: bool,
}

/// Everything that is known about a node.
pub struct Seen<'a> {
    pub name: &'a str,
    /// The Node object, or `None` if it does not exist.
    pub node: Option<&'a Value>,
    /// The pods of `kube-system` on this node.
    pub pods: &'a [Value],
    pub boot_id: &'a str,
    /// The kubelet's error from its last attempt to create the sandbox of a pod.
    pub sandbox_error: Option<&'a str>,
}

pub(super) fn waiting(message: impl Into<String>, remedy: impl Into<String>) -> Reason {
    Reason { message: message.into(), remedy: remedy.into(), is_usual_at_start: true }
}

pub(super) fn failed(message: impl Into<String>, remedy: impl Into<String>) -> Reason {
    Reason { is_usual_at_start: false, ..waiting(message, remedy) }
}

impl From<Failure> for Reason {
    fn from(failure: Failure) -> Reason {
        Reason { is_usual_at_start: !failure.is_final(), ..waiting(failure.message(), failure.remedy()) }
    }
}

pub fn without_certificate() -> Reason {
    waiting(
        "the cluster has not issued this node's certificate",
        "look for a pending request with `k0s kubectl get csr` on a controller, and see `k0s status` on that controller",
    )
}

pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn condition<'a>(object: &'a Value, kind: &str) -> &'a Value {
    items(&object["status"]["conditions"]).find(|found| found["type"] == kind).unwrap_or(&Value::Null)
}

impl Seen<'_> {
    /// Returns the first reason why the node is not ready, without considering DNS.
    pub fn reason(&self) -> Option<Reason> {
        let Some(node) = self.node else {
            return Some(waiting(
                format!("the cluster has no node {}", self.name),
                "if the node was deleted, restart k0s to register it again. Otherwise, `k0s logs kubelet` says why the kubelet cannot \
                 register the node",
            ));
        };
        let ready = condition(node, "Ready");
        // After a reboot, the Node object keeps its old state for a while, so compare the boot id.
        if node["status"]["nodeInfo"]["bootID"] != self.boot_id || ready["status"] == "Unknown" {
            return Some(waiting(
                "this machine's kubelet does not report the node's state",
                "see `k0s logs kubelet`, and check that no other machine has the same host name",
            ));
        }
        self.missing_address(node)
            .or_else(|| self.missing_pod_range(node))
            .or_else(|| self.failing_pod(&NETWORK_PODS))
            .or_else(|| not_ready(ready))
            .or_else(|| {
                (condition(node, "DiskPressure")["status"] == "True").then(|| {
                    failed(
                        "the disk is so full that the kubelet takes no new pod",
                        "free some space; the kubelet takes pods again five minutes later",
                    )
                })
            })
    }

    fn missing_address(&self, node: &Value) -> Option<Reason> {
        if items(&node["spec"]["taints"])
            .any(|taint| taint["key"] == "node.cloudprovider.kubernetes.io/uninitialized")
        {
            return Some(waiting(
                "no cloud provider has initialized the node",
                "install the provider's controller, or start without --enable-cloud-provider",
            ));
        }
        let has_address =
            items(&node["status"]["addresses"]).any(|address| text(&address["type"]).ends_with("IP"));
        (!has_address).then(|| {
            waiting(
                "the node has no IP address",
                "give this machine an address and a default route, or check --node-ip",
            )
        })
    }

    /// kube-router exits on a node without a range of pod addresses.
    fn missing_pod_range(&self, node: &Value) -> Option<Reason> {
        let exits = |pod: &Value| {
            pod["metadata"]["labels"]["k8s-app"] == "kube-router"
                && is_unready(pod)
                && items(&pod["status"]["containerStatuses"])
                    .any(|state| state["restartCount"].as_u64() > Some(0))
        };
        (node["spec"]["podCIDR"].is_null() && self.pods.iter().any(exits)).then(|| {
            failed(
                "the cluster has given this node no range of pod addresses",
                "`k0s status` on a controller says whether spec.network.podCIDR is used up, or kube-controller-manager does not run",
            )
        })
    }

    /// Returns the reason why a pod of one of these programs is not ready. A failed pod takes precedence over a starting one.
    fn failing_pod(&self, programs: &[&str]) -> Option<Reason> {
        let is_failing =
            |pod: &&Value| programs.contains(&text(&pod["metadata"]["labels"]["k8s-app"])) && is_unready(pod);
        self.pods
            .iter()
            .filter(is_failing)
            .map(|pod| reason_of_pod(pod, self.sandbox_error))
            .min_by_key(|reason| reason.is_usual_at_start)
    }

    /// The reason why the cluster's DNS does not answer this node. `endpoints` are the endpoints of the DNS service.
    pub fn reason_of_dns(&self, endpoints: &Value) -> Reason {
        if items(&endpoints["subsets"]).any(|subset| items(&subset["addresses"]).next().is_some()) {
            return waiting(
                "CoreDNS runs, but does not answer this node",
                "check that kube-proxy runs, and that no firewall or network policy blocks traffic between nodes and pods",
            );
        }
        self.failing_pod(&[DNS_POD]).unwrap_or_else(|| {
            waiting(
                "no pod of CoreDNS is ready",
                "see `k0s kubectl -n kube-system describe pods -l k8s-app=kube-dns`",
            )
        })
    }
}

/// Converts a Kubernetes timestamp to seconds since the epoch.
pub fn seconds(time: &Value) -> Option<i64> {
    Some(text(time).parse::<Timestamp>().ok()?.as_second())
}

/// True for a pod that should be ready and is not.
pub fn is_unready(pod: &Value) -> bool {
    pod["metadata"]["deletionTimestamp"].is_null()
        && pod["metadata"]["labels"][CHECK_LABEL].is_null()
        && !["Failed", "Succeeded"].contains(&text(&pod["status"]["phase"]))
        && condition(pod, "Ready")["status"] != "True"
}

/// Returns the reason if a system pod has failed or has been unready for too long. `started` is the kubelet's start time.
pub(super) fn overdue(pod: &Value, started: i64, now: i64) -> Option<Reason> {
    let reason = is_unready(pod).then(|| reason_of_pod(pod, None))?;
    let begun = seconds(&pod["metadata"]["creationTimestamp"]).unwrap_or(now).max(started);
    let changed = seconds(&condition(pod, "Ready")["lastTransitionTime"]).unwrap_or(begun);
    let is_late = now - begun > STARTS_WITHIN_SECONDS && now - changed > RECOVERS_WITHIN_SECONDS;
    // Between two restarts a crashing container is not in `CrashLoopBackOff`, so check its restart count too.
    let keeps_exiting = items(&pod["status"]["containerStatuses"]).any(|container| {
        container["restartCount"].as_u64() > Some(1)
            && seconds(&container["lastState"]["terminated"]["startedAt"]) >= Some(started)
    });
    (is_late || keeps_exiting || !reason.is_usual_at_start).then_some(reason)
}

/// Returns a reason if the kubelet has not renewed its lease recently. The Node object cannot show this fault, because it keeps its
/// last state for a while, or for ever without kube-controller-manager. The lease's time comes from this machine's clock.
pub(super) fn stale_lease(lease: &Value, started: i64, now: i64) -> Option<Reason> {
    let oldest = now - lease["spec"]["leaseDurationSeconds"].as_i64().unwrap_or(0);
    let is_fresh = |renewed| renewed >= oldest && (renewed >= started || now < started);
    (!seconds(&lease["spec"]["renewTime"]).is_some_and(is_fresh)).then(|| {
        waiting(
            "the kubelet does not renew its lease",
            "see `k0s logs kubelet`, and `k0s status` on a controller",
        )
    })
}

pub(super) fn remedy_for_sandbox(error: &str) -> &'static str {
    let known = [
        ("failed to pull", IMAGES),
        (ROOT_NOT_MOUNTED, LOCAL_DISK),
        (
            "no IP addresses available",
            "remove pods from the node, or delete the files of pods that no longer exist from /var/lib/cni/networks",
        ),
        (
            "failed to setup network",
            "see the node's files in /etc/cni/net.d, or delete the network provider's pod on that node, so that the CNI plugins are installed again",
        ),
    ];
    known
        .into_iter()
        .find(|(sign, _)| error.contains(sign))
        .map_or("see `k0s sysinfo` and `k0s logs containerd` on the node", |(_, remedy)| remedy)
}

/// Explains why a pod in `kube-system` is not ready.
pub fn reason_of_pod(pod: &Value, sandbox_error: Option<&str>) -> Reason {
    let name = text(&pod["metadata"]["name"]);
    let status = &pod["status"];
    for container in items(&status["initContainerStatuses"]).chain(items(&status["containerStatuses"])) {
        let state = &container["state"]["waiting"];
        let last = &container["lastState"]["terminated"];
        let cannot_start = |message: &Value| {
            failed(
                format!("the pod {name} cannot start: {}", text(message)),
                "see `k0s sysinfo` and `k0s logs containerd`",
            )
        };
        match text(&state["reason"]) {
            "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName" => {
                return failed(
                    format!("the pod {name} cannot get its image {}", text(&container["image"])),
                    IMAGES,
                );
            }
            "CreateContainerError" | "CreateContainerConfigError" | "RunContainerError" => {
                return cannot_start(&state["message"]);
            }
            "CrashLoopBackOff" if last["reason"] == "StartError" => {
                return cannot_start(&last["message"]);
            }
            "CrashLoopBackOff" => {
                let remedy =
                    format!("see `k0s kubectl -n kube-system logs {name} -c {}`", text(&container["name"]));
                return failed(format!("the pod {name} keeps exiting"), remedy);
            }
            _ => {}
        }
    }
    match sandbox_error.filter(|_| condition(pod, "PodReadyToStartContainers")["status"] != "True") {
        Some(error) if error.contains("failed to pull") => {
            failed(format!("no pod can start: {error}"), IMAGES)
        }
        Some(error) => waiting(format!("the pod {name} cannot start: {error}"), remedy_for_sandbox(error)),
        None if condition(pod, "PodScheduled")["status"] == "False" => waiting(
            format!(
                "the pod {name} has no node, because it cannot be scheduled: {}",
                text(&condition(pod, "PodScheduled")["message"])
            ),
            "see `k0s kubectl describe nodes`",
        ),
        None => waiting(
            format!("the pod {name} is not ready"),
            format!("see `k0s kubectl -n kube-system describe pod {name}`"),
        ),
    }
}

pub fn not_ready(ready: &Value) -> Option<Reason> {
    match text(&ready["message"]) {
        _ if ready["status"] == "True" => None,
        message if message.contains("NetworkPluginNotReady") => Some(waiting(
            "the node has no pod network",
            "if a kube-router pod runs on this node, delete the pod, so that its file in /etc/cni/net.d is written again. If \
             spec.network.provider is custom, install a pod network",
        )),
        message => Some(waiting(format!("the kubelet is not ready: {message}"), "see `k0s logs kubelet`")),
    }
}

/// The resource that the node is short of, if the shortage makes the kubelet evict pods.
pub fn shortage(node: &Value) -> Option<&'static str> {
    let conditions =
        [("DiskPressure", "disk space"), ("MemoryPressure", "memory"), ("PIDPressure", "process ids")];
    conditions
        .into_iter()
        .find(|(kind, _)| condition(node, kind)["status"] == "True")
        .map(|(_, resource)| resource)
}

/// Extracts the error from a kubelet log line about a sandbox that could not be created. The pod's status lacks this error.
pub fn sandbox_error(line: &str) -> Option<String> {
    let line = Some(line).filter(|line| line.contains("\"CreatePodSandbox for pod failed\""))?;
    let error = line.split_once(" err=\"")?.1.rsplit_once("\" pod=")?.0;
    Some(without_ids(&error.replace("\\\"", "\"")))
}

/// Extracts the description from a runtime error and removes its ids, so that every attempt gives the same text.
pub fn without_ids(error: &str) -> String {
    let error = error.rsplit_once("desc = ").map_or(error, |(_, description)| description);
    let ids = error.split(|c: char| !c.is_ascii_hexdigit()).filter(|word| word.len() == ID_DIGITS);
    ids.fold(error.to_owned(), |error, id| error.replace(&format!(" \"{id}\""), "").replace(id, "ID"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(ready: &str, message: &str) -> Value {
        json!({"status": {
            "nodeInfo": {"bootID": "now"},
            "addresses": [{"type": "Hostname"}, {"type": "InternalIP"}],
            "conditions": [{"type": "Ready", "status": ready, "message": message}],
        }})
    }

    fn pod(program: &str, waiting: &str) -> Value {
        json!({"metadata": {"name": format!("{program}-x"), "labels": {"k8s-app": program}}, "status": {
            "containerStatuses": [{"name": "c", "image": "i:1", "state": {"waiting": {"reason": waiting}}}],
        }})
    }

    fn seen<'a>(node: &'a Value, pods: &'a [Value]) -> Seen<'a> {
        Seen { name: "box", node: Some(node), pods, boot_id: "now", sandbox_error: None }
    }

    #[test]
    fn a_node_is_ready_with_an_address_a_fresh_state_and_its_network_pods() {
        let message = |seen: Seen<'_>| seen.reason().map(|reason| reason.message).unwrap_or_default();
        let ready = node("True", "");
        assert_eq!(message(seen(&ready, &[pod("metrics-server", "CrashLoopBackOff")])), "");
        assert_eq!(message(Seen { node: None, ..seen(&ready, &[]) }), "the cluster has no node box");
        assert!(message(Seen { boot_id: "later", ..seen(&ready, &[]) }).contains("does not report"));
        assert_eq!(
            message(seen(&ready, &[pod("kube-router", "CrashLoopBackOff")])),
            "the pod kube-router-x keeps exiting"
        );
        let mut without_address = ready.clone();
        without_address["status"]["addresses"] = json!([{"type": "Hostname"}]);
        assert_eq!(message(seen(&without_address, &[])), "the node has no IP address");
    }

    #[test]
    fn the_cause_is_named_before_its_effects() {
        let node = node("False", "NetworkReady=false reason:NetworkPluginNotReady");
        assert_eq!(seen(&node, &[]).reason().unwrap().message, "the node has no pod network");
        let pods = [pod("kube-proxy", "ContainerCreating"), pod("kube-router", "ImagePullBackOff")];
        assert_eq!(
            seen(&node, &pods).reason(),
            Some(failed("the pod kube-router-x cannot get its image i:1", IMAGES))
        );

        let line = r#"E0102 1 kuberuntime_manager.go:71] "CreatePodSandbox for pod failed" err="rpc error: code = Unknown desc = failed to pull image \"pause\"" pod="kube-system/a""#;
        let error = sandbox_error(line);
        let seen = Seen { sandbox_error: error.as_deref(), ..seen(&node, &pods[..1]) };
        assert_eq!(seen.reason(), Some(failed("no pod can start: failed to pull image \"pause\"", IMAGES)));
    }

    #[test]
    fn a_missing_pod_range_is_named_instead_of_the_exits_of_kube_router() {
        let mut node = node("True", "");
        let mut pods = [pod("kube-router", "CrashLoopBackOff")];
        pods[0]["status"]["containerStatuses"][0]["restartCount"] = 1.into();
        assert!(seen(&node, &pods).reason().unwrap().remedy.contains("spec.network.podCIDR"));
        node["spec"] = json!({"podCIDR": "10.244.1.0/24"});
        assert!(seen(&node, &pods).reason().unwrap().message.contains("keeps exiting"));
    }

    #[test]
    fn running_dns_is_distinguished_from_dns_that_is_down() {
        let node = node("True", "");
        let pods = [pod("kube-dns", "CrashLoopBackOff")];
        let running = json!({"subsets": [{"addresses": [{"ip": "10.244.1.2"}]}]});
        assert!(seen(&node, &pods).reason_of_dns(&running).remedy.contains("firewall"));
        assert!(seen(&node, &pods).reason_of_dns(&Value::Null).message.contains("kube-dns-x keeps exiting"));
        assert_eq!(seen(&node, &[]).reason_of_dns(&Value::Null).message, "no pod of CoreDNS is ready");
    }

    #[test]
    fn a_lease_counts_if_this_kubelet_has_renewed_it_lately() {
        let lease = json!({"spec": {"leaseDurationSeconds": 40, "renewTime": "1970-01-01T00:01:40.5Z"}});
        // The last of these cases simulates a clock that was set back.
        for (started, now, is_stale) in
            [(50, 140, false), (50, 141, true), (101, 102, true), (900, 105, false)]
        {
            assert_eq!(stale_lease(&lease, started, now).is_some(), is_stale, "{started} {now}");
        }
        assert!(stale_lease(&Value::Null, 0, 1).is_some());
    }

    #[test]
    fn a_system_pod_has_time_to_start_unless_it_has_failed() {
        let mut starting = pod("metrics-server", "ContainerCreating");
        starting["metadata"]["creationTimestamp"] = "1970-01-01T00:00:00Z".into();
        assert_eq!(
            [(0, 100), (0, 200), (150, 200)].map(|(started, now)| overdue(&starting, started, now).is_some()),
            [false, true, false]
        );
        assert!(overdue(&pod("metrics-server", "CrashLoopBackOff"), 0, 1).is_some());
    }
}
