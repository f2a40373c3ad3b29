//! Finds arguments and ports that would make a control plane component exit, before any process runs.
//!
//! This module is pure. It looks at the final arguments, so it covers `extraArgs`, `rawArgs` and flags alike. The rules mirror
//! the components' own validation. Flags that a component rejects while parsing are left to `run::check`, which runs the programs.

use std::net::IpAddr;

use worker::host::ports::PortClaim;

use super::kube_controller_manager::{NODE_BITS_MAX, NODE_MASKS};
use super::{KUBE_APISERVER, KUBE_CONTROLLER_MANAGER, KUBE_SCHEDULER, Plan, last_value};
pub use crate::compat::plan::arguments;
use crate::config::{Cidr, K0sConfig, Provider, PullPolicy};

/// Messages that name a setting and its remedy.
#[derive(Debug, Default)]
pub struct Findings {
    pub errors: Vec<String>,
    pub warnings: Vec<String>,
}

pub(crate) fn of_arguments(config: &K0sConfig, plan: &Plan) -> Findings {
    let mut findings = Findings::default();
    for spec in plan.stages.iter().flatten() {
        match spec.name.as_str() {
            KUBE_APISERVER => {
                api_server(&spec.args, &mut findings);
                admission(config, &spec.args, &mut findings);
            }
            KUBE_CONTROLLER_MANAGER => {
                listener("spec.controllerManager", &spec.args, &mut findings);
                pod_ranges(config, &spec.args, &mut findings);
            }
            KUBE_SCHEDULER => listener("spec.scheduler", &spec.args, &mut findings),
            _ => {}
        }
    }
    findings
}

/// Returns a message if `a` and `b` would listen on the same port.
pub fn conflict(a: &PortClaim, b: &PortClaim) -> Option<String> {
    let only = |claim: &PortClaim| claim.address.filter(|address| !address.is_unspecified());
    let shares_address = only(a).zip(only(b)).is_none_or(|(a, b)| a == b);
    (a.port == b.port && a.port != 0 && shares_address).then(|| {
        format!(
            "{} ({}) and {} ({}) would both listen on port {}: choose another port for one of them",
            a.component, a.configured_by, b.component, b.configured_by, a.port
        )
    })
}

fn api_server(args: &[String], findings: &mut Findings) {
    let has = |name| last_value(args, name).is_some_and(|value| !value.is_empty());
    let exclusive =
        [("authorization-config", "authorization-mode"), ("authentication-config", "oidc-issuer-url")];
    for (file, flag) in exclusive.into_iter().filter(|(file, flag)| has(file) && has(flag)) {
        findings.errors.push(format!(
            "spec.api.extraArgs: kube-apiserver refuses {file} together with {flag}: remove one"
        ));
    }
    if has("audit-log-path") && !has("audit-policy-file") {
        let warning = "spec.api.extraArgs[audit-log-path]: the audit log stays empty without a policy: set audit-policy-file, too";
        findings.warnings.push(warning.to_owned());
    }
}

fn admission(config: &K0sConfig, args: &[String], findings: &mut Findings) {
    findings.warnings.extend(super::hardening::warnings(config));
    // The flag may be repeated, and its value may be the next word.
    let is_on = |plugin| {
        (1..=args.len())
            .filter_map(|end| last_value(&args[..end], super::kube_apiserver::PLUGINS))
            .any(|list| list.contains(plugin))
    };
    if !is_on("NodeRestriction") {
        findings.warnings.push("spec.api disables the admission plugin NodeRestriction: every kubelet may change all nodes and pods".to_owned());
    }
    if is_on("AlwaysPullImages") && config.spec.images.default_pull_policy != PullPolicy::Always {
        let warning = "spec.api enables AlwaysPullImages, and no registry has the bundled system images: set spec.images.default_pull_policy to Always";
        findings.warnings.push(warning.to_owned());
    }
}

fn listener(section: &str, args: &[String], findings: &mut Findings) {
    if let Some(port) = last_value(args, "secure-port").filter(|port| port.parse::<u16>().is_err()) {
        findings.errors.push(format!(
            "{section}.extraArgs[secure-port]: Invalid value: {port:?}: must be a number up to 65535"
        ));
    }
    if let Some(address) =
        last_value(args, "bind-address").filter(|address| address.parse::<IpAddr>().is_err())
    {
        findings.errors.push(format!(
            "{section}.extraArgs[bind-address]: Invalid value: {address:?}: must be an IP address"
        ));
    }
}

fn pod_ranges(config: &K0sConfig, args: &[String], findings: &mut Findings) {
    let is_off =
        last_value(args, "allocate-node-cidrs").is_some_and(|value| value.eq_ignore_ascii_case("false"));
    if is_off {
        return;
    }
    let ranges = |name| -> Vec<Cidr> {
        last_value(args, name)
            .unwrap_or_default()
            .split(',')
            .filter_map(|range| range.trim().parse().ok())
            .collect()
    };
    let pods = ranges("cluster-cidr");
    let services = ranges("service-cluster-ip-range");
    // kube-controller-manager treats 0 as unset.
    let [single, ipv4, ipv6] = NODE_MASKS.map(|name| last_value(args, name).filter(|mask| *mask != "0"));
    let is_mixed = match pods.as_slice() {
        [range] if range.is_ipv6() => ipv4.or(single.and(ipv6)).is_some(),
        [] | [_] => ipv6.or(single.and(ipv4)).is_some(),
        _ => single.is_some(),
    };
    if is_mixed {
        return findings.errors.push(
            "spec.controllerManager.extraArgs: give node-cidr-mask-size alone for one address family, or \
             node-cidr-mask-size-ipv4 and node-cidr-mask-size-ipv6 with dual stack"
                .to_owned(),
        );
    }
    for range in pods {
        let field = match range.is_ipv6() && config.spec.network.dual_stack.enabled {
            true => "spec.network.dualStack.IPv6podCIDR",
            false => "spec.network.podCIDR",
        };
        let (name, mask) = match single {
            Some(mask) => (NODE_MASKS[0], mask),
            None if range.is_ipv6() => (NODE_MASKS[2], ipv6.unwrap_or("64")),
            None => (NODE_MASKS[1], ipv4.unwrap_or("24")),
        };
        let first = range.prefix();
        let bits = range.prefix() + range.host_bits();
        let last = if range.is_ipv6() { bits.min(first + NODE_BITS_MAX) } else { bits };
        if !mask.parse().is_ok_and(|mask: u8| (first..=last).contains(&mask)) {
            findings.errors.push(format!(
                "{field}: Invalid value: \"{range}\": kube-controller-manager cannot divide it into a /{mask} for each node: choose another \
                 range, or set spec.controllerManager.extraArgs[{name}] to a number from {first} to {last}"
            ));
        }
        for service in services.iter().filter(|service| service.overlaps(&range)) {
            let overlap = format!("{field}: {range} overlaps the range of services (serviceCIDR), {service}");
            // With a custom network provider, the overlap is only a warning, because that provider may not use the nodes' pod ranges.
            match service.prefix() <= range.prefix() && config.spec.network.provider != Provider::Custom {
                true => findings.errors.push(format!(
                    "{overlap}, so no node gets addresses for pods: choose ranges that do not overlap"
                )),
                false => findings
                    .warnings
                    .push(format!("{overlap}: nodes get no addresses from the overlapping part")),
            }
        }
    }
}
