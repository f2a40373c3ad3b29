//! Extracts the settings from a pod template or a ConfigMap, ignoring differences in how upstream k0s and we write them. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::config::GoDuration;

/// A set of settings, each in the form `path=value`.
pub type Settings = BTreeSet<String>;

/// Settings that contain one of these strings are ignored, because only upstream k0s or only this k0s writes them, or because
/// the two write them differently.
const NOT_COMPARED: [&str; 19] = [
    // The settings in this variable also appear in other variables.
    "/env/CNI_NETWORK_CONFIG=",
    "/env/CALICO_ROUTER_ID=",
    "/env/FELIX_BPFCONNECTTIMELOADBALANCING=",
    "/env/FELIX_BPFHOSTNETWORKEDNATWITHOUTCTLB=",
    "/env/FELIX_DebugSkipCTLBCleanup=",
    "/env/FELIX_VXLANMTUV6=",
    "/env/FELIX_WIREGUARDMTUV6=",
    "konnectivity-agent/env/K0S_CONTROLLER_COUNT=",
    "konnectivity-agent/env/KUBERNETES_SERVICE_",
    "konnectivity-agent/flags=--v=2",
    "nodeSelector/kubernetes.io/os=linux",
    "tolerations/key=CriticalAddonsOnly",
    // Upstream k0s 1.35 names only the first service range, and leaves out the default `healthzBindAddress`.
    "kube-router/flags=--service-cluster-ip-range=",
    "config.conf/healthzBindAddress=0.0.0.0:10256",
    "cni-conf.json/k0sChecksum=",
    "cni-conf.json/plugins/forceAddress=",
    "kubeconfig.conf/clusters/name=",
    "kubeconfig.conf/contexts/",
    "kubeconfig.conf/users/name=",
];
/// Fields of kube-proxy whose zero value is not their default.
const ZERO_COUNTS: [&str; 3] = ["/featureGates/", "/localhostNodePorts=", "/masqueradeBit="];

/// Returns the settings of a pod template that come from the configuration, or that users commonly patch.
pub fn of_pod(template: &Value) -> Settings {
    let pod = &template["spec"];
    let mut settings = Settings::new();
    for field in ["nodeSelector", "tolerations", "imagePullSecrets"] {
        add(field, &pod[field], &mut settings);
    }
    for container in items(&pod["initContainers"]).chain(items(&pod["containers"])) {
        let mut set =
            |field: &str, value| add(&format!("{}/{field}", text(&container["name"])), value, &mut settings);
        for field in ["image", "imagePullPolicy", "resources"] {
            set(field, &container[field]);
        }
        let words = items(&container["command"]).chain(items(&container["args"]));
        // The script that installs kube-router's CNI configuration is not a setting.
        words.filter(|_| container["name"] != "install-cniconf").for_each(|word| set("flags", word));
        // If two variables have the same name, the last one wins.
        let variables: BTreeMap<_, _> =
            items(&container["env"]).map(|variable| (text(&variable["name"]), &variable["value"])).collect();
        variables.into_iter().for_each(|(name, value)| set(&format!("env/{name}"), value));
    }
    compared(settings)
}

/// Returns the settings in a ConfigMap's `data`, whose files are YAML or JSON. Zero values and the order of ranges are ignored,
/// because upstream writes out zero values and orders ranges differently.
pub fn of_files(data: &Value) -> Settings {
    let mut settings = Settings::new();
    for (name, file) in data.as_object().into_iter().flatten() {
        add(name, &serde_saphyr::from_str(&text(file)).unwrap_or_else(|_| file.clone()), &mut settings);
    }
    let normal = |setting: String| {
        let (path, value) = setting.split_once('=')?;
        let is_zero = ["", "0", "0s", "false"].contains(&value)
            && !ZERO_COUNTS.iter().any(|field| setting.contains(field));
        let duration = value.parse::<GoDuration>().ok().and_then(|duration| duration.to_std());
        (!is_zero).then(|| {
            duration.map_or(format!("{path}={:?}", BTreeSet::from_iter(value.split(','))), |duration| {
                format!("{path}={duration:?}")
            })
        })
    };
    compared(settings).into_iter().filter_map(normal).collect()
}

/// Returns `value` with every list sorted and deduplicated.
pub fn all(value: &Value) -> Value {
    match value {
        Value::Array(items) => {
            BTreeSet::from_iter(items.iter().map(|item| all(item).to_string())).into_iter().collect()
        }
        Value::Object(fields) => fields.iter().map(|(name, value)| (name.clone(), all(value))).collect(),
        plain => plain.clone(),
    }
}

fn add(path: &str, value: &Value, settings: &mut Settings) {
    match value {
        Value::Null => {}
        Value::Array(items) => items.iter().for_each(|item| add(path, item, settings)),
        Value::Object(fields) => {
            fields.iter().for_each(|(name, value)| add(&format!("{path}/{name}"), value, settings))
        }
        plain => drop(settings.insert(format!("{path}={}", text(plain)))),
    }
}

fn compared(mut settings: Settings) -> Settings {
    settings.retain(|setting| !NOT_COMPARED.iter().any(|part| setting.contains(part)));
    settings
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
