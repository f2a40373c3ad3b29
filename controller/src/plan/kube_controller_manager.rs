//! kube-controller-manager: its arguments and its port.

use std::path::PathBuf;

use worker::host::arguments::{Arguments, Overridden};
use worker::host::paths::Paths;

use super::{Facts, Process};
use crate::config::{ClusterSpec, K0sConfig};
use crate::os::accounts::Account;

pub const NAME: &str = "kube-controller-manager";
/// kube-controller-manager divides an IPv6 range into at most 2^16 parts.
pub(super) const NODE_BITS_MAX: u8 = 16;
pub(super) const NODE_MASKS: [&str; 3] =
    ["node-cidr-mask-size", "node-cidr-mask-size-ipv4", "node-cidr-mask-size-ipv6"];

const SECURE_PORT: u16 = 10257;
const NODE_MASK_IPV4: u8 = 24;
const NODE_MASK_IPV6: u8 = 117;

pub(super) fn process(config: &K0sConfig, facts: &Facts, overridden: &mut Vec<Overridden>) -> Process {
    let spec = &config.spec;
    let mut arguments = arguments(config, facts);
    // Apply the command line's arguments first, so that the configuration overrides them, as in upstream k0s.
    let from_flag = &facts.controller_manager_extra_args;
    overridden.extend(arguments.override_with(NAME, from_flag, "--kube-controller-manager-extra-args"));
    let extra = &spec.controller_manager.extra_args;
    overridden.extend(arguments.override_with(NAME, extra, "spec.controllerManager.extraArgs"));
    set_node_masks(&mut arguments, spec);
    super::set_feature_gates(&mut arguments, NAME, spec);
    let port = super::loopback_port(
        NAME,
        &arguments,
        &spec.controller_manager.raw_args,
        SECURE_PORT,
        "spec.controllerManager.extraArgs[secure-port]",
    );
    Process {
        name: NAME,
        account: Account::KubeApiserver,
        argv: arguments.into_argv(&spec.controller_manager.raw_args),
        readiness: super::healthz(&port),
        ports: vec![port],
        stop_grace: worker::supervise::STOP_GRACE,
        files_generation: facts.renewals,
    }
}

/// Returns the path of a file with only the CA's own certificate. `ca.crt` may contain a chain, which the signer rejects.
pub fn signing_certificate(paths: &Paths) -> PathBuf {
    paths.run_dir.join("ca-signing.crt")
}

fn arguments(config: &K0sConfig, facts: &Facts) -> Arguments {
    let pki = |file: &str| facts.paths.pki(file).display().to_string();
    let mut set = Arguments::default();
    for kubeconfig in ["kubeconfig", "authentication-kubeconfig", "authorization-kubeconfig"] {
        set.set(kubeconfig, pki("ccm.conf"));
    }
    set.set("client-ca-file", pki("ca.crt"));
    set.set("root-ca-file", pki("ca.crt"));
    set.set("cluster-signing-cert-file", signing_certificate(&facts.paths).display());
    set.set("cluster-signing-key-file", pki("ca.key"));
    set.set("requestheader-client-ca-file", pki("front-proxy-ca.crt"));
    set.set("service-account-private-key-file", pki("sa.key"));
    set.set("cluster-cidr", super::joined(&config.spec.pod_cidrs()));
    set.set("service-cluster-ip-range", super::joined(&config.spec.service_cidrs()));
    set.set("allocate-node-cidrs", true);
    set.set("bind-address", "127.0.0.1");
    set.set("cluster-name", "k0s");
    set.set("controllers", "*,bootstrapsigner,tokencleaner");
    set.set("leader-elect", facts.has_peers);
    set.set("use-service-account-credentials", true);
    // At startup, kube-controller-manager creates a service account and a token for each of its controllers, through a single
    // client. With the default burst of 30, that takes seconds.
    set.set("kube-api-burst", 200);
    set.set("terminated-pod-gc-threshold", 12500);
    set.set("profiling", false);
    set.set("v", facts.log_levels.of(NAME));
    set
}

/// Sets the mask sizes of the nodes' pod ranges, unless the user has set them.
fn set_node_masks(set: &mut Arguments, spec: &ClusterSpec) {
    let [single, ipv4, ipv6] = NODE_MASKS;
    let raw_args = &spec.controller_manager.raw_args;
    let ranges = spec.pod_cidrs();
    for range in &ranges {
        let (of_family, mask) = match range.is_ipv6() {
            true => (ipv6, node_mask_ipv6(range.prefix())),
            false => (ipv4, NODE_MASK_IPV4),
        };
        if ranges.len() > 1 {
            set.set_default(of_family, mask);
        // kube-controller-manager rejects the general mask flag together with the flag for one address family.
        } else if set.value(of_family).or(super::last_value(raw_args, of_family)).is_none() {
            set.set_default(single, mask);
        }
    }
}

/// Returns the prefix length of a node's IPv6 range. It is /117, as in upstream k0s, if that works. With a larger pod range, each
/// node gets a /64 if that leaves room for 256 nodes, and otherwise the smallest range that kube-controller-manager allows.
fn node_mask_ipv6(prefix: u8) -> u8 {
    let longest = prefix + NODE_BITS_MAX;
    longest.min(if prefix <= 56 { 64 } else { NODE_MASK_IPV6 })
}
