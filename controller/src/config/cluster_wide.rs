//! The part of the configuration that all controllers share, as an object in the Kubernetes API (dynamic configuration).
//!
//! Addresses, datastore and accounts belong to each controller and are read from its file, as are settings that cannot change
//! while the cluster runs. Pure; `cluster::configuration` reads and writes the object.

use serde_json::{Map, Value, json};

use super::field::Field;
use super::problem::{FieldPath, Report};
use super::{ClusterSpec, DualStack, K0sConfig, Repository};

/// Sections and fields of `spec` that are read from each controller's file.
const NODE_OWN: [&str; 9] = [
    "/api",
    "/backup",
    "/history",
    "/installConfig",
    "/storage",
    "/network/clusterDomain",
    "/network/controlPlaneLoadBalancing",
    "/network/primaryAddressFamily",
    "/network/serviceCIDR",
];

/// Returns true if a controller reads this field from its file even with dynamic configuration. `pointer` is relative to `spec`.
pub(crate) fn is_always_read_from_file(pointer: &str) -> bool {
    // `dualStack` is included because kube-apiserver takes the service ranges from the file's `dualStack`.
    let mut own = NODE_OWN.iter().chain(&["/hardening", "/network/dualStack"]);
    own.any(|own| pointer.strip_prefix(own).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')))
}

/// Returns the configuration `own`, with its cluster-wide part replaced by that of `object`.
pub fn merged(own: &K0sConfig, object: &Value, report: &mut Report) -> K0sConfig {
    let mut spec = object.get("spec").cloned().unwrap_or_default();
    for name in ["backup", "history"].into_iter().filter(|name| spec[name].is_object()) {
        report.warn_of(
            &FieldPath::from("spec").child(name),
            format!(
                "spec.{name} is read from the configuration file of each controller, not from this object"
            ),
        );
    }
    for path in NODE_OWN {
        remove(&mut spec, path);
    }
    let mut config = K0sConfig::default();
    config.spec.read(spec, &FieldPath::from("spec"), report);
    if ![None, own.spec.hardening].contains(&config.spec.hardening) {
        report.warn_of(
            &"spec.hardening".into(),
            "spec.hardening is read from the configuration file of each controller, not from this object",
        );
    }
    config.spec.hardening = own.spec.hardening;
    let ClusterSpec { api, storage, install_config, network, backup, history, .. } = own.spec.clone();
    config.spec.backup = backup;
    config.spec.history = history;
    config.spec.extensions.helm.repositories.iter_mut().for_each(Repository::settle);
    (config.spec.api, config.spec.storage, config.spec.install_config) = (api, storage, install_config);
    let merged = &mut config.spec.network;
    merged.cluster_domain = network.cluster_domain;
    merged.control_plane_load_balancing = network.control_plane_load_balancing;
    merged.primary_address_family = network.primary_address_family;
    merged.service_cidr = network.service_cidr;
    merged.settle();
    let service_range = |dual: &DualStack| dual.ipv6_service_cidr.filter(|_| dual.enabled);
    if service_range(&merged.dual_stack) != service_range(&network.dual_stack) {
        report.warn_of(&"spec.network.dualStack".into(), "spec.network.dualStack differs from this controller's file, from \
            which kube-apiserver takes the service ranges: make the same change in every controller's configuration file, and \
            restart the controllers",
        );
    }
    config
}

pub fn object(config: &K0sConfig) -> Value {
    let mut spec = ClusterSpec { hardening: None, ..config.spec.clone() }.write();
    for path in NODE_OWN {
        remove(&mut spec, path);
    }
    let spec = without_defaults(&spec, &ClusterSpec::default().write()).unwrap_or_else(|| json!({}));
    json!({
        "apiVersion": config.api_version.as_str(),
        "kind": "ClusterConfig",
        "metadata": {"name": "k0s", "namespace": "kube-system"},
        "spec": spec,
    })
}

fn remove(spec: &mut Value, path: &str) {
    let (section, field) = path.rsplit_once('/').expect("every path begins with a slash");
    if let Some(section) = spec.pointer_mut(section).and_then(Value::as_object_mut) {
        section.remove(field);
    }
}

/// Returns the parts of `value` that differ from `default`, or `None` if the two are equal.
pub fn without_defaults(value: &Value, default: &Value) -> Option<Value> {
    match (value, default) {
        (value, default) if value == default => None,
        (Value::Object(map), Value::Object(defaults)) => {
            let changed = map.iter().filter_map(|(key, value)| {
                let default = defaults.get(key).unwrap_or(&Value::Null);
                Some((key.clone(), without_defaults(value, default)?))
            });
            let changed: Map<String, Value> = changed.collect();
            (!changed.is_empty()).then_some(Value::Object(changed))
        }
        (value, _) => Some(value.clone()),
    }
}

/// The CustomResourceDefinition of the object.
pub fn definition() -> Value {
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "clusterconfigs.k0s.k0sproject.io"},
        "spec": {
            "group": "k0s.k0sproject.io",
            "names": {
                "kind": "ClusterConfig",
                "listKind": "ClusterConfigList",
                "plural": "clusterconfigs",
                "singular": "clusterconfig",
            },
            "scope": "Namespaced",
            "versions": [{
                "name": "v1beta1",
                "served": true,
                "storage": true,
                "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {
                    "type": "object",
                    "properties": {
                        "apiVersion": {"type": "string"},
                        "kind": {"type": "string"},
                        "metadata": {"type": "object"},
                        "spec": ClusterSpec::schema(),
                        "status": {"type": "object"},
                    },
                }},
            }],
        },
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::{HostAddresses, LoadedConfig, Overrides, StorageType};

    fn own(text: &str) -> K0sConfig {
        let address = "192.0.2.10".parse().unwrap();
        let host = HostAddresses { address, addresses: vec![address] };
        let default_storage = StorageType::Etcd;
        let overrides = Overrides { storage: None, default_storage, data_dir: Path::new("/data") };
        LoadedConfig::parse(text.as_bytes(), &overrides, &host).unwrap().config
    }

    #[test]
    fn object_has_what_differs_from_the_defaults_and_reads_back_as_the_same_configuration() {
        assert_eq!(own("").to_cluster_wide()["spec"], json!({}));
        let config = own(
            "spec: {api: {port: 7443}, network: {serviceCIDR: 10.50.0.0/16, kuberouter: {metricsPort: 0}}, \
             workerProfiles: [{name: a, values: {maxPods: 20}}]}",
        );
        let object = config.to_cluster_wide();
        let expected = json!({
            "network": {"kuberouter": {"metricsPort": 0}},
            "workerProfiles": [{"name": "a", "values": {"maxPods": 20}}],
        });
        assert_eq!(object["spec"], expected);
        assert_eq!(config.with_cluster_wide(&object, Path::new("/data")).unwrap().config.spec, config.spec);
    }

    #[test]
    fn configuration_of_a_backup_has_the_choices_of_the_user_and_no_addresses_of_the_host() {
        let on = |host: &str, text: &str| {
            let address = host.parse().unwrap();
            let host = HostAddresses { address, addresses: vec![address] };
            let overrides =
                Overrides { storage: None, default_storage: StorageType::Etcd, data_dir: Path::new("/data") };
            (LoadedConfig::parse(text.as_bytes(), &overrides, &host).unwrap().config, host)
        };
        let text = "spec: {api: {port: 7443}, storage: {type: kine, kine: {dataSource: 'postgres://u:secret@db/k'}}}";
        let (config, host) = on("192.0.2.10", text);
        let saved = config.to_portable_yaml(&host);
        assert!(!saved.contains("192.0.2.10"), "{saved}");
        assert_eq!(on("192.0.2.20", &saved).0, on("192.0.2.20", text).0);
    }

    #[test]
    fn settings_of_a_controller_are_not_read_from_the_object() {
        let config = own("spec: {api: {port: 7443}}");
        let object = json!({"spec": {"api": {"port": 1}, "network": {"clusterDomain": "x", "podCIDR": "10.9.0.0/16"}}});
        let merged = config.with_cluster_wide(&object, Path::new("/data")).unwrap().config.spec;
        assert_eq!((merged.api.port.get(), merged.network.cluster_domain.as_str()), (7443, "cluster.local"));
        assert_eq!(merged.network.pod_cidr.to_string(), "10.9.0.0/16");
        let object = json!({"spec": {"network": {"podCIDR": "invalid ip address"}}});
        let problems = config.with_cluster_wide(&object, Path::new("/data")).unwrap_err().to_string();
        assert_eq!(
            problems,
            "spec.network.podCIDR: Invalid value: \"invalid ip address\": invalid CIDR address"
        );
    }
}
