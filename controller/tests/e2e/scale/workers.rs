//! Simulated workers. They write the objects and annotations that real ones write, but run no pods and download nothing.
//!
//! Apart from the first list of each watch they read nothing, so all reads that the API server counts are the controller's.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::try_join_all;
use futures::{StreamExt, stream};
use hyper::Request;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams, PostParams};
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{Config, watch_object, watcher};
use kube::{Api, Client, Resource, ResourceExt};
use rcgen::{CertificateParams, DnType, KeyPair};
use serde::de::DeserializeOwned;
use serde_json::{Value, from_value, json};
use tokio::sync::watch;

const SYSTEM: &str = "kube-system";
const IN_FLIGHT_MAX: usize = 32;
const SIGNAL: &str = "k0sproject.io/autopilot-signal-data";
const RELEASE: &str = "k0s.k0sproject.io/release";
const CHECK_REQUEST: &str = "k0s.k0sproject.io/check-request";
const CHECK_ANSWER: &str = "k0s.k0sproject.io/check-answer";

pub struct Workers {
    pub client: Client,
    /// While this is false, no worker answers the upgrade request (signal) of a Plan.
    pub answers: watch::Sender<bool>,
    /// The names of the workers or pods that have reached each step, such as `approved`.
    reached: Mutex<BTreeMap<&'static str, BTreeSet<String>>>,
    /// The number of upgrades that the workers have begun.
    pub upgrades_begun: AtomicUsize,
}

/// A name with the most characters that a host name may have.
pub fn name(number: usize) -> String {
    format!("worker-{number:056}")
}

impl Workers {
    pub fn new(client: Client) -> Workers {
        Workers {
            client,
            answers: watch::Sender::new(false),
            reached: Mutex::default(),
            upgrades_begun: AtomicUsize::new(0),
        }
    }

    /// The number of workers that have reached this step.
    pub fn count(&self, step: &str) -> usize {
        self.reached.lock().unwrap().get(step).map_or(0, BTreeSet::len)
    }

    /// A number that grows whenever a worker or a pod reaches a step.
    pub fn progress(&self) -> usize {
        self.reached.lock().unwrap().values().map(BTreeSet::len).sum()
    }

    fn reach(&self, step: &'static str, name: &str) {
        self.reached.lock().unwrap().entry(step).or_default().insert(name.to_owned());
    }

    /// Reacts to changes in the cluster until the future is dropped.
    pub async fn run(&self) {
        let client = &self.client;
        let new_pods = Config::default().fields("status.phase=Pending,spec.nodeName!=");
        let signalled = Config::default().labels("autopilot.k0sproject.io/signalled");
        let certificates = Config::default().fields("metadata.name=k0s-certificates");
        tokio::join!(
            follow(Api::all(client.clone()), Config::default(), |request| self.note_approval(request)),
            follow(Api::namespaced(client.clone(), SYSTEM), new_pods, |pod| self.start_pod(pod)),
            follow(Api::all(client.clone()), signalled, |node| self.obey(node)),
            follow(Api::namespaced(client.clone(), SYSTEM), certificates, |map| self.take_turn(map)),
        );
    }

    /// All workers ask for their first certificate at once, with one token.
    pub async fn ask_to_join(&self, workers: usize) {
        let ask = async |number| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, format!("system:node:{}", name(number)));
            params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
            let pem = params.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
            let spec = json!({
                "request": k8s_openapi::ByteString(pem.into_bytes()),
                "signerName": "kubernetes.io/kube-apiserver-client-kubelet",
                "usages": ["digital signature", "client auth"],
            });
            let request = Request::post("/apis/certificates.k8s.io/v1/certificatesigningrequests")
                .header("Content-Type", "application/json")
                .header("Impersonate-User", "system:bootstrap:abcdef")
                .header("Impersonate-Group", "system:bootstrappers")
                .body(json!({"metadata": {"name": name(number)}, "spec": spec}).to_string().into_bytes());
            self.client.request_text(request.unwrap()).await.unwrap();
        };
        stream::iter(0..workers).for_each_concurrent(IN_FLIGHT_MAX, ask).await;
    }

    /// Registers the Nodes, each with 25 images and three system pods.
    pub async fn register(&self, workers: usize, release: &str, kubelet_port: u16) {
        let register = async |number| {
            let image =
                |n| json!({"names": [format!("registry.example/app-{n}@sha256:{n:064}")], "sizeBytes": 1});
            let node = json!({
                "metadata": {
                    "name": name(number),
                    "labels": {"kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"},
                    "annotations": {
                        RELEASE: json!({"runs": release}).to_string(),
                        "k0s.k0sproject.io/system-images": "",
                        "k0s.k0sproject.io/status": json!({"problems": [], "program": "Static"}).to_string(),
                    },
                },
                "status": {
                    "conditions": [{"type": "Ready", "status": "True"}],
                    // k0s would report an internal address that several nodes share.
                    "addresses": [{"type": "ExternalIP", "address": super::ADDRESS}],
                    "daemonEndpoints": {"kubeletEndpoint": {"Port": kubelet_port}},
                    "declaredFeatures": ["ExtendWebSocketsToKubelet"],
                    "images": Vec::from_iter((0..25).map(image)),
                },
            });
            let nodes = Api::<Node>::all(self.client.clone());
            let node = nodes.create(&PostParams::default(), &from_value(node).unwrap()).await.unwrap();
            for program in ["proxy", "router", "agent"] {
                let pod = json!({
                    "metadata": {"name": format!("{program}-{number}"), "ownerReferences": [node.owner_ref(&())]},
                    "spec": {"nodeName": name(number), "containers": [{"name": program, "image": "registry.example/system:1"}]},
                });
                let pods = Api::<Pod>::namespaced(self.client.clone(), SYSTEM);
                pods.create(&PostParams::default(), &from_value(pod).unwrap()).await.unwrap();
            }
        };
        stream::iter(0..workers).for_each_concurrent(IN_FLIGHT_MAX, register).await;
    }

    async fn note_approval(&self, request: CertificateSigningRequest) -> kube::Result<()> {
        let mut conditions = request.status.iter().flat_map(|status| status.conditions.iter().flatten());
        if conditions.any(|condition| condition.type_ == "Approved") {
            self.reach("approved", &request.name_any());
        }
        Ok(())
    }

    /// Reports a pod as running. A client pod of `k0s check` ends at once, and all its probes pass.
    async fn start_pod(&self, pod: Pod) -> kube::Result<()> {
        let now = Timestamp::now().to_string();
        let is_client = pod.labels().get("app.kubernetes.io/component").is_some_and(|role| role == "client");
        let (phase, state) = match is_client {
            true => ("Succeeded", json!({"terminated": {"exitCode": 0, "message": "ok\n".repeat(40)}})),
            false => ("Running", json!({"running": {"startedAt": now}})),
        };
        let container = &pod.spec.as_ref().unwrap().containers[0];
        let status = json!({"status": {
            "phase": phase, "startTime": now, "hostIP": "127.0.0.1", "podIP": "10.244.0.2",
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": container.name, "image": container.image, "state": state}],
        }});
        let pods = Api::<Pod>::namespaced(self.client.clone(), SYSTEM);
        pods.patch_status(&pod.name_any(), &PatchParams::default(), &Patch::Merge(status)).await?;
        self.reach("pod", &pod.name_any());
        Ok(())
    }

    /// Takes the next step of an upgrade. The simulated new release always passes its trial, whatever the controller's check finds.
    async fn obey(&self, node: Node) -> kube::Result<()> {
        self.reach("signalled", &node.name_any());
        self.answers.subscribe().wait_for(|answers| *answers).await.unwrap();
        let mut signal: Value = serde_json::from_str(&node.annotations()[SIGNAL]).unwrap();
        let release = signal["command"]["k0supdate"]["version"].clone();
        let (phase, mut metadata) = match signal["status"]["status"].as_str() {
            None => ("Cordoning", json!({"annotations": {}})),
            Some("ApplyingUpdate") => {
                self.reach("restarted", &node.name_any());
                let request = json!({"number": 1}).to_string();
                (
                    "Restart",
                    json!({"labels": {CHECK_REQUEST: "true"}, "annotations": {CHECK_REQUEST: request}}),
                )
            }
            Some("Restart") if node.annotations().contains_key(CHECK_ANSWER) => {
                self.reach("upgraded", &node.name_any());
                let runs = json!({"runs": release}).to_string();
                let annotations = json!({CHECK_REQUEST: null, CHECK_ANSWER: null, RELEASE: runs});
                ("UnCordoning", json!({"labels": {CHECK_REQUEST: null}, "annotations": annotations}))
            }
            Some(_) => return Ok(()),
        };
        signal["status"] = json!({"status": phase, "message": release});
        metadata["annotations"][SIGNAL] = signal.to_string().into();
        metadata["resourceVersion"] = node.resource_version().into();
        self.patch_node(&node.name_any(), metadata).await?;
        self.upgrades_begun.fetch_add(usize::from(phase == "Cordoning"), Ordering::Relaxed);
        Ok(())
    }

    /// Asks the controller to check one worker, as a worker on trial does. Returns the failures that the check has found.
    pub async fn ask_for_check(&self, number: usize) -> Value {
        let name = name(number);
        let set = |request: Value| {
            let label = request.as_str().map(|_| "true");
            json!({"labels": {CHECK_REQUEST: label}, "annotations": {CHECK_REQUEST: request, CHECK_ANSWER: null}})
        };
        self.patch_node(&name, set(json!({"number": 1}).to_string().into())).await.unwrap();
        let mut versions = pin!(watch_object(Api::<Node>::all(self.client.clone()), &name));
        let answer = loop {
            let node = versions.next().await.unwrap().unwrap().unwrap();
            if let Some(answer) = node.annotations().get(CHECK_ANSWER) {
                break serde_json::from_str::<Value>(answer).unwrap();
            }
        };
        self.patch_node(&name, set(Value::Null)).await.unwrap();
        answer["failed"].clone()
    }

    /// Reports, for each node that the ConfigMap lists, that the node has completed the rotation's current step.
    async fn take_turn(&self, map: ConfigMap) -> kube::Result<()> {
        let data = map.data.unwrap_or_default();
        let renew = async |node: &str| {
            self.patch_node(node, json!({"annotations": {"k0s.k0sproject.io/certificates": data["step"]}}))
                .await?;
            self.reach("renewed", node);
            Ok(())
        };
        let nodes = data.get("nodes").into_iter().flat_map(|nodes| nodes.split_terminator(','));
        try_join_all(nodes.map(renew)).await.map(drop)
    }

    async fn patch_node(&self, name: &str, metadata: Value) -> kube::Result<()> {
        let patch = Patch::Merge(json!({"metadata": metadata}));
        Api::<Node>::all(self.client.clone())
            .patch_metadata(name, &PatchParams::default(), &patch)
            .await
            .map(drop)
    }
}

/// Calls `react` for each new version of an object. Retries the call while the API server is down, as it is during a rotation.
async fn follow<K, F>(api: Api<K>, selection: Config, react: impl Fn(K) -> F)
where
    K: Resource + Clone + DeserializeOwned + std::fmt::Debug + Send + 'static,
    F: Future<Output = kube::Result<()>>,
{
    let react = &react;
    let objects =
        watcher(api, selection).default_backoff().applied_objects().filter_map(async |object| object.ok());
    let handle = |object: K| async move {
        let attempt = async || match react(object.clone()).await {
            Ok(()) => Some(()),
            // The object was deleted, or the watch will deliver a newer version.
            Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Some(()),
            Err(kube::Error::Api(status)) if status.code < 500 => panic!("{}", status.message),
            Err(_) => None,
        };
        testkit::wait::until_async("a worker's write", attempt).await;
    };
    objects.for_each_concurrent(IN_FLIGHT_MAX, handle).await;
}
