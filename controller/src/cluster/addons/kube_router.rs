//! kube-router: the default pod network, with routes over BGP and network policies.

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::Inputs;
use crate::cluster::addons::image_choice;
use crate::config::{AddressFamily, Hairpin, Images, KubeRouter};

const CNI_DIR: &str = "/etc/cni/net.d";
const CNI_FILE: &str = "/etc/cni/net.d/10-kuberouter.conflist";

/// Script that installs the CNI configuration on a node. It rewrites the file only if the checksum has changed, because
/// kube-router adds the node's address ranges to that file. Before the first write, it removes another network plugin's files,
/// which the kubelet would prefer. It also replaces an empty file, which a power cut can leave. The image has no `grep`.
const INSTALL_CONFIGURATION: &str = "\
set -e
file=/etc/cni/net.d/10-kuberouter.conflist
text=`cat /etc/kube-router/cni-conf.json`
if [ -s $file ]; then
  checksum=${text#*k0s-checksum-}
  case `cat $file` in *k0s-checksum-${checksum%%[!0-9a-f]*}*) exit 0 ;; esac
else
  rm -f /etc/cni/net.d/*.conf
HOLD_BACK
fi
printf '%s\\n' \"$text\" >/etc/cni/net.d/.tmp-kuberouter-cfg
mv /etc/cni/net.d/.tmp-kuberouter-cfg $file
";

/// Script line that keeps the node from becoming ready while its first CNI configuration has no address range. Pods would
/// otherwise fail, and the kubelet would retry them only after ten seconds or more.
///
/// The line prepends a duplicate key with a number that is too large for a float, so the container runtime rejects the file.
/// kube-router takes the last value of a duplicate key, and so drops that number when it adds the ranges. This behaviour is
/// known only for the kube-router release that our tests run.
const HOLD_BACK: &str =
    r#"  case $text in *subnet*) ;; \{*host-local*) text='{"plugins": 1e999,'${text#?} ;; esac"#;

pub fn objects(inputs: &Inputs<'_>) -> Vec<Value> {
    vec![
        super::service_account("kube-router"),
        cluster_role(&inputs.config.spec.network.kube_router),
        super::cluster_role_binding("kube-router", "kube-router", "kube-router"),
        config_map(&inputs.config.spec.network.kube_router),
        daemon_set(inputs),
    ]
}

/// Adds the checksum of the CNI configuration to that configuration and to kube-router's pod template, so that a change
/// reaches every node. Call this after applying the user's patches. Objects of other stacks are not changed.
pub fn stamp(objects: &mut [Value]) -> Option<()> {
    let is =
        |object: &Value, kind: &str, name: &str| object["kind"] == kind && object["metadata"]["name"] == name;
    let config_map = objects.iter_mut().find(|object| is(object, "ConfigMap", "kube-router-cfg"))?;
    let text = config_map.pointer_mut("/data/cni-conf.json")?;
    let checksum = format!("k0s-checksum-{}", hex::encode(&Sha256::digest(text.as_str()?)[..8]));
    let mut configuration: Value = serde_json::from_str(text.as_str()?).ok()?;
    configuration.as_object_mut()?.insert("k0sChecksum".to_owned(), checksum.as_str().into());
    *text = format!("{configuration:#}\n").into();
    let daemon_set = objects.iter_mut().find(|object| is(object, "DaemonSet", "kube-router"))?;
    let annotations = daemon_set.pointer_mut("/spec/template/metadata/annotations")?.as_object_mut()?;
    annotations.insert("k0s.k0sproject.io/cni-checksum".to_owned(), checksum.into());
    Some(())
}

/// Returns whether hairpin traffic (a pod reaching itself through a service) is enabled on the bridge, and whether it is
/// enabled in kube-router's own rules.
fn hairpin(router: &KubeRouter) -> (bool, bool) {
    match router.hairpin {
        Hairpin::Enabled => (true, true),
        Hairpin::Allowed => (true, false),
        Hairpin::Disabled => (false, false),
        Hairpin::Legacy => (router.hairpin_mode, router.hairpin_mode),
    }
}

fn cluster_role(router: &KubeRouter) -> Value {
    let read = ["get", "list", "watch"];
    let mut rules = vec![
        json!({"apiGroups": [""], "resources": ["namespaces", "pods", "services", "nodes", "endpoints"], "verbs": read}),
        json!({"apiGroups": ["networking.k8s.io"], "resources": ["networkpolicies"], "verbs": read}),
        json!({"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": read}),
    ];
    // Grant access to Leases only if kube-router runs its load balancer. Every node runs kube-router with this account, and Leases
    // decide who leads and who owns a node name. Search all of kube-router's settings for the flag, because a patch may also add it.
    if format!("{router:?}").contains("run-loadbalancer") {
        rules.push(json!({"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["get", "create", "update"]}));
        rules.push(json!({"apiGroups": [""], "resources": ["services/status"], "verbs": ["update"]}));
    }
    json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRole",
        "metadata": {"name": "kube-router"},
        "rules": rules,
    })
}

fn config_map(router: &KubeRouter) -> Value {
    let (hairpin, _) = hairpin(router);
    let mut bridge = json!({
        "name": "kubernetes",
        "type": "bridge",
        "bridge": "kube-bridge",
        "isDefaultGateway": true,
        // A node that rejoins gets a new range, while its bridge still has an address from the old range.
        "forceAddress": true,
        "hairpinMode": hairpin,
        "ipMasq": router.ip_masq,
        "ipam": {"type": "host-local"},
    });
    if !router.auto_mtu {
        bridge["mtu"] = router.mtu.into();
    }
    let portmap = json!({"type": "portmap", "capabilities": {"snat": true, "portMappings": true}});
    let configuration = json!({"cniVersion": "0.3.0", "name": "mynet", "plugins": [bridge, portmap]});
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {
            "name": "kube-router-cfg",
            "namespace": "kube-system",
            "labels": {"k8s-app": "kube-router", "tier": "node"},
        },
        "data": {"cni-conf.json": format!("{configuration:#}\n")},
    })
}

fn arguments(inputs: &Inputs<'_>) -> Vec<String> {
    let spec = &inputs.config.spec;
    let router = &spec.network.kube_router;
    let cidrs = spec.service_cidrs();
    let (_, hairpin) = hairpin(router);
    let mut ours = vec![
        ("run-router", "true".to_owned()),
        ("run-firewall", "true".to_owned()),
        ("run-service-proxy", "false".to_owned()),
        ("bgp-graceful-restart", "true".to_owned()),
        ("enable-ipv4", cidrs.iter().any(|cidr| !cidr.is_ipv6()).to_string()),
        ("enable-ipv6", cidrs.iter().any(|cidr| cidr.is_ipv6()).to_string()),
        ("auto-mtu", router.auto_mtu.to_string()),
        ("metrics-port", router.metrics_port.to_string()),
        ("hairpin-mode", hairpin.to_string()),
        ("service-cluster-ip-range", crate::plan::joined(&cidrs)),
    ];
    if inputs.config.is_hardened() {
        // Turn off GoBGP's admin port, through which every user of the machine could change the machine's routes.
        ours.push(("gobgp-admin-port", "0".to_owned()));
    }
    if spec.primary_address_family() == AddressFamily::Ipv6 {
        // A BGP router ID is normally an IPv4 address, which a node of an IPv6 cluster may not have.
        ours.push(("router-id", "generate".to_owned()));
    }
    for (name, value) in
        [("peer-router-asns", &router.peer_router_asns), ("peer-router-ips", &router.peer_router_ips)]
    {
        if !value.is_empty() {
            ours.push((name, value.clone()));
        }
    }
    super::arguments(ours, &router.extra_args, &router.raw_args)
}

fn daemon_set(inputs: &Inputs<'_>) -> Value {
    let images = &inputs.config.spec.images;
    let router_image = images.reference(&images.kube_router.cni);
    let is_tested = images.kube_router.cni.version == Images::default().kube_router.cni.version
        || router_image.starts_with(image_choice::OWN);
    let mut install = INSTALL_CONFIGURATION.replace("HOLD_BACK", if is_tested { HOLD_BACK } else { "" });
    if inputs.config.is_hardened() {
        install.insert_str(0, "umask 077\n");
    }
    let pull_policy = images.default_pull_policy.as_str();
    let metrics_port = inputs.config.spec.network.kube_router.metrics_port;
    let annotations = match metrics_port {
        0 => json!({}),
        port => json!({"prometheus.io/port": port.to_string(), "prometheus.io/scrape": "true"}),
    };
    let labels = json!({"k8s-app": "kube-router", "tier": "node"});
    let health = json!({"path": "/healthz", "port": 20244});
    json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": "kube-router", "namespace": "kube-system", "labels": labels},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels, "annotations": annotations},
                "spec": {
                    "priorityClassName": "system-node-critical",
                    "serviceAccountName": "kube-router",
                    "hostNetwork": true,
                    "hostPID": true,
                    "nodeSelector": {"kubernetes.io/os": "linux"},
                    "tolerations": [
                        {"effect": "NoSchedule", "operator": "Exists"},
                        {"effect": "NoExecute", "operator": "Exists"},
                    ],
                    "initContainers": [
                        {
                            "name": "install-cni-bins",
                            "image": images.reference(&images.kube_router.cni_installer),
                            "imagePullPolicy": pull_policy,
                            "args": ["install"],
                            "volumeMounts": [{"name": "cni-bin", "mountPath": "/host/opt/cni/bin"}],
                        },
                        {
                            "name": "install-cniconf",
                            "image": router_image,
                            "imagePullPolicy": pull_policy,
                            "command": ["/bin/sh", "-c", install],
                            "volumeMounts": [
                                {"name": "cni-conf-dir", "mountPath": CNI_DIR},
                                {"name": "kube-router-cfg", "mountPath": "/etc/kube-router"},
                            ],
                        },
                    ],
                    "containers": [{
                        "name": "kube-router",
                        "image": router_image,
                        "imagePullPolicy": pull_policy,
                        "args": arguments(inputs),
                        "env": [
                            {"name": "NODE_NAME", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
                            {"name": "KUBE_ROUTER_CNI_CONF_FILE", "value": CNI_FILE},
                            {"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                        ],
                        "livenessProbe": {"httpGet": health, "initialDelaySeconds": 300, "periodSeconds": 3},
                        "readinessProbe": {"httpGet": health, "periodSeconds": 3},
                        "resources": {"requests": {"cpu": "250m", "memory": "16Mi"}},
                        "securityContext": {"privileged": true},
                        "volumeMounts": [
                            {"name": "lib-modules", "mountPath": "/lib/modules", "readOnly": true},
                            {"name": "cni-conf-dir", "mountPath": CNI_DIR},
                            {"name": "xtables-lock", "mountPath": "/run/xtables.lock"},
                        ],
                    }],
                    "volumes": [
                        {"name": "lib-modules", "hostPath": {"path": "/lib/modules"}},
                        {"name": "cni-conf-dir", "hostPath": {"path": CNI_DIR, "type": "DirectoryOrCreate"}},
                        {"name": "cni-bin", "hostPath": {"path": "/opt/cni/bin", "type": "DirectoryOrCreate"}},
                        {"name": "kube-router-cfg", "configMap": {"name": "kube-router-cfg"}},
                        {"name": "xtables-lock", "hostPath": {"path": "/run/xtables.lock", "type": "FileOrCreate"}},
                    ],
                },
            },
        },
    })
}
