//! Compares the configured address ranges with those that the cluster uses. Kubernetes cannot change the ranges, and after a
//! change its components fail without saying why. `capacity` warns before a range is used up.

mod capacity;

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use kube::ResourceExt;
use kube::api::PartialObjectMeta;
use worker::status::problems::Severity;

use crate::cluster::context::Context;
use crate::cluster::desired::ObjectState;
use crate::config::{Cidr, K0sConfig, Provider};
use crate::kubernetes::reconcile::{Cache, Decision, Describe, Failure, Part, Subject, Watches, all, named};
use crate::plan::joined;

/// k0s does not watch how full a service range is if it has more host bits than this. Such a range has room for more services
/// than Kubernetes supports.
const WATCHED_HOST_BITS_MAX: u8 = 16;
/// If the user passes one of these kube-controller-manager arguments, the user is responsible for the nodes' pod ranges.
const POD_RANGE_ARGUMENTS: [&str; 2] = ["allocate-node-cidrs", "cluster-cidr"];

pub struct Ranges {
    cx: Context,
    nodes: Cache<Vec<String>>,
    /// The address of the service `kubernetes`.
    service: Cache<IpAddr>,
    /// The ranges of each ServiceCIDR, and the addresses that services have.
    of_services: Option<(Cache<Vec<String>>, Cache<IpAddr>)>,
}

#[derive(Default)]
pub struct Facts {
    config: Arc<K0sConfig>,
    /// Names of the arguments in `--kube-controller-manager-extra-args`.
    arguments: Vec<String>,
    /// The name and the ranges of each node.
    nodes: Vec<(String, Vec<String>)>,
    /// Address of the service `kubernetes`.
    service: Option<IpAddr>,
    service_ranges: Vec<Cidr>,
    service_addresses: Vec<IpAddr>,
}

impl Ranges {
    pub fn new(cx: Context, watches: &mut Watches) -> Ranges {
        watches.value(&cx.desired);
        let is_small =
            cx.own.spec.service_cidrs().iter().any(|range| range.host_bits() <= WATCHED_HOST_BITS_MAX);
        let of_services = is_small.then(|| {
            let addresses = cx.all::<PartialObjectMeta<IPAddress>>();
            (
                watches.cache(cx.all::<ServiceCIDR>(), all(), |range| range.spec?.cidrs),
                watches.cache(addresses, all(), |address| address.name_any().parse().ok()),
            )
        });
        let ranges = |node: Node| Some(node.spec.and_then(|spec| spec.pod_cidrs).unwrap_or_default());
        let address = |service: Service| service.spec?.cluster_ip?.parse().ok();
        Ranges {
            nodes: watches.cache(cx.all(), all(), ranges),
            service: watches.cache(cx.within("default"), named("kubernetes"), address),
            of_services,
            cx,
        }
    }
}

impl Part for Ranges {
    type Facts = Facts;
    type Step = Infallible;

    fn subject(&self) -> Subject {
        Subject::warning("address ranges")
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let cx = &self.cx;
        let desired = cx.desired.borrow().clone();
        if desired.object == ObjectState::Unread {
            return Err(Failure::Unknown);
        }
        let mut facts = Facts {
            config: desired.config,
            arguments: cx.settings.controller_manager_arguments.clone(),
            nodes: self.nodes.read().describe("cannot check the ranges")?.into_iter().collect(),
            service: self.service.only().describe("cannot check the ranges")?,
            ..Facts::default()
        };
        if let Some((ranges, addresses)) = &self.of_services {
            let ranges = ranges.read().describe("cannot check the ranges")?.into_values().flatten();
            facts.service_ranges = ranges.filter_map(|range| range.parse().ok()).collect();
            facts.service_addresses =
                addresses.read().describe("cannot check the ranges")?.into_values().collect();
        }
        Ok(facts)
    }

    fn decide(facts: Facts, decision: &mut Decision<Infallible>) {
        for (subject, problem, remedy) in [
            (
                "pod addresses",
                of_pods(&facts),
                "set spec.network.podCIDR back to its previous value, or delete the Node objects and restart their machines",
            ),
            (
                "service addresses",
                of_services(&facts),
                "set spec.network.serviceCIDR back to its previous value and restart k0s: this range cannot change in an existing cluster",
            ),
        ] {
            if let Some(problem) = problem {
                decision.problem(Subject::new(Severity::NotReady, subject).remedy(remedy), problem);
            }
        }
        let spec = &facts.config.spec;
        // Calico assigns pod addresses by itself, and does not use the nodes' ranges.
        if spec.network.provider != Provider::Calico
            && let Some((severity, message)) = capacity::of_pods(&spec.pod_cidrs(), &facts.nodes)
        {
            let remedy = "delete the nodes that are gone, or set spec.network.podCIDR to a larger range that contains the present \
                          one, and restart k0s on each controller";
            decision.problem(Subject::new(severity, "room for nodes").remedy(remedy), message);
        }
        if let Some(message) = capacity::of_services(&facts.service_ranges, &facts.service_addresses) {
            let remedy = "spec.network.serviceCIDR cannot change, so delete unused services, or add a range with a ServiceCIDR object";
            decision.problem(Subject::warning("room for services").remedy(remedy), message);
        }
    }

    async fn act(&self, step: &Infallible) -> Result<(), Failure> {
        match *step {}
    }
}

fn of_pods(Facts { config, arguments, nodes, .. }: &Facts) -> Option<String> {
    let mut arguments = config.spec.controller_manager.extra_args.keys().chain(arguments);
    if arguments.any(|name| POD_RANGE_ARGUMENTS.contains(&name.trim_start_matches('-'))) {
        return None;
    }
    let configured = config.spec.pod_cidrs();
    let is_outside = |range: &&String| range.parse().is_ok_and(|range| !overlaps(&configured, range));
    let (node, range) =
        nodes.iter().find_map(|(node, ranges)| Some((node, ranges.iter().find(is_outside)?)))?;
    let configured = joined(&configured);
    Some(format!(
        "node {node} has the range {range}, which is outside of {configured}, so kube-controller-manager cannot run"
    ))
}

/// Returns true if a configured range contains the node's range or lies within it. kube-controller-manager does the same test.
fn overlaps(configured: &[Cidr], node: Cidr) -> bool {
    let start = |range: &Cidr, prefix: u8| format!("{}/{prefix}", range.nth(0)?).parse::<Cidr>().ok()?.nth(0);
    configured.iter().any(|range| {
        let prefix = range.prefix().min(node.prefix());
        start(range, prefix) == start(&node, prefix)
    })
}

fn of_services(facts: &Facts) -> Option<String> {
    let spec = &facts.config.spec;
    let address = facts.service.filter(|_| !spec.api.extra_args.contains_key("service-cluster-ip-range"))?;
    // The API server's certificate has these addresses and no others.
    let expected = spec.network.api_service_addresses(spec.primary_address_family());
    (!expected.contains(&address)).then(|| {
        format!(
            "the service kubernetes has the address {address}, which is not the first address of {}, so pods cannot use the API",
            joined(&spec.service_cidrs())
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_of_nodes_must_be_in_a_configured_one_of_their_family() {
        let configured = ["10.244.0.0/16", "fd00::/108"].map(|range| range.parse().unwrap());
        for (range, expected) in [
            ("10.244.7.0/24", true),
            ("fd00::800/117", true),
            ("10.245.0.0/24", false),
            ("fd01::/117", false),
        ] {
            assert_eq!(overlaps(&configured, range.parse().unwrap()), expected, "{range}");
        }
    }

    #[test]
    fn a_changed_range_is_a_problem_unless_the_user_has_taken_it_over() {
        for (range, service, argument, expected) in [
            ("10.244.1.0/24", "10.96.0.1", "v", &[][..]),
            ("10.9.1.0/24", "10.96.0.1", "v", &["pod addresses: node a"]),
            ("10.9.1.0/24", "10.8.0.1", "--cluster-cidr", &["service addresses"]),
        ] {
            let nodes = vec![("a".to_owned(), vec![range.to_owned()])];
            let decision = Decision::of::<Ranges>(Facts {
                arguments: vec![argument.to_owned()],
                nodes,
                service: service.parse().ok(),
                ..Facts::default()
            });
            decision.assert(expected);
        }
    }
}
