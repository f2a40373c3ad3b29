//! The add-ons that every cluster needs besides the control plane. Each is a stack: a named set of manifests.
//!
//! Pure: the same inputs give the same objects. `stacks` writes them to `<data>/manifests`, as upstream k0s does, and applies
//! them like the user's manifests. There is one module per stack below `addons/`.

pub(crate) mod bootstrap_rbac;
pub mod calico;
mod coredns;
pub(crate) mod image_choice;
mod konnectivity_agent;
mod kube_proxy;
mod kube_router;
mod metrics_server;
mod patches;
pub(crate) mod pod_network;
pub mod takeover;

use std::collections::BTreeSet;

use serde_json::{Value, json};
use worker::role::containerd::SHIM_GROUP;

use self::patches::PatchError;
use crate::config::{K0sConfig, Patch, Provider};
use crate::plan::Disableable;

/// Name of the stack of the default network provider.
pub const KUBE_ROUTER: &str = "kuberouter";
pub const METRICS_SERVER: &str = "metricserver";
/// Names of the stacks of Calico and of its CRDs. With another provider, the user may install Calico under these names.
pub const CALICO: &str = "calico";
pub const CALICO_DEFINITIONS: &str = "calico_init";
/// Names of the stacks that [`all`] returns with every network provider.
pub const STACKS: [&str; 5] = ["coredns", "konnectivity", "kubeproxy", KUBE_ROUTER, METRICS_SERVER];

/// Everything that the addons depend on.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    pub config: &'a K0sConfig,
    pub disabled: &'a BTreeSet<Disableable>,
    pub dns_address: std::net::IpAddr,
    /// Number of Linux nodes in the cluster.
    pub nodes: u32,
    /// Number of running controllers, each of which has a konnectivity server.
    pub controllers: u32,
    /// True if several controllers run, or have run.
    pub has_had_several_controllers: bool,
    pub has_konnectivity: bool,
}

/// A stack that k0s generates. The stack and its files have the same names as in upstream k0s.
#[derive(Debug)]
pub struct Addon {
    /// Name of the stack and of its directory.
    pub stack: &'static str,
    /// File names: either a single file for all objects, or one file per object.
    pub files: Vec<String>,
    /// The user's patches, which are already applied to `objects`.
    pub patches: Vec<Patch>,
    /// `Ok(None)` if the stack must not exist.
    pub objects: Result<Option<Vec<Value>>, PatchError>,
}

/// A file's name and its objects. The objects are `None` if the file must not exist.
type File = (String, Option<Vec<Value>>);

impl Addon {
    pub fn into_files(self) -> Result<Vec<File>, PatchError> {
        let objects = self.objects?;
        if let [file] = &self.files[..] {
            return Ok(vec![(file.clone(), objects)]);
        }
        let mut objects = objects.into_iter().flatten();
        Ok(self.files.into_iter().map(|file| (file, objects.next().map(|object| vec![object]))).collect())
    }
}

pub fn all(inputs: &Inputs<'_>) -> Vec<Addon> {
    let network = &inputs.config.spec.network;
    let is_enabled = |name: &str| !inputs.disabled.iter().any(|disabled| disabled.name() == name);
    let patched = |objects: fn(&Inputs<'_>) -> Vec<Value>, patches: &[Patch]| {
        let mut objects = objects(inputs);
        share_shim(&mut objects);
        patches::apply(patches, &mut objects)?;
        kube_router::stamp(&mut objects);
        Ok(Some(objects))
    };
    let dns_patches =
        network.core_dns.as_ref().map(|core_dns| core_dns.patches.as_slice()).unwrap_or_default();
    let metrics_patches = &inputs.config.spec.metrics_server;
    let metrics_patches =
        metrics_patches.as_ref().map(|server| server.patches.as_slice()).unwrap_or_default();
    let has_kube_proxy = is_enabled("kube-proxy") && !network.kube_proxy.disabled;
    let has_kube_router = is_enabled("network-provider") && network.provider == Provider::KubeRouter;
    let addon = |stack, file: &str, is_wanted: bool, objects, patches: &[Patch]| Addon {
        patches: patches.to_vec(),
        stack,
        files: vec![file.to_owned()],
        objects: if is_wanted { patched(objects, patches) } else { Ok(None) },
    };
    let mut all = vec![
        addon("coredns", "coredns.yaml", is_enabled("coredns"), coredns::objects, dns_patches),
        addon(
            "konnectivity",
            "konnectivity-agent.yaml",
            inputs.has_konnectivity,
            konnectivity_agent::objects,
            &[],
        ),
        addon(
            "kubeproxy",
            "kube-proxy.yaml",
            has_kube_proxy,
            kube_proxy::objects,
            &network.kube_proxy.patches,
        ),
        addon(
            KUBE_ROUTER,
            "kube-router.yaml",
            has_kube_router,
            kube_router::objects,
            &network.kube_router.patches,
        ),
        addon(
            METRICS_SERVER,
            "metric_server.yaml",
            is_enabled("metrics-server"),
            metrics_server::objects,
            metrics_patches,
        ),
    ];
    if network.provider == Provider::Calico {
        // Calico's pods do not use the shared containerd shim, so that they stay as close to those of upstream k0s as possible.
        let mut objects = calico::objects(inputs);
        let patches = network.calico.as_ref().map(|calico| calico.patches.as_slice()).unwrap_or_default();
        let objects = match is_enabled("network-provider") {
            true => patches::apply(patches, &mut objects).map(|()| Some(objects)),
            false => Ok(None),
        };
        all.push(Addon { stack: CALICO, files: calico::files(inputs), patches: patches.to_vec(), objects });
    }
    all
}

/// Makes all system pods on a node share one containerd shim process, instead of starting one per pod.
fn share_shim(objects: &mut [Value]) {
    for metadata in objects.iter_mut().filter_map(|object| object.pointer_mut("/spec/template/metadata")) {
        metadata["annotations"][SHIM_GROUP] = "k0s".into();
    }
}

/// Returns the URL at which components in pods reach the API server: the node-local load balancer, if it is enabled.
fn api_url(config: &K0sConfig) -> String {
    let balancer = &config.spec.network.node_local_load_balancing;
    if balancer.enabled {
        return format!("https://localhost:{}", balancer.ports().api_server);
    }
    config.spec.api.url()
}

fn service_account(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name, "namespace": "kube-system"}})
}

/// Binds a ClusterRole to a service account in `kube-system`.
fn cluster_role_binding(name: &str, role: &str, account: &str) -> Value {
    json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRoleBinding",
        "metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "ServiceAccount", "name": account, "namespace": "kube-system"}],
    })
}

/// Tolerations for the taints of controllers that are also nodes.
fn control_plane_tolerations() -> Value {
    let tolerated = |key: &str| json!({"key": key, "operator": "Exists", "effect": "NoSchedule"});
    json!([tolerated("node-role.kubernetes.io/master"), tolerated("node-role.kubernetes.io/control-plane")])
}

/// Formats each argument as `--name=value`, with `extra` overriding `ours`, and appends the `raw` arguments.
fn arguments(
    ours: impl IntoIterator<Item = (&'static str, String)>,
    extra: &std::collections::BTreeMap<String, String>,
    raw: &[String],
) -> Vec<String> {
    let mut arguments = worker::host::arguments::Arguments::default();
    for (name, value) in ours {
        arguments.set(name, value);
    }
    for (name, value) in extra {
        arguments.set(name, value);
    }
    arguments.into_argv(raw)
}

#[cfg(test)]
mod tests;
