//! kube-apiserver under `spec.hardening: cis`: its arguments, and the files that they name. The user's own arguments win.
//!
//! `docs/operating/hardening.md` lists the items of the CIS benchmark, including those for the kubelet and the add-ons.

use std::path::PathBuf;

use serde_json::{Value, json};
use worker::host::arguments::Arguments;
use worker::host::paths::Paths;

use crate::config::{K0sConfig, PullPolicy};

const ADMISSION: &str = "admission-control-config-file";

pub(super) fn set_arguments(set: &mut Arguments, paths: &Paths) {
    let [(admission, _), (audit, _)] = files(paths);
    set.set(ADMISSION, admission.display());
    set.set("audit-policy-file", audit.display());
    set.set("audit-log-path", paths.data_dir.join("audit/audit.log").display());
    set.set("audit-log-maxage", 30);
    set.set("audit-log-maxbackup", 10);
    set.set("audit-log-maxsize", 100);
    set.set("audit-log-compress", true);
    set.set("service-account-extend-token-expiration", false);
}

pub(super) fn admission_plugins(config: &K0sConfig) -> Vec<&'static str> {
    let wanted = [
        ("DenyServiceExternalIPs", true),
        // This plugin does not start without its settings, which are in our admission file.
        ("EventRateLimit", !is_given(config, ADMISSION)),
        // This plugin is enabled only if the default pull policy is `Always`. Otherwise it would keep all pods from using the
        // images of an air-gap bundle.
        ("AlwaysPullImages", config.spec.images.default_pull_policy == PullPolicy::Always),
    ];
    wanted.into_iter().filter(|(_, fits)| *fits && config.is_hardened()).map(|(name, _)| name).collect()
}

/// Returns a warning for each of the user's arguments that overrides a part of the hardening.
pub(super) fn warnings(config: &K0sConfig) -> impl Iterator<Item = String> {
    [
        (
            ADMISSION,
            "sets neither Pod Security nor a rate limit for events: add both to the file that this flag names",
        ),
        (
            "encryption-provider-config",
            "encrypts nothing: if k0s has encrypted Secrets before, \
            first run `k0s secrets-encrypt disable` without this argument",
        ),
    ]
    .into_iter()
    .filter(|(flag, _)| config.is_hardened() && is_given(config, flag))
    .map(|(flag, consequence)| format!("spec.api sets {flag}, so spec.hardening {consequence}"))
}

pub fn encrypts_secrets(config: &K0sConfig) -> bool {
    config.spec.api.encrypt_secrets || config.is_hardened() && !is_given(config, "encryption-provider-config")
}

fn is_given(config: &K0sConfig, flag: &str) -> bool {
    config.spec.api.extra_args.contains_key(flag)
        || super::last_value(&config.spec.api.raw_args, flag).is_some()
}

pub fn files(paths: &Paths) -> [(PathBuf, Value); 2] {
    [
        (paths.run_dir.join("admission.json"), admission()),
        (paths.run_dir.join("audit-policy.json"), audit_policy()),
    ]
}

fn admission() -> Value {
    let events = json!({
        "apiVersion": "eventratelimit.admission.k8s.io/v1alpha1",
        "kind": "Configuration",
        "limits": [{"type": "Namespace", "qps": 50, "burst": 500}, {"type": "Server", "qps": 500, "burst": 5000}],
    });
    let pods = json!({
        "apiVersion": "pod-security.admission.config.k8s.io/v1",
        "kind": "PodSecurityConfiguration",
        "defaults": {"enforce": "baseline", "warn": "restricted", "audit": "restricted"},
        "exemptions": {"namespaces": ["kube-system"]},
    });
    json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AdmissionConfiguration",
        "plugins": [{"name": "EventRateLimit", "configuration": events}, {"name": "PodSecurity", "configuration": pods}],
    })
}

/// Returns the audit policy. It logs the user and the object of each request, but no body, which could contain a password. Only
/// probes and heartbeats are not logged.
fn audit_policy() -> Value {
    let leases = json!([{"group": "coordination.k8s.io", "resources": ["leases"]}]);
    let components = ["system:apiserver", "system:kube-controller-manager", "system:kube-scheduler"];
    json!({
        "apiVersion": "audit.k8s.io/v1",
        "kind": "Policy",
        "omitStages": ["RequestReceived"],
        "rules": [
            {"level": "None", "nonResourceURLs": ["/healthz*", "/livez*", "/readyz*"]},
            {"level": "None", "resources": leases, "verbs": ["get", "list"]},
            {"level": "None", "resources": leases, "userGroups": ["system:nodes"]},
            {"level": "None", "resources": leases, "users": components},
            // Do not log the reads with which every node examines its own readiness, three times a minute.
            {"level": "None", "resources": [{"group": "", "resources": ["nodes", "pods", "endpoints"]}], "verbs": ["get", "list"], "userGroups": ["system:nodes"]},
            {"level": "Metadata"},
        ],
    })
}
