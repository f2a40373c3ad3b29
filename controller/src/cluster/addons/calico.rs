//! Calico: a pod network with VXLAN or BGP, and network policies.
//!
//! This file has Calico's workloads, `rights` has its roles, and `definitions` has its custom resources.

pub(crate) mod definitions;
mod rights;

use serde_json::{Value, json};

use super::Inputs;
use crate::config::{Calico, CalicoMode, ClusterSpec};
pub use definitions::definitions;

/// Name of the DaemonSet.
pub const NODE: &str = "calico-node";
const CONTROLLERS: &str = "calico-kube-controllers";
const CNI_PLUGIN: &str = "calico-cni-plugin";
/// Label of the DaemonSet, with the value `k0s`. It distinguishes our DaemonSet from a Calico that the user has installed in a
/// stack of the same name.
pub const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
const NODE_PROGRAM: &str = "/usr/bin/calico-node";

pub fn objects(inputs: &Inputs<'_>) -> Vec<Value> {
    let spec = &inputs.config.spec;
    let calico = spec.network.calico.clone().unwrap_or_default();
    // The ConfigMap is empty, and only replaces upstream's file of the same name. The pods get their settings as environment
    // variables, so that a change of a setting replaces the pods.
    let config_map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "calico-config", "namespace": "kube-system"}});
    let mut objects = rights::objects();
    objects.extend([config_map, daemon_set(spec, &calico), deployment(spec), disruption_budget()]);
    objects
}

/// Returns upstream's file name for each of the [`objects`], so that our files replace upstream's in a cluster that is
/// taken over.
pub fn files(inputs: &Inputs<'_>) -> Vec<String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let file = |object: &Value| {
        format!("calico-{}-{}.yaml", text(&object["kind"]), text(&object["metadata"]["name"]))
    };
    objects(inputs).iter().map(file).collect()
}

fn variable(name: &str, value: impl ToString) -> Value {
    json!({"name": name, "value": value.to_string()})
}

fn node_name(name: &str) -> Value {
    json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}})
}

/// Returns the pod CIDR of the given address family.
fn pool(spec: &ClusterSpec, is_ipv6: bool) -> Option<String> {
    spec.pod_cidrs().iter().find(|cidr| cidr.is_ipv6() == is_ipv6).map(ToString::to_string)
}

/// Returns the CNI configuration. Calico's installer fills in placeholders such as `__KUBERNETES_NODE_NAME__`.
fn cni_configuration(spec: &ClusterSpec, calico: &Calico) -> String {
    let assigns = |is_ipv6| pool(spec, is_ipv6).is_some().to_string();
    let plugins = json!([
        {
            "type": "calico",
            "log_level": "info",
            "log_file_path": "/var/log/calico/cni/cni.log",
            "datastore_type": "kubernetes",
            "nodename": "__KUBERNETES_NODE_NAME__",
            "mtu": calico.mtu,
            "ipam": {"type": "calico-ipam", "assign_ipv4": assigns(false), "assign_ipv6": assigns(true)},
            "policy": {"type": "k8s"},
            "kubernetes": {"kubeconfig": "__KUBECONFIG_FILEPATH__"},
        },
        {"type": "portmap", "snat": true, "capabilities": {"portMappings": true}},
        {"type": "bandwidth", "capabilities": {"bandwidth": true}},
    ]);
    format!("{:#}", json!({"name": "k8s-pod-network", "cniVersion": "0.3.1", "plugins": plugins}))
}

/// Returns the environment variables of calico-node. The user's variables override ours.
fn node_variables(spec: &ClusterSpec, calico: &Calico) -> Vec<Value> {
    let is_vxlan = calico.mode == CalicoMode::Vxlan;
    let ipv4 = pool(spec, false);
    let ipv6 = pool(spec, true);
    let overlay = |is_used| if is_used { calico.overlay.as_str() } else { "Never" };
    let ipv4_method = Some(&calico.ip_autodetection_method).filter(|method| !method.is_empty());
    let ipv6_method =
        Some(&calico.ipv6_autodetection_method).filter(|method| !method.is_empty()).or(ipv4_method);
    let ours = [
        Some(variable("DATASTORE_TYPE", "kubernetes")),
        Some(variable("WAIT_FOR_DATASTORE", true)),
        Some(node_name("NODENAME")),
        Some(variable("CALICO_NETWORKING_BACKEND", if is_vxlan { "vxlan" } else { "bird" })),
        Some(variable("CLUSTER_TYPE", if is_vxlan { "k8s" } else { "k8s,bgp" })),
        Some(variable("IP", if ipv4.is_some() { "autodetect" } else { "none" })),
        // A BGP router ID is normally an IPv4 address, which an IPv6-only node does not have.
        (ipv4.is_none() && !is_vxlan).then(|| variable("CALICO_ROUTER_ID", "hash")),
        Some(variable("FELIX_IPTABLESBACKEND", "auto")),
        ipv4_method.map(|method| variable("IP_AUTODETECTION_METHOD", method)),
        ipv6_method.map(|method| variable("IP6_AUTODETECTION_METHOD", method)),
        Some(variable("CALICO_IPV4POOL_IPIP", overlay(!is_vxlan))),
        Some(variable("CALICO_IPV4POOL_VXLAN", overlay(is_vxlan && ipv4.is_some()))),
        Some(variable("CALICO_IPV6POOL_VXLAN", overlay(is_vxlan && ipv6.is_some()))),
        is_vxlan.then(|| variable("FELIX_VXLANPORT", calico.vxlan_port)),
        is_vxlan.then(|| variable("FELIX_VXLANVNI", calico.vxlan_vni)),
        calico.wireguard.then(|| variable("FELIX_WIREGUARDENABLED", true)),
        (calico.wireguard && ipv6.is_some()).then(|| variable("FELIX_WIREGUARDENABLEDV6", true)),
        Some(variable("FELIX_IPINIPMTU", calico.mtu)),
        Some(variable("FELIX_VXLANMTU", calico.mtu)),
        Some(variable("FELIX_WIREGUARDMTU", calico.mtu)),
        ipv6.is_some().then(|| variable("FELIX_VXLANMTUV6", calico.mtu)),
        ipv6.is_some().then(|| variable("FELIX_WIREGUARDMTUV6", calico.mtu)),
        ipv4.map(|cidr| variable("CALICO_IPV4POOL_CIDR", cidr)),
        Some(variable("CALICO_DISABLE_FILE_LOGGING", true)),
        Some(variable("FELIX_DEFAULTENDPOINTTOHOSTACTION", "ACCEPT")),
        ipv6.is_some().then(|| variable("CALICO_IPV6POOL_NAT_OUTGOING", true)),
        Some(variable("FELIX_IPV6SUPPORT", ipv6.is_some())),
        ipv6.is_some().then(|| variable("IP6", "autodetect")),
        ipv6.map(|cidr| variable("CALICO_IPV6POOL_CIDR", cidr)),
        Some(variable("FELIX_LOGSEVERITYSCREEN", "info")),
        Some(variable("FELIX_HEALTHENABLED", true)),
        Some(variable("FELIX_PROMETHEUSMETRICSENABLED", true)),
        Some(variable("FELIX_BPFENABLED", false)),
        Some(variable("FELIX_BPFCONNECTTIMELOADBALANCING", "Disabled")),
        Some(variable("FELIX_BPFHOSTNETWORKEDNATWITHOUTCTLB", "Disabled")),
        Some(variable("FELIX_DebugSkipCTLBCleanup", true)),
        Some(variable("FELIX_FEATUREDETECTOVERRIDE", "ChecksumOffloadBroken=true")),
    ];
    let is_kept = |ours: &Value| calico.env_vars.keys().all(|name| ours["name"] != name.as_str());
    let users = calico.env_vars.iter().map(|(name, value)| variable(name, value));
    ours.into_iter().flatten().filter(is_kept).chain(users).collect()
}

fn liveness_probe(command: &[&str]) -> Value {
    json!({"exec": {"command": command}, "periodSeconds": 10, "initialDelaySeconds": 10, "failureThreshold": 6, "timeoutSeconds": 10})
}

fn daemon_set(spec: &ClusterSpec, calico: &Calico) -> Value {
    let images = &spec.images;
    let check = |felix, bird| match calico.mode {
        CalicoMode::Vxlan => vec![NODE_PROGRAM, felix],
        CalicoMode::Bird | CalicoMode::Ipip => vec![NODE_PROGRAM, felix, bird],
    };
    // The user can create this ConfigMap to give Calico a different API server address.
    let api_address = json!([{"configMapRef": {"name": "kubernetes-services-endpoint", "optional": true}}]);
    let installer = json!({
        "name": "install-cni",
        "image": images.reference(&images.calico.cni),
        "imagePullPolicy": images.default_pull_policy.as_str(),
        "command": ["/opt/cni/bin/install"],
        "envFrom": api_address,
        "env": [
            variable("CNI_CONF_NAME", "10-calico.conflist"),
            variable("CNI_NETWORK_CONFIG", cni_configuration(spec, calico)),
            node_name("KUBERNETES_NODE_NAME"),
            variable("SLEEP", false),
        ],
        "securityContext": {"privileged": true},
        "volumeMounts": [
            {"name": "cni-bin-dir", "mountPath": "/host/opt/cni/bin"},
            {"name": "cni-net-dir", "mountPath": "/host/etc/cni/net.d"},
        ],
    });
    let node = json!({
        "name": NODE,
        "image": images.reference(&images.calico.node),
        "imagePullPolicy": images.default_pull_policy.as_str(),
        "envFrom": api_address,
        "env": node_variables(spec, calico),
        "securityContext": {"privileged": true},
        "resources": {"requests": {"cpu": "250m"}},
        "lifecycle": {"preStop": {"exec": {"command": [NODE_PROGRAM, "-shutdown"]}}},
        "livenessProbe": liveness_probe(&check("-felix-live", "-bird-live")),
        "readinessProbe": {"exec": {"command": check("-felix-ready", "-bird-ready")}, "periodSeconds": 10, "timeoutSeconds": 10},
        "volumeMounts": [
            {"name": "cni-net-dir", "mountPath": "/host/etc/cni/net.d"},
            {"name": "lib-modules", "mountPath": "/lib/modules", "readOnly": true},
            {"name": "xtables-lock", "mountPath": "/run/xtables.lock"},
            {"name": "var-run-calico", "mountPath": "/var/run/calico"},
            {"name": "var-lib-calico", "mountPath": "/var/lib/calico"},
            {"name": "policysync", "mountPath": "/var/run/nodeagent"},
            {"name": "cni-log-dir", "mountPath": "/var/log/calico/cni", "readOnly": true},
        ],
    });
    let volumes = [
        ("lib-modules", "/lib/modules", ""),
        ("var-run-calico", "/var/run/calico", "DirectoryOrCreate"),
        ("var-lib-calico", "/var/lib/calico", "DirectoryOrCreate"),
        ("xtables-lock", "/run/xtables.lock", "FileOrCreate"),
        ("cni-bin-dir", "/opt/cni/bin", "DirectoryOrCreate"),
        ("cni-net-dir", "/etc/cni/net.d", ""),
        ("cni-log-dir", "/var/log/calico/cni", ""),
        ("policysync", "/var/run/nodeagent", "DirectoryOrCreate"),
    ]
    .map(|(name, path, kind)| json!({"name": name, "hostPath": {"path": path, "type": kind}}));
    let labels = json!({"k8s-app": NODE});
    json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": NODE, "namespace": "kube-system", "labels": {"k8s-app": NODE, MANAGED_BY: "k0s"}},
        "spec": {
            "selector": {"matchLabels": labels},
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1}},
            "template": {
                "metadata": {"labels": labels, "annotations": {"prometheus.io/port": "9091", "prometheus.io/scrape": "true"}},
                "spec": {
                    "priorityClassName": "system-node-critical",
                    "serviceAccountName": NODE,
                    "hostNetwork": true,
                    "terminationGracePeriodSeconds": 0,
                    "nodeSelector": {"kubernetes.io/os": "linux"},
                    "tolerations": [
                        {"effect": "NoSchedule", "operator": "Exists"},
                        {"effect": "NoExecute", "operator": "Exists"},
                    ],
                    "initContainers": [installer],
                    "containers": [node],
                    "volumes": volumes,
                },
            },
        },
    })
}

fn deployment(spec: &ClusterSpec) -> Value {
    const CHECK: &str = "/usr/bin/check-status";
    let images = &spec.images;
    let labels = json!({"k8s-app": CONTROLLERS});
    let metadata = json!({"name": CONTROLLERS, "namespace": "kube-system", "labels": labels});
    let tolerated =
        |role: &str| json!({"key": format!("node-role.kubernetes.io/{role}"), "effect": "NoSchedule"});
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": metadata,
        "spec": {
            // Two replicas must never run at the same time.
            "replicas": 1,
            "strategy": {"type": "Recreate"},
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": metadata,
                "spec": {
                    "priorityClassName": "system-cluster-critical",
                    "serviceAccountName": CONTROLLERS,
                    "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
                    "nodeSelector": {"kubernetes.io/os": "linux"},
                    "tolerations": [tolerated("master"), tolerated("control-plane")],
                    "containers": [{
                        "name": CONTROLLERS,
                        "image": images.reference(&images.calico.kube_controllers),
                        "imagePullPolicy": images.default_pull_policy.as_str(),
                        "env": [variable("ENABLED_CONTROLLERS", "node,loadbalancer"), variable("DATASTORE_TYPE", "kubernetes")],
                        "securityContext": {"runAsNonRoot": true},
                        "livenessProbe": liveness_probe(&[CHECK, "-l"]),
                        "readinessProbe": {"exec": {"command": [CHECK, "-r"]}, "periodSeconds": 10},
                    }],
                },
            },
        },
    })
}

fn disruption_budget() -> Value {
    let labels = json!({"k8s-app": CONTROLLERS});
    json!({
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": CONTROLLERS, "namespace": "kube-system", "labels": labels},
        "spec": {"maxUnavailable": 1, "selector": {"matchLabels": labels}},
    })
}
