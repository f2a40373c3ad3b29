//! Reports when the pod range has no room for more nodes, or the service range has no room for more services. Pure.

use std::net::IpAddr;

use worker::status::problems::Severity;

use crate::config::Cidr;

/// The status warns once this percentage of a range is in use.
const NEARLY_FULL: u128 = 90;
/// A pod range with room for fewer nodes than this was chosen for a small cluster. It is reported only when a node gets no
/// addresses.
const WARNED_NODES_MIN: u128 = 16;

/// Checks the pod ranges. `nodes` has the name and the ranges of each node. The size of a node's range is taken from these
/// ranges, so it does not matter how the mask size was configured.
pub fn of_pods(configured: &[Cidr], nodes: &[(String, Vec<String>)]) -> Option<(Severity, String)> {
    let waiting = nodes.iter().find(|(_, ranges)| ranges.is_empty()).map(|(name, _)| name);
    configured.iter().find_map(|range| {
        let given = nodes.iter().flat_map(|(_, ranges)| ranges).filter_map(|text| text.parse::<Cidr>().ok());
        let given = Vec::from_iter(given.filter(|own| range.overlaps(own)));
        let room = power_of_two(given.first()?.prefix().checked_sub(range.prefix())?);
        let used = given.len() as u128;
        match waiting {
            Some(node) if used >= room => Some((
                Severity::Error,
                format!("{range} is used up: it has room for {room} nodes, so the node {node} gets no pod addresses"),
            )),
            _ => (room >= WARNED_NODES_MIN && is_nearly_full(used, room)).then(|| {
                (Severity::Warning, format!("{range} has room for {room} nodes, and at least {NEARLY_FULL} % of it is in use"))
            }),
        }
    })
}

/// `ranges` are those of all ServiceCIDR objects, and `used` are the addresses that Kubernetes has given to services.
pub fn of_services(ranges: &[Cidr], used: &[IpAddr]) -> Option<String> {
    ranges.iter().find_map(|first| {
        let of_family = ranges.iter().filter(|range| range.is_ipv6() == first.is_ipv6());
        // The first and the last address of a range are not given out.
        let room: u128 = of_family.map(|range| power_of_two(range.host_bits()).saturating_sub(2)).sum();
        let used = used.iter().filter(|address| address.is_ipv6() == first.is_ipv6()).count() as u128;
        is_nearly_full(used, room).then(|| {
            format!("the cluster has addresses for {room} services ({first}), and at least {NEARLY_FULL} % of them are in use")
        })
    })
}

/// Larger ranges count as 2^64, which no cluster fills.
fn power_of_two(bits: u8) -> u128 {
    1 << bits.min(64)
}

fn is_nearly_full(used: u128, room: u128) -> bool {
    used * 100 >= room * NEARLY_FULL
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pod_range_warns_before_it_is_used_up_and_names_the_node_that_is_left_out() {
        for (range, served, waiting, expected) in [
            ("10.244.0.0/16", 230, 1, None),
            ("10.244.0.0/16", 231, 0, Some(Severity::Warning)),
            ("10.244.0.0/16", 256, 1, Some(Severity::Error)),
            ("10.240.0.0/12", 256, 1, None),
            ("10.244.0.0/24", 1, 0, None),
            ("10.244.0.0/24", 1, 1, Some(Severity::Error)),
            ("10.244.0.0/16", 0, 1, None),
        ] {
            let nodes = (0..served).map(|n| (n.to_string(), vec![format!("10.244.{n}.0/24")]));
            let nodes = Vec::from_iter(nodes.chain(vec![("late".to_owned(), Vec::new()); waiting]));
            let found = of_pods(&[range.parse().unwrap(), "fd00::/108".parse().unwrap()], &nodes);
            assert_eq!(found.as_ref().map(|found| found.0), expected, "{range} {served}");
            assert!(
                found.is_none_or(|(severity, text)| text.contains("late") == (severity == Severity::Error))
            );
        }
    }

    #[test]
    fn a_second_service_range_ends_the_warning() {
        let used = Vec::from_iter((1..=13).map(|n| IpAddr::from([10, 96, 0, n])));
        let ranges = ["10.96.0.0/28", "fd00::/108", "10.97.0.0/28"].map(|range| range.parse().unwrap());
        assert!(of_services(&ranges[..2], &used).unwrap().contains("14 services"));
        assert_eq!([of_services(&ranges[..2], &used[1..]), of_services(&ranges, &used)], [None, None]);
    }
}
