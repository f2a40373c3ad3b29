//! Tests that take over the objects in `tests/takeover`, which were recorded from upstream k0s controllers.

use std::fs;

use serde_json::json;

use super::*;
use crate::cluster::addons::tests::with_controllers;

const MINORS: [&str; 3] = ["1.35", "1.36", "1.37"];

fn read(name: &str) -> String {
    fs::read_to_string(format!("{}/tests/takeover/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

fn recorded(minor: &str, config: &str) -> Vec<Value> {
    read(&format!("{config}-{minor}.jsonl")).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns a `spec.images` section that names the running images.
fn images(running: &[Value]) -> Value {
    let text = json!(running).to_string();
    let image = |name: &str| {
        let version = text.split_once(&format!("k0sproject/{name}:"))?.1.split('"').next();
        Some(json!({"image": format!("quay.io/k0sproject/{name}"), "version": version}))
    };
    json!({
        "konnectivity": image("apiserver-network-proxy-agent"),
        "metricsserver": image("metrics-server"),
        "kubeproxy": image("kube-proxy"),
        "coredns": image("coredns"),
        "kuberouter": {"cni": image("kube-router"), "cniInstaller": image("cni-node")},
        "calico": {"cni": image("calico-cni"), "node": image("calico-node"), "kubecontrollers": image("calico-kube-controllers")},
    })
}

/// Merges `change` into the configuration's `spec`, and returns the manifests that k0s applies when it starts with the result.
fn start(config: &str, change: &Value, running: &[Value]) -> Vec<Value> {
    let mut config: Value = serde_saphyr::from_str(&read(&format!("{config}.yaml"))).unwrap();
    json_patch::merge(&mut config["spec"]["images"], &images(running));
    json_patch::merge(&mut config["spec"], change);
    let mut applied = Vec::new();
    for addon in with_controllers(0, &config.to_string(), &[], 1) {
        let mut objects = addon.objects.unwrap().unwrap_or_default();
        keep_running_pods(&mut objects, running, &addon.patches);
        applied.extend(objects);
    }
    applied
}

/// The objects whose pods or files change, each with the settings that differ.
fn changes(before: &[Value], after: &[Value]) -> Vec<String> {
    let settings =
        |object: &Value| &settings::of_pod(template(object)) | &settings::of_files(&object["data"]);
    let change = |old: &Value| {
        let kind = old["kind"].as_str()?;
        let name = old["metadata"]["name"].as_str()?;
        let new = after.iter().find(|new| new["kind"] == kind && new["metadata"]["name"] == name).unwrap();
        for fixed in ["selector", "clusterIP"] {
            assert_eq!(old["spec"][fixed], new["spec"][fixed], "{name}");
        }
        (template(old) != template(new) || is_config_map(old) && old["data"] != new["data"])
            .then(|| format!("{name} {kind} {:?}", &settings(old) ^ &settings(new)))
    };
    before.iter().filter_map(change).collect()
}

#[test]
fn the_same_configuration_replaces_no_pod() {
    let mut found = Vec::new();
    for minor in MINORS {
        for config in ["default", "changed", "calico"] {
            let upstream = recorded(minor, config);
            let first = start(config, &json!({}), &upstream);
            found.extend(
                changes(&upstream, &first).iter().map(|change| format!("{config}-{minor}: {change}")),
            );
            assert_eq!(start(config, &json!({}), &first), first);
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn a_change_at_the_takeover_or_after_it_replaces_the_pods_that_it_concerns() {
    let patch = json!({"type": "MergePatch", "content": "spec: {template: {spec: {dnsPolicy: None}}}"});
    let patches = json!([{"target": {"kind": "Deployment", "name": "coredns"}, "patch": patch}]);
    for (config, change, name) in [
        ("default", json!({"images": {"metricsserver": {"version": "v9"}}}), "metrics-server"),
        ("default", json!({"konnectivity": {"agentPort": 1234}}), "konnectivity-agent"),
        ("default", json!({"network": {"coreDNS": {"patches": patches}}}), "coredns"),
        ("default", json!({"network": {"kuberouter": {"ipMasq": true}}}), "kube-router"),
        (
            "default",
            json!({"network": {"kubeProxy": {"iptables": {"localhostNodePorts": false}}}}),
            "kube-proxy",
        ),
        ("changed", json!({"network": {"kubeProxy": {"extraArgs": null}}}), "kube-proxy"),
        ("changed", json!({"featureGates": null}), "kube-proxy"),
        ("calico", json!({"network": {"calico": {"mtu": 1300}}}), "calico-node"),
    ] {
        let upstream = recorded("1.36", config);
        for running in [start(config, &json!({}), &upstream), upstream] {
            let found = changes(&running, &start(config, &change, &running));
            assert!(
                !found.is_empty() && found.iter().all(|found| found.starts_with(name)),
                "{change}: {found:#?}"
            );
        }
    }
}
