//! The configuration of workers: a ConfigMap for each worker profile and Kubernetes release, which nodes may read.
//!
//! Invariant: the list of API servers in a ConfigMap is never empty, because a worker could not recover from that. Controllers
//! of different releases run side by side during an upgrade, so each release has its own ConfigMaps, and its own lease that
//! decides which controller writes them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use kube::api::{ApiResource, DynamicObject};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::cluster::context::{Context, SYSTEM};
use crate::cluster::leases::WORKER_CONFIG;
use crate::cluster::manifests::Content;
use crate::cluster::manifests::applier::{Applier, summary};
use crate::cluster::objects::{self, CHECKSUM, Manifest, STACK};
use crate::config::release::Kubernetes;
use crate::config::{K0sConfig, Provider};
use crate::kubernetes::api_servers;
use crate::kubernetes::reconcile::{Cache, Decision, Failure, Memory, Part, Subject, Watches, all, named};
use crate::plan::CIPHER_SUITES;

/// Name of the ConfigMap with the cluster's CAs, which nodes watch.
pub const OF_NODES: &str = "k0s-certificates";
/// Key in a worker profile. It tells a worker that the controllers can run `k0s check` to test the worker after its upgrade.
pub const OFFERED: &str = "checksNodes";
const COMPONENT: &str = "worker-config";
const SUBJECT: &str = "worker configuration";

/// Returns the minor releases whose workers this controller configures. One is the release that this k0s binary was built for,
/// because workers with the same binary ask for it. The other is the release of the running API server.
pub fn minors(running: Option<Kubernetes>) -> BTreeSet<u32> {
    [Kubernetes::default().minor, running.unwrap_or_default().minor].into()
}

/// Name of the lease whose holder writes the configuration.
pub fn lease(minor: u32) -> String {
    format!("{WORKER_CONFIG}{minor}")
}

/// Updates the ConfigMaps when the configuration or the list of API servers changes. They are applied as a stack, so a user's
/// edits last until such a change.
pub struct WorkerConfig {
    cx: Context,
    minor: u32,
    endpoints: Cache<Vec<String>>,
    /// The last non-empty list of API server addresses.
    api_servers: Memory<Vec<String>>,
    /// The checksums of the stack's existing objects, with one cache for each kind.
    checksums: [Cache<String>; 3],
}

#[derive(Default)]
pub struct Facts {
    config: K0sConfig,
    /// The address of the cluster's DNS server. If it is `None`, the address is derived from `serviceCIDR`.
    dns: Option<IpAddr>,
    minor: u32,
    api_servers: Vec<String>,
    has_konnectivity: bool,
    accepts_upgrades: bool,
    has_cloud_provider: bool,
    checksums: BTreeSet<String>,
}

fn kinds() -> [ApiResource; 3] {
    [
        ApiResource::erase::<ConfigMap>(&()),
        ApiResource::erase::<Role>(&()),
        ApiResource::erase::<RoleBinding>(&()),
    ]
}

impl WorkerConfig {
    pub fn new(cx: Context, watches: &mut Watches, minor: u32) -> WorkerConfig {
        watches.value(&cx.desired);
        let endpoints = watches.cache(cx.within("default"), named("kubernetes"), |endpoints| {
            Some(api_servers::addresses(&endpoints))
        });
        let checksums = kinds().map(|kind| {
            let objects = Api::<DynamicObject>::namespaced_with(cx.client.clone(), SYSTEM, &kind);
            watches.cache(objects, all().labels(&format!("{STACK}={}", lease(minor))), |object| {
                object.annotations().get(CHECKSUM).cloned()
            })
        });
        WorkerConfig { cx, minor, endpoints, api_servers: Memory::default(), checksums }
    }
}

impl Part for WorkerConfig {
    type Facts = Facts;
    type Step = Vec<Manifest>;

    fn subject(&self) -> Subject {
        Subject::error(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        if let Some(found) = self.endpoints.only()?.filter(|found| !found.is_empty()) {
            *self.api_servers.get() = found;
        }
        let mut checksums = BTreeSet::new();
        for of_kind in &self.checksums {
            checksums.extend(of_kind.read()?.into_values());
        }
        let config = self.cx.desired.borrow().of_objects().ok_or(Failure::Unknown)?;
        Ok(Facts {
            dns: Some(crate::cluster::configuration::dns_address::of(&self.cx, &config).await?),
            config,
            minor: self.minor,
            api_servers: self.api_servers.get().clone(),
            has_konnectivity: self.cx.settings.has_konnectivity,
            has_cloud_provider: self.cx.settings.cloud_provider_period.is_some(),
            accepts_upgrades: !self.cx.settings.disables("autopilot"),
            checksums,
        })
    }

    fn decide(facts: Facts, decision: &mut Decision<Vec<Manifest>>) {
        let mut objects =
            objects(&facts.config, facts.dns, &facts.api_servers, facts.has_konnectivity, facts.minor);
        for data in objects.iter_mut().filter_map(|object| object.get_mut("data")) {
            data[OFFERED] = "true".into();
            if facts.has_cloud_provider {
                data["k0sCloudProvider"] = "true".into();
            }
            if facts.accepts_upgrades {
                data["acceptsUpgrades"] = "true".into();
            }
        }
        objects.extend(crate::cluster::images::registries::rights(&format!(
            "system:nodes:registries-1.{}",
            facts.minor
        )));
        let manifests = Content::built_in(&lease(facts.minor), objects).manifests;
        let wanted: BTreeSet<_> = manifests.iter().map(|manifest| manifest.checksum.clone()).collect();
        if !facts.api_servers.is_empty() && wanted != facts.checksums {
            decision.step(Subject::error(SUBJECT), manifests).edition(wanted);
        }
    }

    async fn act(&self, manifests: &Vec<Manifest>) -> Result<(), Failure> {
        let applier = Applier::new(self.cx.client.clone());
        let stack = lease(self.minor);
        applier.ledger().declare(&stack, manifests);
        summary(&applier.apply(&stack, manifests).await)?;
        for kind in kinds() {
            applier.list(&kind).await?;
        }
        summary(&applier.prune(&stack).await.errors)
    }
}

fn objects(
    config: &K0sConfig,
    dns: Option<IpAddr>,
    api_servers: &[String],
    has_konnectivity: bool,
    minor: u32,
) -> Vec<Value> {
    let profiles = profiles(config, dns);
    let name = |profile: &str| format!("{COMPONENT}-{profile}-1.{minor}");
    let role = format!("system:bootstrappers:{COMPONENT}-1.{minor}");
    let metadata =
        json!({"name": role, "namespace": "kube-system", "labels": objects::common_labels(COMPONENT)});
    let names: Vec<String> = profiles.keys().map(|profile| name(profile)).collect();
    let group =
        |group: &str| json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": group});
    let mut objects = vec![
        json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "Role",
            "metadata": metadata,
            "rules": [{
                "apiGroups": [""],
                "resources": ["configmaps"],
                "resourceNames": names,
                "verbs": ["get", "list", "watch"],
            }, {
                "apiGroups": [""],
                "resources": ["configmaps"],
                "resourceNames": [OF_NODES],
                "verbs": ["get", "list", "watch"],
            }],
        }),
        json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "RoleBinding",
            "metadata": metadata,
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": role},
            "subjects": [group("system:bootstrappers"), group("system:nodes")],
        }),
    ];
    for (profile, settings) in profiles {
        let mut labels = objects::common_labels(COMPONENT);
        labels.insert("k0s.k0sproject.io/worker-profile", profile.clone());
        objects.push(json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": name(&profile), "namespace": "kube-system", "labels": labels},
            "data": data(config, api_servers, has_konnectivity, &settings),
        }));
    }
    objects
}

/// Settings that differ between profiles.
struct Profile {
    kubelet: Value,
    pause_image: Value,
}

fn profiles(config: &K0sConfig, dns: Option<IpAddr>) -> BTreeMap<String, Profile> {
    let images = &config.spec.images;
    let linux = || Profile {
        kubelet: kubelet_configuration(config, dns),
        pause_image: json!({"image": images.name(&images.pause), "version": images.pause.version}),
    };
    let mut windows = linux();
    let pause = &images.windows.pause;
    windows.pause_image = json!({"image": images.name(pause), "version": pause.version});
    let without_cgroups = json!({"cgroupsPerQOS": false, "kubeReservedCgroup": null, "kubeletCgroups": null});
    json_patch::merge(&mut windows.kubelet, &without_cgroups);
    let mut profiles =
        BTreeMap::from([("default".to_owned(), linux()), ("default-windows".to_owned(), windows)]);
    for profile in &config.spec.worker_profiles {
        // A profile that the user has defined overrides the defaults, or the built-in profile of the same name.
        let settings = profiles.entry(profile.name.clone()).or_insert_with(linux);
        if profile.values.is_object() {
            json_patch::merge(&mut settings.kubelet, &profile.values);
        }
    }
    profiles
}

fn kubelet_configuration(config: &K0sConfig, dns: Option<IpAddr>) -> Value {
    let network = &config.spec.network;
    let gates = config.spec.feature_gates.iter().filter(|gate| gate.applies_to("kubelet"));
    let gates: BTreeMap<&str, bool> = gates.map(|gate| (gate.name.as_str(), gate.enabled)).collect();
    let dns = dns.or(network.dns_address()).expect("the rules refuse a range without this address");
    let mut kubelet = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        // The kubelet's defaults, written out for tools that audit its file.
        "authentication": {"anonymous": {"enabled": false}},
        "authorization": {"mode": "Webhook"},
        "clusterDNS": [dns.to_string()],
        "clusterDomain": network.cluster_domain,
        "eventRecordQPS": 0,
        "failSwapOn": false,
        "kubeReservedCgroup": "system.slice",
        "kubeletCgroups": "/system.slice/containerd.service",
        "rotateCertificates": true,
        "serverTLSBootstrap": true,
        "tlsCipherSuites": CIPHER_SUITES.split(',').collect::<Vec<_>>(),
        "tlsMinVersion": "VersionTLS12",
        "volumePluginDir": "/usr/libexec/k0s/kubelet-plugins/volume/exec",
    });
    if !gates.is_empty() {
        kubelet["featureGates"] = json!(gates);
    }
    if config.is_hardened() {
        // Keep only the GCM cipher suites, because the CIS benchmark knows the other suites only by their older names.
        let ciphers: Vec<_> = CIPHER_SUITES.split(',').filter(|name| name.contains("GCM")).collect();
        json_patch::merge(
            &mut kubelet,
            &json!({"podPidsLimit": 4096, "seccompDefault": true, "tlsCipherSuites": ciphers}),
        );
    }
    kubelet
}

/// Returns the entries of a profile's ConfigMap. Each value is JSON, and entries that do not apply are omitted.
fn data(
    config: &K0sConfig,
    api_servers: &[String],
    has_konnectivity: bool,
    profile: &Profile,
) -> BTreeMap<&'static str, String> {
    let spec = &config.spec;
    let mut konnectivity = json!({"agentPort": spec.konnectivity.agent_port.get()});
    if has_konnectivity {
        konnectivity["enabled"] = true.into();
    }
    let service_cidrs: Vec<String> = spec.service_cidrs().iter().map(ToString::to_string).collect();
    let mut data = BTreeMap::from([
        ("apiServerAddresses", json!(api_servers).to_string()),
        // For workers of upstream k0s, whose Autopilot needs permissions on all nodes. Our workers read `acceptsUpgrades`.
        ("autopilotDisabled", "true".to_owned()),
        ("konnectivity", konnectivity.to_string()),
        ("kubeletConfiguration", profile.kubelet.to_string()),
        (
            "nodeLocalLoadBalancing",
            spec.network.node_local_load_balancing.for_workers(&spec.images).to_string(),
        ),
        ("pauseImage", profile.pause_image.to_string()),
        ("primaryAddressFamily", json!(spec.primary_address_family().as_str()).to_string()),
        ("serviceCIDRs", json!(service_cidrs).to_string()),
    ]);
    // Nodes compare the pod ranges with their routes. With a custom network provider they cannot do that, because they cannot
    // tell the provider's routes from other routes.
    if spec.network.provider != Provider::Custom {
        data.insert(
            "podCIDRs",
            spec.pod_cidrs().iter().map(ToString::to_string).collect::<Value>().to_string(),
        );
    }
    if spec.network.dual_stack.enabled {
        data.insert("dualStackEnabled", "true".to_owned());
    }
    data
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::WorkerProfile;

    fn entry(objects: &[Value], profile: &str, key: &str) -> Value {
        let name = format!("worker-config-{profile}-1.34");
        let object = objects.iter().find(|object| object["metadata"]["name"] == name.as_str()).unwrap();
        object["data"][key].as_str().map_or(Value::Null, |text| serde_json::from_str(text).unwrap())
    }

    #[test]
    fn profiles_change_the_defaults_and_nodes_may_read_them_all() {
        let mut config = K0sConfig::default();
        let profile = |name: &str, values| WorkerProfile { name: name.to_owned(), values };
        config.spec.worker_profiles = vec![
            profile("big", json!({"maxPods": 250, "evictionHard": {"memory.available": "1Gi"}})),
            profile("default", json!({"failSwapOn": true, "kubeletCgroups": null})),
            profile("empty", Value::Null),
        ];
        let objects = objects(&config, None, &["192.0.2.1:6443".to_owned()], true, 34);
        let names = objects[0]["rules"][0]["resourceNames"].as_array().unwrap();
        assert_eq!((names.len(), objects.len()), (4, 6));
        let big = entry(&objects, "big", "kubeletConfiguration");
        assert_eq!((&big["maxPods"], &big["clusterDNS"]), (&json!(250), &json!(["10.96.0.10"])));
        let default = entry(&objects, "default", "kubeletConfiguration");
        assert_eq!((&default["failSwapOn"], default.get("kubeletCgroups")), (&json!(true), None));
        assert_eq!(entry(&objects, "empty", "kubeletConfiguration")["failSwapOn"], false);
        let windows = entry(&objects, "default-windows", "kubeletConfiguration");
        assert_eq!((&windows["cgroupsPerQOS"], windows.get("kubeReservedCgroup")), (&json!(false), None));
    }

    #[test]
    fn entries_have_upstreams_form() {
        let objects = objects(&K0sConfig::default(), None, &["192.0.2.1:6443".to_owned()], true, 34);
        for (key, expected) in [
            ("apiServerAddresses", json!(["192.0.2.1:6443"])),
            ("konnectivity", json!({"enabled": true, "agentPort": 8132})),
            ("pauseImage", json!({"image": "quay.io/k0sproject/pause", "version": "3.10.2-0"})),
            ("primaryAddressFamily", json!("IPv4")),
            ("serviceCIDRs", json!(["10.96.0.0/12"])),
            ("dualStackEnabled", Value::Null),
        ] {
            assert_eq!(entry(&objects, "default", key), expected, "{key}");
        }
        let balancer = entry(&objects, "default", "nodeLocalLoadBalancing");
        assert_eq!(balancer["envoyProxy"]["imagePullPolicy"], "IfNotPresent");
        assert_eq!(balancer["envoyProxy"]["apiServerBindPort"], 7443);
    }

    #[test]
    fn the_stack_is_applied_when_an_object_is_missing_or_left_over_but_never_without_a_server() {
        let decide = |servers, checksums: &[String]| {
            let api_servers = vec!["192.0.2.1:6443".to_owned(); servers];
            let checksums = checksums.iter().cloned().collect();
            Decision::of::<WorkerConfig>(Facts { api_servers, checksums, ..Facts::default() })
        };
        let mut live: Vec<_> =
            decide(1, &[]).steps()[0].iter().map(|manifest| manifest.checksum.clone()).collect();
        live.insert(0, "of a removed profile".to_owned());
        for (servers, first, steps) in [(1, 1, 0), (1, 0, 1), (1, 2, 1), (2, 1, 1), (0, 1, 0)] {
            assert_eq!(decide(servers, &live[first..]).steps().len(), steps, "{servers} {first}");
        }
    }
}
