//! Finds the problems that would make a start fail, without starting anything.
//!
//! Tools call `config validate` and `install` while they can still roll back to the old k0s. So the checks work while a k0s runs,
//! and change nothing in its directories. `of_settings` makes the checks that apply on every machine, `machine` examines this
//! machine, and `programs` asks the components.

pub mod machine;
pub mod programs;
pub(crate) mod surroundings;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use worker::host::ports::PortClaim;

use super::{ControllerOptions, facts};
pub use crate::compat::run::check::settings;
use crate::config::{Cidr, Datastore, K0sConfig, PEER_PORT, Provider};
use crate::os::accounts::Accounts;
use crate::plan::check::{self, Findings};
use crate::plan::{self, Facts, Konnectivity, Plan};

/// Checks the configuration together with the flags.
pub(crate) fn of_settings(options: &ControllerOptions) -> Findings {
    let plan = plan_of(options);
    let mut findings = check::of_arguments(&options.config, &plan);
    findings.warnings.extend(ranges_with_own_address(options));
    findings.errors.extend(unknown_profile(options));
    let own = listeners(options, &plan);
    let of_node = node_listeners(options);
    for (n, claim) in own.iter().enumerate() {
        findings.errors.extend(own[..n].iter().filter_map(|earlier| check::conflict(earlier, claim)));
        let conflicts = of_node.iter().filter_map(|other| check::conflict(claim, other));
        match options.worker {
            Some(_) => findings.errors.extend(conflicts),
            None => findings
                .warnings
                .extend(conflicts.map(|conflict| format!("on a controller that runs pods, {conflict}"))),
        }
    }
    findings
}

/// Warns if this machine's address is in the range of pods or services, because pods cannot reach machines in those ranges.
fn ranges_with_own_address(options: &ControllerOptions) -> Vec<String> {
    let spec = &options.config.spec;
    let address = options.config.spec.api.address;
    let Ok(own) = format!("{address}/{}", if address.is_ipv6() { 128 } else { 32 }).parse::<Cidr>() else {
        return Vec::new();
    };
    let ranges = [("pods", spec.pod_cidrs()), ("services", spec.service_cidrs())];
    let overlapping = ranges
        .into_iter()
        .filter_map(|(of, ranges)| Some((of, ranges.into_iter().find(|range| range.overlaps(&own))?)));
    let warning = |(of, range)| {
        format!(
            "spec.network: the range of {of}, {range}, contains this machine's address {address}. For a new cluster, choose a range that \
             none of your networks uses"
        )
    };
    overlapping.map(warning).collect()
}

/// Checks `--profile` only on a single node without dynamic configuration. Otherwise the profile may be defined elsewhere.
fn unknown_profile(options: &ControllerOptions) -> Option<String> {
    let name = &options.worker.as_ref().filter(|_| options.single && !options.has_dynamic_config)?.profile;
    let is_known =
        name == "default" || options.config.spec.worker_profiles.iter().any(|profile| profile.name == *name);
    (!is_known).then(|| {
        format!("--profile: spec.workerProfiles has no profile {name:?}: add it, or leave out the flag")
    })
}

fn plan_of(options: &ControllerOptions) -> Plan {
    plan_with(options, &options.config)
}

/// Returns the control plane's components with their arguments, for the checks. It uses no system users, and includes
/// konnectivity unless konnectivity is turned off.
fn plan_with(options: &ControllerOptions, config: &K0sConfig) -> Plan {
    let is_off = options.single || is_disabled(options, plan::KONNECTIVITY_SERVER);
    let konnectivity = (!is_off).then(|| Konnectivity { server_id: String::new(), servers: 1 });
    let mut facts = Facts { konnectivity, ..facts::of_plan(options, Accounts::default()) };
    facts.has_peers &= !options.is_only_controller();
    plan::of_control_plane(config, &facts)
}

fn is_disabled(options: &ControllerOptions, name: &str) -> bool {
    options.disabled.iter().any(|component| component.name() == name)
}

/// The ports of the components and of this process.
fn listeners(options: &ControllerOptions, plan: &Plan) -> Vec<PortClaim> {
    let api = &options.config.spec.api;
    let mut claims = plan.ports.clone();
    if options.serves_join_api() {
        let address = api.only_bind_to_address.then_some(api.address);
        let port = api.k0s_api_port.get();
        claims.push(PortClaim {
            component: "the join API",
            address,
            port,
            configured_by: "spec.api.k0sApiPort",
        });
    }
    claims.extend(peer_listener(options));
    claims
}

fn peer_listener(options: &ControllerOptions) -> Option<PortClaim> {
    let Datastore::Raft { peer_address, .. } = &options.datastore else { return None };
    let address = peer_address.parse().ok();
    let configured_by = "spec.storage.etcd.peerAddress";
    Some(PortClaim { component: "the datastore", address, port: PEER_PORT, configured_by })
}

/// The ports of a node, as far as the configuration determines them.
fn node_listeners(options: &ControllerOptions) -> Vec<PortClaim> {
    let spec = &options.config.spec;
    let loopback = Some(IpAddr::from(Ipv4Addr::LOCALHOST));
    let network = &spec.network;
    let mut claims = Vec::new();
    let mut add = |component, address, port, configured_by| {
        claims.push(PortClaim { component, address, port, configured_by })
    };
    let is_identity = |argument: &String| ["hostname-override", "node-ip"].contains(&argument.as_str());
    // Worker profiles and extra arguments can change the kubelet's ports, so the ports are known only if there are neither.
    if spec.worker_profiles.is_empty()
        && options.worker.iter().flat_map(|node| node.kubelet.extra_args.keys()).all(is_identity)
    {
        add("the kubelet", None, 10250, "port in a worker profile");
        add("the kubelet", loopback, 10248, "healthzPort in a worker profile");
    }
    if !network.kube_proxy.disabled && !is_disabled(options, "kube-proxy") {
        let addresses = [&network.kube_proxy.metrics_bind_address, &network.kube_proxy.healthz_bind_address];
        for address in addresses.into_iter().filter_map(|address| address.parse::<SocketAddr>().ok()) {
            add("kube-proxy", Some(address.ip()), address.port(), "spec.network.kubeProxy");
        }
    }
    if network.provider == Provider::KubeRouter && !is_disabled(options, "network-provider") {
        let port = network.kube_router.metrics_port.try_into().unwrap_or(0);
        add("kube-router", None, port, "spec.network.kuberouter.metricsPort");
    }
    if network.node_local_load_balancing.enabled && !options.single {
        let ports = network.node_local_load_balancing.ports();
        for port in [ports.api_server, ports.konnectivity] {
            add("the node's load balancer", loopback, port.get(), "spec.network.nodeLocalLoadBalancing");
        }
    }
    claims
}
