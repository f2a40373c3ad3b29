//! Finds a network of this machine that overlaps the addresses of pods or services. The machine loses its neighbours there.
//!
//! The pods' ranges are known by the routes of kube-router.

use std::io;

use crate::host::addresses::{interfaces_by_index, ip_address, is_global};
use crate::host::netlink::{self, ROUTE, find};
use crate::role::network::ROUTE_PROTOCOL;
use crate::role::pod_range::contains;

/// Size of `struct rtmsg`.
const HEADER_BYTES: usize = 12;
/// Marks kube-router's routes to the pods of other nodes.
const KUBE_ROUTER_PROTOCOL: u8 = 17;
/// A wider route is a default route, or a VPN's part of one.
const PREFIX_MIN: u8 = 8;

pub(super) struct Route {
    range: String,
    interface: String,
    protocol: u8,
}

pub(super) fn of_machine() -> io::Result<Vec<Route>> {
    let interfaces = interfaces_by_index()?;
    let parse = |message: &Vec<u8>| {
        let (&[_, prefix, _, _, table, protocol, _, kind, ..], attributes) =
            message.split_first_chunk::<HEADER_BYTES>()?;
        let network = ip_address(find(libc::RTA_DST, attributes)?)?;
        let interface = interfaces
            .get(&u32::from_ne_bytes(*find(libc::RTA_OIF, attributes)?.first_chunk()?))?
            .name
            .clone();
        let counts = (table, kind) == (libc::RT_TABLE_MAIN, libc::RTN_UNICAST)
            && prefix >= PREFIX_MIN
            && is_global(network);
        counts.then(|| Route { range: format!("{network}/{prefix}"), interface, protocol })
    };
    Ok(netlink::dump(ROUTE, libc::RTM_GETROUTE, &[0; HEADER_BYTES])?.iter().filter_map(parse).collect())
}

/// Describes the first overlap.
pub(super) fn overlap(routes: &[Route], services: &[String]) -> Option<String> {
    let (of_pods, mut others): (Vec<_>, Vec<_>) = routes
        .iter()
        .partition(|route| route.interface == "kube-bridge" || route.protocol == KUBE_ROUTER_PROTOCOL);
    // These lead to the services on purpose.
    others.retain(|route| {
        route.protocol != ROUTE_PROTOCOL
            && !services.contains(&route.range)
            && !route.interface.starts_with("kube-")
    });
    let has = |outer: &str, inner: &str| contains(outer, inner.split_once('/')?.0.parse().ok()?);
    let of_pods = of_pods.iter().map(|route| (&route.range, "podCIDR"));
    of_pods.chain(services.iter().map(|range| (range, "serviceCIDR"))).find_map(|(ours, field)| {
        let Route { range, interface, .. } = others.iter().find(|route| [has(ours, &route.range), has(&route.range, ours)].contains(&Some(true)))?;
        Some(format!("{range} on {interface} overlaps {ours} of the cluster's {field}, so machines with such addresses may be unreachable"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_around_or_inside_a_range_is_named() {
        let route = |range: &str, interface: &str, protocol| Route {
            range: range.to_owned(),
            interface: interface.to_owned(),
            protocol,
        };
        for (range, expected) in [
            ("10.244.0.0/16", Some("overlaps 10.244.0.0/24")),
            ("10.244.1.128/25", Some("overlaps 10.244.1.0/24")),
            ("10.100.0.0/24", Some("serviceCIDR")),
            ("10.96.0.0/12", None),
            ("10.245.0.0/16", None),
            ("fd00::/8", None),
        ] {
            let routes = [
                route("10.244.0.0/24", "kube-bridge", 2),
                route("10.244.1.0/24", "eth0", 17),
                route(range, "eth1", 2),
            ];
            let found = overlap(&routes, &["10.96.0.0/12".to_owned()]);
            assert_eq!(
                found.map(|found| found.contains(expected.unwrap())),
                expected.map(|_| true),
                "{range}"
            );
        }
    }
}
