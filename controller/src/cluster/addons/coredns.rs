//! CoreDNS: the cluster's DNS at the address that kubelets give to their pods.

use serde_json::{Value, json};

use super::Inputs;

/// As in upstream k0s, CoreDNS has one replica, and in a cluster of several nodes one more for every ten nodes.
const NODES_PER_REPLICA: u32 = 10;

pub fn objects(inputs: &Inputs<'_>) -> Vec<Value> {
    let replicas = match inputs.nodes {
        0 | 1 => 1,
        nodes => 1 + nodes.div_ceil(NODES_PER_REPLICA),
    };
    let mut objects = vec![
        super::service_account("coredns"),
        cluster_role(),
        super::cluster_role_binding("system-coredns", "system-coredns", "coredns"),
        config_map(&inputs.config.spec.network.cluster_domain),
        deployment(inputs, replicas),
        service(inputs),
    ];
    if replicas > 1 {
        objects.push(disruption_budget());
    }
    objects
}

fn cluster_role() -> Value {
    json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRole",
        "metadata": {"name": "system-coredns"},
        "rules": [
            {"apiGroups": [""], "resources": ["services", "pods", "namespaces"], "verbs": ["list", "watch"]},
            {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["list", "watch"]},
        ],
    })
}

fn config_map(domain: &str) -> Value {
    let corefile = format!(
        "\
.:53 {{
    errors
    health
    ready
    kubernetes {domain} in-addr.arpa ip6.arpa {{
        pods insecure
        ttl 30
        fallthrough in-addr.arpa ip6.arpa
    }}
    prometheus :9153
    forward . /etc/resolv.conf
    cache 30
    loop
    reload
    loadbalance
}}
"
    );
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "coredns", "namespace": "kube-system"},
        "data": {"Corefile": corefile},
    })
}

fn deployment(inputs: &Inputs<'_>, replicas: u32) -> Value {
    let images = &inputs.config.spec.images;
    let selector = json!({"matchLabels": {"k8s-app": "kube-dns"}});
    let probe = |path: &str, port: u16| json!({"path": path, "port": port, "scheme": "HTTP"});
    let mut pod = json!({
        "serviceAccountName": "coredns",
        "priorityClassName": "system-cluster-critical",
        "nodeSelector": {"kubernetes.io/os": "linux"},
        "tolerations": super::control_plane_tolerations(),
        "topologySpreadConstraints": [{
            "maxSkew": 1,
            "topologyKey": "topology.kubernetes.io/zone",
            "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": selector,
        }],
        "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
        "dnsPolicy": "Default",
        "volumes": [{
            "name": "config-volume",
            "configMap": {"name": "coredns", "items": [{"key": "Corefile", "path": "Corefile"}]},
        }],
        "containers": [{
            "name": "coredns",
            "image": images.reference(&images.coredns),
            "imagePullPolicy": images.default_pull_policy.as_str(),
            "args": ["-conf", "/etc/coredns/Corefile"],
            "resources": {"requests": {"cpu": "100m", "memory": "70Mi"}},
            "volumeMounts": [{"name": "config-volume", "mountPath": "/etc/coredns", "readOnly": true}],
            "ports": [
                {"name": "dns", "containerPort": 53, "protocol": "UDP"},
                {"name": "dns-tcp", "containerPort": 53, "protocol": "TCP"},
                {"name": "metrics", "containerPort": 9153, "protocol": "TCP"},
            ],
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "capabilities": {"add": ["NET_BIND_SERVICE"], "drop": ["ALL"]},
                "readOnlyRootFilesystem": true,
                "runAsNonRoot": true,
            },
            "livenessProbe": {
                "httpGet": probe("/health", 8080),
                "initialDelaySeconds": 60,
                "timeoutSeconds": 5,
                "failureThreshold": 5,
            },
            "readinessProbe": {"httpGet": probe("/ready", 8181), "periodSeconds": 2},
        }],
    });
    let mut strategy = json!({"type": "RollingUpdate"});
    if replicas > 1 {
        // Use anti-affinity only with several replicas. A single replica must be replaceable on its own node, and that node
        // must be drainable.
        pod["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
            {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector},
        ]}});
    }
    if [2, 3].contains(&replicas) {
        // The default of 25% rounds down to zero pods, so an update would never begin if every node already has a replica.
        strategy["rollingUpdate"] = json!({"maxUnavailable": 1});
    }
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {
            "name": "coredns",
            "namespace": "kube-system",
            "labels": {"k8s-app": "kube-dns", "kubernetes.io/name": "CoreDNS"},
        },
        "spec": {
            "replicas": replicas,
            "strategy": strategy,
            "selector": selector,
            "template": {
                "metadata": {
                    "labels": {"k8s-app": "kube-dns"},
                    "annotations": {"prometheus.io/scrape": "true", "prometheus.io/port": "9153"},
                },
                "spec": pod,
            },
        },
    })
}

fn service(inputs: &Inputs<'_>) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": "kube-dns",
            "namespace": "kube-system",
            "annotations": {"prometheus.io/port": "9153", "prometheus.io/scrape": "true"},
            "labels": {
                "k8s-app": "kube-dns",
                "kubernetes.io/cluster-service": "true",
                "kubernetes.io/name": "CoreDNS",
            },
        },
        "spec": {
            "selector": {"k8s-app": "kube-dns"},
            "clusterIP": inputs.dns_address.to_string(),
            "ports": [
                {"name": "dns", "port": 53, "protocol": "UDP"},
                {"name": "dns-tcp", "port": 53, "protocol": "TCP"},
                {"name": "metrics", "port": 9153, "protocol": "TCP"},
            ],
        },
    })
}

fn disruption_budget() -> Value {
    json!({
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": "coredns", "namespace": "kube-system", "labels": {"k8s-app": "kube-dns"}},
        "spec": {"minAvailable": "50%", "selector": {"matchLabels": {"k8s-app": "kube-dns"}}},
    })
}
