//! Finds a network of this machine that overlaps the pod or service CIDRs. Hosts in the overlap become unreachable from this
//! machine.

use std::io;
use std::net::IpAddr;

use super::addresses::{interfaces_by_index, ip_address, is_global};
use super::netlink::{self, ROUTE, find};

pub const REMEDY: &str = "narrow that route or give its network other addresses, or create the cluster again with other ranges in spec.network";
pub(crate) const OWN_PROTOCOL: u8 = 107;
/// Size of `struct rtmsg`.
const HEADER_BYTES: usize = 12;
/// Protocol numbers that mark the routes of Calico's BIRD, of kube-router, of Calico's Felix, and of k0s.
const PROTOCOLS_OF_CLUSTER: [u8; 4] = [12, 17, 80, OWN_PROTOCOL];
/// Name prefixes of the interfaces that lead to pods and services.
const INTERFACES_OF_CLUSTER: [&str; 6] = ["kube-", "cali", "tun-", "tunl0", "vxlan", "wireguard.cali"];
/// A route with a shorter prefix than this is a default route, or part of a default route that a VPN has split.
const PREFIX_MIN: u8 = 8;

struct Route {
    range: String,
    interface: String,
    protocol: u8,
}

/// Describes the first route of this machine that overlaps the given pod or service CIDRs.
pub fn overlap(pods: &[String], services: &[String]) -> Option<String> {
    first_overlap(of_machine().ok()?, pods, services)
}

fn of_machine() -> io::Result<Vec<Route>> {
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

fn first_overlap(mut others: Vec<Route>, pods: &[String], services: &[String]) -> Option<String> {
    // A route for exactly a service CIDR was added on purpose, and is not a conflict.
    others.retain(|route| {
        !PROTOCOLS_OF_CLUSTER.contains(&route.protocol)
            && !services.contains(&route.range)
            && !INTERFACES_OF_CLUSTER.iter().any(|name| route.interface.starts_with(name))
    });
    let has = |outer: &str, inner: &str| contains(outer, inner.split_once('/')?.0.parse().ok()?);
    let of_pods = pods.iter().map(|range| (range, "podCIDR"));
    of_pods.chain(services.iter().map(|range| (range, "serviceCIDR"))).find_map(|(ours, field)| {
        let Route { range, interface, .. } = others.iter().find(|route| [has(ours, &route.range), has(&route.range, ours)].contains(&Some(true)))?;
        Some(format!("{range} on {interface} overlaps {ours} of the cluster's {field}, so machines with addresses in both ranges may be unreachable"))
    })
}

/// Returns whether `address` is in `range`, or `None` if `range` is not a valid CIDR.
pub(crate) fn contains(range: &str, address: IpAddr) -> Option<bool> {
    let (network, prefix) = range.split_once('/')?;
    let common_bits = match (network.parse().ok()?, address) {
        (IpAddr::V4(network), IpAddr::V4(address)) => (network.to_bits() ^ address.to_bits()).leading_zeros(),
        (IpAddr::V6(network), IpAddr::V6(address)) => (network.to_bits() ^ address.to_bits()).leading_zeros(),
        _ => return Some(false),
    };
    Some(common_bits >= prefix.parse().ok()?)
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
            ("10.244.0.0/16", Some("overlaps 10.244.0.0/16")),
            ("10.244.200.128/25", Some("podCIDR")),
            ("10.100.0.0/24", Some("serviceCIDR")),
            ("10.96.0.0/12", None),
            ("10.245.0.0/16", None),
            ("fd00::/8", None),
        ] {
            let routes = vec![
                route("10.244.0.0/24", "kube-bridge", 2),
                route("10.244.1.0/24", "eth0", 17),
                route(range, "eth1", 2),
            ];
            let found = first_overlap(routes, &["10.244.0.0/16".to_owned()], &["10.96.0.0/12".to_owned()]);
            assert_eq!(
                found.map(|found| found.contains(expected.unwrap())),
                expected.map(|_| true),
                "{range}"
            );
        }
    }
}
