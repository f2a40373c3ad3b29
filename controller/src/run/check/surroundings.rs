//! Warns about problems that this machine's routes, firewall and missing programs would cause. None of them prevents a start.

use std::path::Path;

use worker::host::firewall::{self, Firewall};
use worker::host::routes;
use worker::preflight;

use super::{listeners, plan_of, ranges_with_own_address};
use crate::config::{Cidr, ClusterSpec, Provider};
use crate::run::ControllerOptions;

pub const KUBELET_PORT: u16 = 10250;

pub fn warnings(options: &ControllerOptions) -> Vec<String> {
    let data_dir = &options.paths.data_dir;
    let is_node = options.worker.is_some();
    let is_for_others = |setting: &str| {
        ["spec.api.", "spec.konnectivity.agentPort"].iter().any(|start| setting.starts_with(start))
            || setting.ends_with("peerAddress") && !options.single
    };
    let claims =
        listeners(options, &plan_of(options)).into_iter().filter(|claim| is_for_others(claim.configured_by));
    let ports: Vec<u16> = claims.map(|claim| claim.port).chain(is_node.then_some(KUBELET_PORT)).collect();
    let overlap = overlap(&options.config.spec).filter(|_| ranges_with_own_address(options).is_empty());
    let firewall = dropped(data_dir, &ports, is_node).map(|dropped| format!("firewall: {dropped}"));
    overlap.into_iter().chain(firewall).chain(missing_programs(data_dir)).collect()
}

/// Reports a route that overlaps the cluster's ranges. With a custom network provider the range of pods is skipped, because that
/// provider's routes cannot be told from others.
pub fn overlap(spec: &ClusterSpec) -> Option<String> {
    let texts = |ranges: Vec<Cidr>| ranges.iter().map(Cidr::to_string).collect::<Vec<_>>();
    let pods = if spec.network.provider == Provider::Custom { Vec::new() } else { spec.pod_cidrs() };
    Some(format!("{}; {}", routes::overlap(&texts(pods), &texts(spec.service_cidrs()))?, routes::REMEDY))
}

pub fn dropped(data_dir: &Path, ports: &[u16], is_node: bool) -> Option<String> {
    Some(format!("{}; {}", Firewall::read(data_dir).drops(ports, is_node)?, firewall::REMEDY))
}

pub fn missing_programs(data_dir: &Path) -> Option<String> {
    let missing = preflight::missing_programs(data_dir);
    (!missing.is_empty()).then(|| {
        format!("{}; install the missing program, or correct the file that names it", missing.join("; "))
    })
}
