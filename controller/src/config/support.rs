//! The list of settings that this release does not support.
//!
//! The configuration is parsed and checked in full. A setting whose feature is missing is then refused, never ignored. Setting it
//! to its default is fine. A setting that has no effect upstream either, or will never have one here, is accepted with a warning.

use std::path::Path;

use serde_json::Value;

use super::field::Field;
use super::problem::{FieldError, FieldPath, Report};
use super::{Datastore, K0sConfig};

/// Fields that must be empty while control plane load balancing is enabled, each with the remedy that its error message gives.
pub(super) const NEED_KEEPALIVED: &[(&str, &str)] = &[
    (
        "spec.network.controlPlaneLoadBalancing.keepalived.virtualServers",
        "it needs IPVS: remove the field, and k0s balances the connections itself",
    ),
    (
        "spec.network.controlPlaneLoadBalancing.keepalived.configTemplateVRRP",
        "it needs keepalived: use only vrrpInstances",
    ),
    (
        "spec.network.controlPlaneLoadBalancing.keepalived.configTemplateVS",
        "it needs keepalived: use only vrrpInstances",
    ),
];

/// Fields that are accepted only because existing files have them. Setting one causes a warning with the reason that is listed here.
pub(super) const WITHOUT_EFFECT: &[(&str, &str)] = &[
    ("spec.telemetry.enabled", "k0s never sends telemetry"),
    ("spec.installConfig.users.etcdUser", "the datastore is in the k0s process"),
    ("spec.installConfig.users.kineUser", "the datastore is in the k0s process"),
    ("spec.extensions.storage", "upstream k0s has also ignored it since 1.31"),
    ("spec.images.calico.windows", "Calico for Windows is not part of this release"),
    ("spec.images.pushgateway", "each controller serves its metrics itself"),
    ("spec.images.windows.kubeproxy", "kube-proxy for Windows is not part of this release"),
];

/// Reports every setting whose feature is missing.
pub fn check(config: &K0sConfig, default: &K0sConfig, data_dir: &Path, report: &mut Report) {
    let actual = config.write();
    let usual = default.write();
    let changed = |path: &str| {
        let pointer = format!("/{}", path.replace('.', "/"));
        let mut changed = Vec::new();
        differences(FieldPath::from(path), actual.pointer(&pointer), usual.pointer(&pointer), &mut changed);
        changed
    };
    let is_enabled =
        config.spec.network.control_plane_load_balancing.as_ref().is_some_and(|shared| shared.enabled);
    for (path, detail) in NEED_KEEPALIVED.iter().filter(|_| is_enabled) {
        if !changed(path).is_empty() {
            report.add(FieldError::NotBuilt { path: FieldPath::from(*path), detail: (*detail).to_owned() });
        }
    }
    for (path, why) in WITHOUT_EFFECT {
        if !changed(path).is_empty() {
            report.warn_of(&FieldPath::from(*path), format!("{path} has no effect: {why}"));
        }
    }
    match config.spec.storage.datastore(data_dir) {
        Err(error) => report.add(error),
        Ok(Datastore::ExternalEtcd(_)) if config.spec.keeps_history() == Some(true) => report.invalid(
            &FieldPath::from("spec.history.enabled"),
            "true",
            "k0s keeps no history of an external etcd: remove the field, or move the cluster with `k0s datastore move`",
        ),
        Ok(_) => {}
    }
}

/// Collects the deepest fields that differ. An empty section counts as a missing section.
fn differences(at: FieldPath, actual: Option<&Value>, default: Option<&Value>, found: &mut Vec<FieldPath>) {
    let is_filled = |value: &&Value| value.as_object().is_none_or(|map| !map.is_empty());
    let actual = actual.filter(is_filled);
    let default = default.filter(is_filled);
    match (actual, default) {
        (Some(Value::Object(actual)), Some(Value::Object(default))) => {
            let removed = default.keys().filter(|key| !actual.contains_key(*key));
            for key in actual.keys().chain(removed) {
                differences(at.child(key), actual.get(key), default.get(key), found);
            }
        }
        (actual, default) if actual == default => {}
        _ => found.push(at),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Catches an entry whose field was renamed, and which would therefore match nothing.
    #[test]
    fn every_line_names_a_field_that_exists() {
        for path in NEED_KEEPALIVED.iter().chain(WITHOUT_EFFECT).map(|(path, _)| path) {
            let mut config = K0sConfig::default();
            let mut report = Report::default();
            // `[7]` is invalid for every field: a section or a string cannot be a list, and no list accepts the item 7.
            let node =
                path.rsplit('.').fold(serde_json::json!([7]), |node, key| serde_json::json!({ key: node }));
            config.read(node, &FieldPath::root(), &mut report);
            let problems = report.into_warnings().unwrap_err().to_string();
            assert!(problems.starts_with(path) && !problems.contains("unknown field"), "{path}: {problems}");
        }
    }

    #[test]
    fn defaults_are_supported() {
        let config = K0sConfig::default();
        let mut report = Report::default();
        check(&config, &config, Path::new("/data"), &mut report);
        assert_eq!(report.into_warnings(), Ok(Vec::new()));
    }
}
