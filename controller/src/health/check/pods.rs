//! Starts the pods of a check, and diagnoses why a pod does not run.
//!
//! A pod uses the `pause` image, which every node has, and runs its node's own k0s binary from a host mount. If the node's
//! release does not support that, the pod runs `pause`.

use std::collections::BTreeMap;

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::ListParams;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use worker::role::readiness::diagnosis::{self, condition, items, seconds, text};
use worker::status::report::{LINKS, Linking, Report};

use super::api::document;
use super::{AGAIN_AFTER, Check, Fault, SERVERS_BY, clocks, in_pod, name};
use crate::operation::probe::Probe;
use crate::os::failure_log::FailureLog;
use crate::plan::KUBE_SCHEDULER;

const SYSTEM_IMAGES: &str = "k0s.k0sproject.io/system-images";
const OWN_PAUSE: &str = "k0s-rs.invalid/pause:";

/// A running server pod, and its node.
pub struct Server {
    pub node: Value,
    pub pod: Value,
    /// How the node's k0s binary is linked, or `None` if the pod runs `pause`.
    pub program: Option<Linking>,
}

/// Returns the command line that starts k0s in a pod.
pub fn command(program: Linking) -> Vec<&'static str> {
    match program {
        Linking::Static => vec!["/k0s/program"],
        Linking::Dynamic => vec!["/k0s/loader", "--library-path", "/k0s/libraries", "/k0s/program"],
    }
}

pub fn container_state(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]["state"]
}

/// Makes a pod run `k0s check-pod`.
pub fn run_k0s(spec: &mut Value, program: Linking, arguments: Vec<String>) {
    let links = [("program", "File"), ("loader", "File"), ("libraries", "Directory")];
    let links = &links[..if program == Linking::Static { 1 } else { 3 }];
    spec["volumes"] = links.iter().map(|(name, kind)| json!({"name": name, "hostPath": {"path": format!("{LINKS}/{name}"), "type": kind}})).collect();
    let mounts: Value = links
        .iter()
        .map(|(name, _)| json!({"name": name, "mountPath": format!("/k0s/{name}"), "readOnly": true}))
        .collect();
    json_patch::merge(
        &mut spec["containers"][0],
        &json!({
            "command": ([command(program), vec![in_pod::COMMAND]].concat()),
            "args": arguments,
            "volumeMounts": mounts,
            // Run as root, because other users may not be allowed to run the binary. Use `spc_t`, because SELinux does not let
            // confined containers access the host's files.
            "securityContext": {"runAsUser": 0, "runAsNonRoot": null, "capabilities": {"add": ["DAC_OVERRIDE"]}, "seLinuxOptions": {"type": "spc_t"}},
        }),
    );
}

impl Check<'_> {
    /// A pod that runs `pause`, and that the strictest Pod Security level allows.
    pub(super) fn pod_spec(&self, node: &Value) -> Value {
        let (image, pull_policy) = self.image(node);
        json!({
            "restartPolicy": "Never",
            "activeDeadlineSeconds": self.objects.limit_seconds,
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "tolerations": [{"operator": "Exists"}],
            "containers": [{
                "name": "check",
                "image": image,
                "imagePullPolicy": pull_policy,
                "terminationMessagePolicy": "FallbackToLogsOnError",
                "securityContext": {
                    "runAsUser": 65535,
                    "runAsNonRoot": true,
                    "allowPrivilegeEscalation": false,
                    "readOnlyRootFilesystem": true,
                    "capabilities": {"drop": ["ALL"]},
                    "seccompProfile": {"type": "RuntimeDefault"},
                },
            }],
        })
    }

    /// Returns the image and its pull policy. An image name that comes from the Node object is never pulled.
    fn image(&self, node: &Value) -> (String, &'static str) {
        let images = &self.options.config.spec.images;
        let configured = images.reference(&images.pause);
        let stored = || items(&node["status"]["images"]).flat_map(|image| items(&image["names"])).map(text);
        let own = text(&node["metadata"]["annotations"][SYSTEM_IMAGES])
            .split(',')
            .find(|name| name.starts_with(OWN_PAUSE));
        let is_pulled =
            images.default_pull_policy.as_str() == "Always" || stored().any(|name| name == configured);
        match own.or_else(|| stored().find(|name| name.contains("/pause:"))).filter(|_| !is_pulled) {
            Some(name) => (name.to_owned(), "Never"),
            None => (configured, "IfNotPresent"),
        }
    }

    pub(super) async fn start_servers(&self, nodes: &[Value]) -> Vec<Server> {
        let before = Timestamp::now().as_second();
        let has_scheduler = self.runs(KUBE_SCHEDULER).await;
        let mut wanted = Vec::new();
        for node in nodes {
            match condition(node, "Ready")["status"] == "Unknown" {
                true => self.outcomes.add(Probe::Pod, name(node), Err(silent_kubelet())),
                false => wanted.push((node, Report::in_object(node).and_then(|report| report.program))),
            }
        }
        let mut servers = Vec::new();
        while !wanted.is_empty() {
            let pods = wanted
                .iter()
                .map(|(node, program)| (*node, self.server(node, *program, has_scheduler)))
                .collect();
            let started = self.run_pods(pods, "Running", SERVERS_BY).await;
            for ((node, program), pod) in std::mem::take(&mut wanted).into_iter().zip(started) {
                match pod {
                    Ok(pod) => servers.push(Server { node: node.clone(), pod, program }),
                    // The Node's annotation says that the node's k0s binary can run in a pod. That may be false, because a rollback to an
                    // earlier release leaves the annotation in place. Retry with the `pause` program.
                    Err(fault)
                        if program.is_some()
                            && [LINKS, in_pod::COMMAND].iter().any(|sign| fault.cause.contains(sign)) =>
                    {
                        wanted.push((node, None))
                    }
                    Err(fault) if self.covers(name(node)) => {
                        self.outcomes.add(Probe::Pod, name(node), Err(fault))
                    }
                    Err(_) => self.outcomes.skip(
                        Probe::PodToPod,
                        name(node),
                        "no test pod has started on this node",
                    ),
                }
            }
        }
        for Server { node, pod, .. } in servers.iter().filter(|server| self.covers(name(&server.node))) {
            self.outcomes.add(Probe::Pod, name(node), Ok(()));
            clocks::compare(name(node), seconds(&pod["status"]["startTime"]), before, &self.outcomes);
        }
        servers
    }

    fn server(&self, node: &Value, program: Option<Linking>, has_scheduler: bool) -> Value {
        let mut spec = self.pod_spec(node);
        if has_scheduler {
            let terms = json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name(node)]}]}]);
            spec["affinity"] = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}});
        } else {
            spec["nodeName"] = name(node).into();
        }
        let Some(program) = program else { return self.pod("pause", spec) };
        run_k0s(&mut spec, program, Vec::new());
        spec["containers"][0]["ports"] =
            json!([{"containerPort": in_pod::PORT, "hostPort": self.objects.host_port}]);
        self.pod("server", spec)
    }

    pub(super) fn pod(&self, role: &str, spec: Value) -> Value {
        self.objects.owned(&format!("{}-{role}-{:08x}", self.objects.name, rand::random::<u32>()), role, spec)
    }

    /// Creates the pod. The pod normally has no resource requests or limits, so that it fits on a full node. They are added only
    /// if a quota demands them.
    async fn create_pod(&self, mut pod: Value) -> Result<Value, Fault> {
        let pods = self.api.system::<Pod>();
        match pods.create(&pod).await {
            Err(fault) if fault.cause.contains("must specify") => {}
            created => return created.map(document),
        }
        pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"cpu": "500m", "memory": "128Mi"}});
        pods.create(&pod).await.map(document)
    }

    /// Creates each node's pod, and waits until the pod has reached `phase` or has failed, or until this stage of the check ends.
    pub(super) async fn run_pods(
        &self,
        pods: Vec<(&Value, Value)>,
        phase: &str,
        by: u32,
    ) -> Vec<Result<Value, Fault>> {
        let mut found = join_all(pods.iter().map(|(_, pod)| self.create_pod(pod.clone()))).await;
        let mut warnings = Vec::new();
        // For a client pod, look at the state of the container, which ends a second or two before the pod does.
        let has_phase = |pod: &Value| match phase {
            "Running" => pod["status"]["phase"] == phase && pod["status"]["podIP"].is_string(),
            _ => container_state(pod)["terminated"]["exitCode"] == 0,
        };
        let is_awaited = |pod: &Value, warnings: &[Event]| {
            !has_phase(pod)
                && pod["status"]["phase"] != "Failed"
                && !warning(warnings, pod, "FailedMount").is_some_and(|message| message.contains(LINKS))
        };
        let mut failures = FailureLog::new("cannot list the test pods");
        while found.iter().flatten().any(|pod| is_awaited(pod, &warnings)) && Instant::now() < self.by(by) {
            sleep(AGAIN_AFTER).await;
            let listed = self.api.system::<Pod>().list(self.objects.pods(), document).await;
            let Some(listed) = failures.note(listed.map_err(|fault| fault.cause)) else { continue };
            let mut listed: BTreeMap<_, _> =
                listed.into_iter().map(|pod| (name(&pod).to_owned(), pod)).collect();
            for pod in found.iter_mut().flatten() {
                *pod = listed.remove(name(pod)).unwrap_or(pod.take());
            }
            let selection = ListParams::default().fields("type=Warning");
            warnings = self.objects.events(&self.api, selection).await.unwrap_or(warnings);
        }
        let judge = |(pod, (node, _)): (Result<Value, Fault>, (&Value, Value))| {
            pod.and_then(|pod| if has_phase(&pod) { Ok(pod) } else { Err(diagnose(node, &pod, &warnings)) })
        };
        found.into_iter().zip(pods).map(judge).collect()
    }
}

fn warning<'a>(events: &'a [Event], pod: &Value, reason: &str) -> Option<&'a str> {
    let event = events.iter().rfind(|event| {
        event.involved_object.name.as_deref() == Some(name(pod))
            && event.reason.as_ref().is_some_and(|found| found.starts_with(reason))
    })?;
    event.message.as_deref()
}

fn silent_kubelet() -> Fault {
    Fault::new(
        "the node's kubelet does not answer: its machine is off, hangs, or cannot reach the API",
        "run `k0s status` on that machine, or delete the node if it is gone for good",
    )
}

fn diagnose(node: &Value, pod: &Value, warnings: &[Event]) -> Fault {
    const LOGS: &str = "see `k0s status`, `k0s logs kubelet` and `k0s logs containerd` on the node";
    let status = &pod["status"];
    let ended = &container_state(pod)["terminated"];
    let sandbox = warning(warnings, pod, "FailedCreatePodSandBox").map(diagnosis::without_ids);
    let known = diagnosis::reason_of_pod(pod, sandbox.as_deref());
    if condition(pod, "PodScheduled").is_null() && pod["spec"]["nodeName"].is_null() {
        Fault::new(
            "kube-scheduler has not scheduled the pod",
            "see `k0s status` and `k0s logs kube-scheduler` on the controllers",
        )
    } else if let Some(message) = status["message"].as_str() {
        Fault::new(format!("the kubelet refuses the pod: {message}"), "see `k0s kubectl describe node`")
    } else if ended.is_object() {
        Fault::new(
            format!(
                "the pod has exited with status {} ({}): {}",
                ended["exitCode"],
                text(&ended["reason"]),
                text(&ended["message"]).trim()
            ),
            LOGS,
        )
    } else if !known.is_usual_at_start || sandbox.is_some() || pod["spec"]["nodeName"].is_null() {
        Fault::new(known.message.replace(&format!(" {}", name(pod)), ""), known.remedy)
    } else if let Some(reason) = diagnosis::not_ready(condition(node, "Ready")) {
        reason.into()
    } else if let Some(message) =
        warning(warnings, pod, "Failed").or(warning(warnings, pod, "NetworkNotReady"))
    {
        Fault::new(format!("the pod cannot start: {message}"), LOGS)
    } else if status["startTime"].is_null() {
        silent_kubelet()
    } else {
        Fault::new(
            "the container runtime has not run the pod in time",
            format!("{LOGS}; a slow machine needs a longer --timeout"),
        )
    }
}
