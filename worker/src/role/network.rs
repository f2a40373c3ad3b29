//! Chooses a node's addresses and adds a route to the services, in cases where the kubelet and the kernel would not find them.
//!
//! The kubelet takes one address, from the interface of the default route, and prefers IPv4. Without a default route the kubelet finds
//! no address, and programs of the host cannot even try to reach a service.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use super::profile::NodeProfile;
use crate::host::addresses::{self, HostAddresses, any_address};
use crate::host::netlink::{self, ROUTE, attribute};

/// The route protocol number that marks k0s's routes, so that `k0s reset` finds them. No routing daemon uses this number.
pub const ROUTE_PROTOCOL: u8 = crate::host::routes::OWN_PROTOCOL;
/// A high metric, so that any route that the operator adds later takes precedence.
const ROUTE_METRIC: u32 = 32000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    Ipv4,
    Ipv6,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "pods of this cluster have {family} addresses, but this machine has none: add an {family} address, or specify the node's addresses with \
     --node-ip=ADDRESS[,ADDRESS]"
)]
pub struct MissingFamily {
    family: &'static str,
}

impl Family {
    pub fn of(address: IpAddr) -> Family {
        if address.is_ipv6() { Family::Ipv6 } else { Family::Ipv4 }
    }

    fn name(self) -> &'static str {
        if self == Family::Ipv6 { "IPv6" } else { "IPv4" }
    }

    /// Returns the source address that the default route uses.
    pub fn default_source(self) -> Option<IpAddr> {
        // These addresses are reserved for documentation, so only a default route leads to them.
        source_address(match self {
            Family::Ipv4 => Ipv4Addr::new(192, 0, 2, 1).into(),
            Family::Ipv6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
        })
        .filter(|source| addresses::is_global(*source))
    }
}

/// The families of the pods' addresses, the primary one first.
pub(super) fn families(profile: &NodeProfile) -> Vec<Family> {
    match (profile.dual_stack_enabled, profile.primary_address_family == "IPv6") {
        (true, true) => vec![Family::Ipv6, Family::Ipv4],
        (true, false) => vec![Family::Ipv4, Family::Ipv6],
        (false, _) => vec![profile.cluster_dns().map_or(Family::Ipv4, Family::of)],
    }
}

/// Returns the addresses to give to the kubelet. Empty if the kubelet should choose by itself, or the machine has no address yet.
pub(super) fn node_addresses(profile: &NodeProfile) -> Result<Vec<IpAddr>, MissingFamily> {
    let address = |family: Family| own_address(family, profile);
    let required = |family: Family| address(family).ok_or(MissingFamily { family: family.name() });
    match families(profile).as_slice() {
        // Let the kubelet choose only if there are several addresses. To choose, the kubelet first looks up the host name, which
        // takes minutes if no DNS server answers.
        [Family::Ipv4] if Family::Ipv4.default_source().is_some() && has_several_ipv4_addresses() => {
            Ok(Vec::new())
        }
        [Family::Ipv4] => Ok(Vec::from_iter(address(Family::Ipv4))),
        families => families.iter().copied().map(required).collect(),
    }
}

/// Describes what is wrong with the addresses that the user has chosen. An unspecified address (`0.0.0.0` or `::`) only selects
/// an address family.
pub(super) fn fault_of_named(
    named: &[IpAddr],
    families: &[Family],
    is_own: impl Fn(IpAddr) -> bool,
) -> Option<String> {
    if let Some(lost) = named.iter().find(|address| !address.is_unspecified() && !is_own(**address)) {
        return Some(format!(
            "this machine no longer has the address {lost}, so other machines cannot reach this node"
        ));
    }
    let is_named =
        |family: &&Family| named.is_empty() || named.iter().any(|address| Family::of(*address) == **family);
    let missing = families.iter().find(|family| !is_named(family))?.name();
    Some(format!("names no {missing} address, although the pods of this cluster have {missing} addresses"))
}

pub(super) fn is_own(address: IpAddr) -> bool {
    !UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

pub(super) fn own_address(family: Family, profile: &NodeProfile) -> Option<IpAddr> {
    family.default_source().or_else(|| without_default_route(family, profile))
}

fn has_several_ipv4_addresses() -> bool {
    HostAddresses::detect()
        .is_ok_and(|host| host.addresses.iter().filter(|address| address.is_ipv4()).count() > 1)
}

/// Returns the address that `/etc/hosts` gives this machine, else the source address for reaching a controller, else the
/// machine's first address.
fn without_default_route(family: Family, profile: &NodeProfile) -> Option<IpAddr> {
    let own = HostAddresses::detect().ok()?.addresses;
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let named = in_hosts(&fs::read_to_string("/etc/hosts").unwrap_or_default(), &name);
    let controllers =
        profile.api_server_addresses.iter().filter_map(|server| server.parse::<SocketAddr>().ok());
    let sources = controllers.filter_map(|controller| source_address(controller.ip()));
    let fits = |address: &IpAddr| {
        Family::of(*address) == family && addresses::is_global(*address) && own.contains(address)
    };
    named.into_iter().chain(sources).chain(own.iter().copied()).find(fits)
}

fn in_hosts(hosts: &str, name: &str) -> Vec<IpAddr> {
    let address = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address = words.next()?.parse().ok()?;
        words.any(|word| word.eq_ignore_ascii_case(name)).then_some(address)
    };
    hosts.lines().filter_map(address).collect()
}

/// The address that the kernel would send from. Connecting a UDP socket sends nothing.
fn source_address(destination: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((any_address(destination), 0)).ok()?;
    socket.connect((destination, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Adds a route for each service CIDR that has no route. No packet takes the added route, because kube-proxy's rules change the
/// destination first.
pub(super) fn route_services(profile: &NodeProfile) -> io::Result<()> {
    for range in &profile.service_cidrs {
        let Some((Ok(network), Ok(prefix))) = range.split_once('/').map(|(a, p)| (a.parse(), p.parse()))
        else {
            continue;
        };
        if source_address(network).is_some() {
            continue;
        }
        let Some(own) = without_default_route(Family::of(network), profile) else { continue };
        let interfaces = addresses::interfaces_by_index()?;
        let found = interfaces
            .iter()
            .find(|(_, interface)| interface.addresses.iter().any(|found| found.address == own));
        let Some((index, interface)) = found else { continue };
        match add_route(network, prefix, *index) {
            // The interface is down, or the route exists already. The caller tries again.
            Err(error)
                if matches!(error.kind(), io::ErrorKind::NetworkDown | io::ErrorKind::AlreadyExists) => {}
            Err(error) => return Err(error),
            Ok(()) => tracing::info!(
                "this machine has no default route: added a route to the services ({range}) on {}",
                interface.name
            ),
        }
    }
    Ok(())
}

fn add_route(network: IpAddr, prefix: u8, interface: u32) -> io::Result<()> {
    let (family, mut destination) = match network {
        IpAddr::V4(network) => (libc::AF_INET, network.octets().to_vec()),
        IpAddr::V6(network) => (libc::AF_INET6, network.octets().to_vec()),
    };
    // A range may be written with host bits, which the kernel refuses.
    for bit in usize::from(prefix)..destination.len() * 8 {
        destination[bit / 8] &= !(0x80 >> (bit % 8));
    }
    // `struct rtmsg`.
    let header = [
        family as u8,
        prefix,
        0,
        0,
        libc::RT_TABLE_MAIN,
        ROUTE_PROTOCOL,
        libc::RT_SCOPE_LINK,
        libc::RTN_UNICAST,
        0,
        0,
        0,
        0,
    ];
    let route = [
        header.to_vec(),
        attribute(libc::RTA_DST, &destination),
        attribute(libc::RTA_OIF, &interface.to_ne_bytes()),
        attribute(libc::RTA_PRIORITY, &ROUTE_METRIC.to_ne_bytes()),
    ];
    netlink::create(ROUTE, libc::RTM_NEWROUTE, &route.concat())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn chosen_addresses_must_exist_and_cover_the_families_of_pods() {
        let named = [IpAddr::from([192, 0, 2, 1])];
        let both = [Family::Ipv4, Family::Ipv6];
        assert_eq!(fault_of_named(&[], &both, |_| false), None);
        assert_eq!(fault_of_named(&named, &both[..1], |_| true), None);
        assert!(fault_of_named(&named, &both, |_| true).unwrap().contains("no IPv6 address"));
        assert!(
            fault_of_named(&named, &both, |_| false).unwrap().contains("no longer has the address 192.0.2.1")
        );
    }

    #[test]
    fn a_machine_without_a_default_route_gets_an_address_and_a_route_to_services() {
        if !testkit::requirement::is_root(
            "a_machine_without_a_default_route_gets_an_address_and_a_route_to_services",
        ) {
            return;
        }
        // SAFETY: only this thread, and the programs that it starts, get a network of their own.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0);
        let ip = |arguments: &str| testkit::process::run(Command::new("ip").args(arguments.split(' ')));
        let mut profile =
            NodeProfile { service_cidrs: vec!["10.96.0.1/12".into()], ..NodeProfile::default() };
        let addresses = |profile: &NodeProfile| node_addresses(profile).map(|found| format!("{found:?}"));
        assert_eq!(addresses(&profile).unwrap(), "[]");

        ip("link add office type veth peer name plant");
        for (interface, address) in [("office", "172.16.0.2/24"), ("plant", "172.17.0.2/24")] {
            ip(&format!("address add {address} dev {interface}"));
            ip(&format!("link set {interface} up"));
        }
        for (controller, own) in [("172.16.0.9:6443", "[172.16.0.2]"), ("172.17.0.9:6443", "[172.17.0.2]")] {
            profile.api_server_addresses = vec![controller.into()];
            assert_eq!(addresses(&profile).unwrap(), own);
        }
        for _ in 0..2 {
            route_services(&profile).unwrap();
            assert!(ip("route show proto 107").starts_with("10.96.0.0/12 dev plant"), "{}", ip("route"));
        }
        ip("route add default via 172.16.0.1");
        assert_eq!(addresses(&profile).unwrap(), "[]");
        ip("address flush dev plant");
        assert_eq!(addresses(&profile).unwrap(), "[172.16.0.2]");
        profile.dual_stack_enabled = true;
        assert!(
            addresses(&profile)
                .unwrap_err()
                .to_string()
                .contains("IPv6 addresses, but this machine has none")
        );
    }

    #[test]
    fn hosts_file_names_the_addresses_of_a_host() {
        let hosts = "127.0.1.1 box\n10.0.0.1 other # box\n10.0.0.2\tbox.example.com Box\n";
        assert_eq!(format!("{:?}", in_hosts(hosts, "box")), "[127.0.1.1, 10.0.0.2]");
    }
}
