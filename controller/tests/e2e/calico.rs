//! Calico's objects in a real API server. Calico's own programs do not run here.

use std::fs;

use serde_json::{Value, json};
use testkit::node::Cluster;
use testkit::wait::until;

const POOLS: &str = "ippools.crd.projectcalico.org";
/// A CRD that upstream's Calico manifests may contain, but that our manifests do not.
const OTHER: &str = "others.crd.projectcalico.org";

#[test]
fn calico_follows_its_settings_and_keeps_definitions_and_provider() {
    let mut cluster = Cluster::new();
    cluster.arguments.push("--enable-dynamic-config".to_owned());
    cluster
        .arguments
        .push("--disable-components=coredns,kube-proxy,metrics-server,kube-scheduler".to_owned());
    let config = fs::read_to_string(cluster.config()).unwrap();
    fs::write(cluster.config(), format!("{config}  network: {{provider: custom}}\n")).unwrap();
    cluster.start();
    cluster.wait_until_up();

    let existing = install_definitions_as_upstream(&cluster);
    vxlan_gets_its_settings(&cluster);
    the_programs_have_their_rights(&cluster);
    crate::powers::calico_has_what_the_page_says(&cluster);
    for provider in [Value::Null, json!("custom")] {
        change(&cluster, json!({"network": {"provider": provider, "calico": null}}));
        let refusal = format!(
            "cannot change CNI provider from calico to {}",
            provider.as_str().unwrap_or("kuberouter")
        );
        until(&refusal, || cluster.k0s(&["config", "status"]).contains(&refusal).then_some(()));
    }
    assert_eq!(workload(&cluster, "daemonset/calico-node")["metadata"]["generation"], 1);
    pods_of_upstream_stay(&mut cluster);
    bird_gets_its_settings_with_dual_stack(&cluster);
    assert_eq!(cluster.kubectl_json(&["get", "crd", POOLS, OTHER]), existing);

    // Without dynamic configuration, a controller's `k0s.yaml` cannot change the provider either.
    cluster.signal("TERM");
    cluster.wait_until_ended();
    cluster.arguments.remove(0);
    fs::write(cluster.config(), config).unwrap();
    cluster.start();
    cluster.wait_until_up();
    until("the refusal", || cluster.log().contains("from calico to kuberouter").then_some(()));
    until("the stack to be applied", || cluster.log().contains("stack calico has").then_some(()));
    let daemon_sets = cluster.kubectl(&["-n", "kube-system", "get", "daemonsets", "-o", "name"]);
    assert_eq!(daemon_sets.trim(), "daemonset.apps/calico-node");
    assert_eq!(cluster.kubectl_json(&["get", "crd", POOLS, OTHER]), existing);
}

/// Installs two CRDs as upstream k0s would, and returns them as the API serves them. Then deletes the manifest file of one CRD.
fn install_definitions_as_upstream(cluster: &Cluster) -> Value {
    let definition = |name: &str, kind: &str| {
        let schema = json!({"openAPIV3Schema": {"type": "object", "description": "of upstream"}});
        json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": name},
            "spec": {
                "group": "crd.projectcalico.org",
                "names": {"kind": kind, "plural": name.split('.').next()},
                "scope": "Cluster",
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
            },
        })
    };
    let stack = cluster.data_dir().join("manifests/calico_init");
    fs::create_dir_all(&stack).unwrap();
    for (name, kind) in [(POOLS, "IPPool"), (OTHER, "Other")] {
        fs::write(stack.join(format!("calico-crd-{name}.yaml")), definition(name, kind).to_string()).unwrap();
    }
    until("upstream's definitions", || {
        cluster.log().contains("stack calico_init has 2 objects").then_some(())
    });
    fs::remove_file(stack.join(format!("calico-crd-{OTHER}.yaml"))).unwrap();
    cluster.kubectl_json(&["get", "crd", POOLS, OTHER])
}

/// Replaces the DaemonSet's pod template with one that has the same settings, but is written as upstream would write it. A restart
/// of k0s must keep that template.
fn pods_of_upstream_stay(cluster: &mut Cluster) {
    const MANIFEST: &str = "k0s.k0sproject.io/last-applied-configuration";
    change(cluster, json!({"network": {"provider": "calico"}}));
    // The configuration changes that were refused above also removed `network.calico`. That removal takes effect now.
    until("the default settings", || {
        (workload(cluster, "daemonset/calico-node")["metadata"]["generation"] == 2).then_some(())
    });
    let annotations =
        |cluster: &Cluster| workload(cluster, "daemonset/calico-node")["metadata"]["annotations"].take();
    let mut manifest: Value = serde_json::from_str(annotations(cluster)[MANIFEST].as_str().unwrap()).unwrap();
    manifest["metadata"]["annotations"].take();
    manifest["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = 7.into();
    let marks = json!({MANIFEST: manifest.to_string(), "k0s.k0sproject.io/stack-checksum": "of upstream"});
    let patch = json!({"metadata": {"annotations": marks}, "spec": manifest["spec"]}).to_string();
    cluster.kubectl(&["-n", "kube-system", "patch", "daemonset/calico-node", "--type=merge", "-p", &patch]);
    let generation = workload(cluster, "daemonset/calico-node")["metadata"]["generation"].take();
    cluster.kill();
    cluster.start();
    cluster.wait_until_up();
    until("the DaemonSet to be applied", || {
        annotations(cluster)["k0s.k0sproject.io/stack-checksum"]
            .as_str()
            .filter(|sum| *sum != "of upstream")
            .map(drop)
    });
    assert_eq!(workload(cluster, "daemonset/calico-node")["metadata"]["generation"], generation);
}

fn change(cluster: &Cluster, spec: Value) {
    let patch = json!({"spec": spec}).to_string();
    let arguments = ["-n", "kube-system", "patch", "clusterconfig", "k0s", "--type=merge", "-p", &patch];
    until("the configuration to change", || cluster.try_kubectl(&arguments).status.success().then_some(()));
}

fn workload(cluster: &Cluster, name: &str) -> Value {
    let output = cluster.try_kubectl(&["-n", "kube-system", "get", name, "-o", "json"]);
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// Returns the environment variables of a container as `NAME=value`.
fn variables(container: &Value) -> Vec<String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let all = container["env"].as_array().into_iter().flatten();
    all.map(|variable| format!("{}={}", text(&variable["name"]), text(&variable["value"]))).collect()
}

/// Waits until calico-node has the first expected environment variable, and checks the other variables. Returns calico-node's pod
/// spec and the settings of its CNI plugin.
fn node_with(cluster: &Cluster, expected: &[&str]) -> (Value, Value) {
    let pod = until(expected[0], || {
        let pod = workload(cluster, "daemonset/calico-node")["spec"]["template"]["spec"].clone();
        variables(&pod["containers"][0]).contains(&expected[0].to_owned()).then_some(pod)
    });
    let found = variables(&pod["containers"][0]);
    for variable in expected {
        let name = variable.split_inclusive('=').next().unwrap();
        assert_eq!(found.iter().filter(|found| found.starts_with(name)).collect::<Vec<_>>(), [variable]);
    }
    let installer = variables(&pod["initContainers"][0]);
    let cni = installer.iter().find_map(|variable| variable.strip_prefix("CNI_NETWORK_CONFIG=")).unwrap();
    (pod, serde_json::from_str::<Value>(cni).unwrap()["plugins"][0].take())
}

fn vxlan() -> Value {
    let target = json!({"kind": "Deployment", "name": "calico-kube-controllers"});
    json!({
        "overlay": "CrossSubnet",
        "vxlanPort": 4790,
        "vxlanVNI": 5000,
        "mtu": 1300,
        "wireguard": true,
        "ipAutodetectionMethod": "interface=eth.*",
        "envVars": {"FELIX_LOGSEVERITYSCREEN": "debug", "MINE": "a: \"b\""},
        "patches": [{"target": target, "patch": {"type": "MergePatch", "content": "spec: {minReadySeconds: 7}"}}],
    })
}

fn vxlan_gets_its_settings(cluster: &Cluster) {
    let image = |name: &str| json!({"image": format!("example.com/{name}"), "version": "v1"});
    let images = json!({"calico": {"cni": image("a"), "node": image("b"), "kubecontrollers": image("c")}});
    change(cluster, json!({"network": {"provider": "calico", "calico": vxlan()}, "images": images}));
    let expected = [
        "CALICO_NETWORKING_BACKEND=vxlan",
        "CALICO_IPV4POOL_CIDR=10.244.0.0/16",
        "CALICO_IPV4POOL_IPIP=Never",
        "CALICO_IPV4POOL_VXLAN=CrossSubnet",
        "CALICO_IPV6POOL_VXLAN=Never",
        "FELIX_VXLANPORT=4790",
        "FELIX_VXLANVNI=5000",
        "FELIX_VXLANMTU=1300",
        "FELIX_WIREGUARDENABLED=true",
        "FELIX_IPV6SUPPORT=false",
        "IP_AUTODETECTION_METHOD=interface=eth.*",
        "IP6_AUTODETECTION_METHOD=interface=eth.*",
        "FELIX_LOGSEVERITYSCREEN=debug",
        "MINE=a: \"b\"",
    ];
    let (pod, cni) = node_with(cluster, &expected);
    assert_eq!((&cni["mtu"], &cni["ipam"]["assign_ipv6"]), (&json!(1300), &json!("false")));
    for line in ["stack calico has 15 objects", "stack calico_init has 22 objects"] {
        until(line, || cluster.log().contains(line).then_some(()));
    }
    let controllers = &workload(cluster, "deployment/calico-kube-controllers")["spec"];
    assert_eq!(controllers["minReadySeconds"], 7);
    let containers =
        [&pod["initContainers"], &pod["containers"], &controllers["template"]["spec"]["containers"]];
    let images = containers.map(|containers| containers[0]["image"].as_str().unwrap());
    assert_eq!(images, ["example.com/a:v1", "example.com/b:v1", "example.com/c:v1"]);

    let file = cluster.dir().join("block.json");
    let spec = json!({"allocations": [null, 0]});
    let block = json!({"apiVersion": "crd.projectcalico.org/v1", "kind": "IPAMBlock", "metadata": {"name": "a"}, "spec": spec});
    fs::write(&file, block.to_string()).unwrap();
    assert_eq!(cluster.kubectl_json(&["create", "-f", file.to_str().unwrap()])["spec"], spec);

    let rule = json!({"action": "Allow", "protocol": "TCP", "destination": {"ports": [80, "8000:9000"]}});
    for (field, is_accepted) in [("selctor", false), ("selector", true)] {
        let spec = json!({field: "app == 'a'", "ingress": [rule]});
        let policy = json!({"apiVersion": block["apiVersion"], "kind": "GlobalNetworkPolicy", "metadata": {"name": "a"}, "spec": spec});
        fs::write(&file, policy.to_string()).unwrap();
        assert_eq!(
            cluster.try_kubectl(&["create", "-f", file.to_str().unwrap()]).status.success(),
            is_accepted,
            "{field}"
        );
    }
}

fn the_programs_have_their_rights(cluster: &Cluster) {
    for (account, request, answer) in [
        ("node", "create serviceaccounts/calico-cni-plugin --subresource=token", "yes"),
        ("node", "create serviceaccounts/default --subresource=token", "no"),
        ("node", "patch nodes --subresource=status", "yes"),
        ("node", "watch globalnetworkpolicies.crd.projectcalico.org", "yes"),
        ("node", "create ippools.crd.projectcalico.org", "yes"),
        ("cni-plugin", "update blockaffinities.crd.projectcalico.org", "yes"),
        ("cni-plugin", "get secrets", "no"),
        ("kube-controllers", "delete ipamblocks.crd.projectcalico.org", "yes"),
    ] {
        let line = format!(
            "-n kube-system auth can-i {request} --as=system:serviceaccount:kube-system:calico-{account}"
        );
        let output = cluster.try_kubectl(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), answer, "{line}");
    }
}

fn bird_gets_its_settings_with_dual_stack(cluster: &Cluster) {
    let calico =
        json!({"mode": "bird", "wireguard": true, "ipV6AutodetectionMethod": "kubernetes-internal-ip"});
    let dual_stack = json!({"enabled": true, "IPv6podCIDR": "fd00::/108", "IPv6serviceCIDR": "fd01::/108"});
    change(cluster, json!({"network": {"provider": "calico", "calico": calico, "dualStack": dual_stack}}));
    let expected = [
        "CALICO_NETWORKING_BACKEND=bird",
        "CLUSTER_TYPE=k8s,bgp",
        "CALICO_IPV4POOL_IPIP=Always",
        "CALICO_IPV4POOL_VXLAN=Never",
        "CALICO_IPV6POOL_CIDR=fd00::/108",
        "FELIX_IPV6SUPPORT=true",
        "FELIX_WIREGUARDENABLEDV6=true",
        "IP=autodetect",
        "IP6=autodetect",
        "IP6_AUTODETECTION_METHOD=kubernetes-internal-ip",
    ];
    let (pod, cni) = node_with(cluster, &expected);
    assert_eq!(pod["containers"][0]["readinessProbe"]["exec"]["command"][2], "-bird-ready");
    assert_eq!(cni["ipam"], json!({"type": "calico-ipam", "assign_ipv4": "true", "assign_ipv6": "true"}));
}
