//! The addresses of this host, which some defaults depend on.
//!
//! The choice of an address is a pure function of a list of interfaces. [`HostAddresses::detect`] gets that list over
//! netlink, because only netlink marks secondary and temporary addresses.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::host::netlink::{ROUTE, dump, find};

/// The host's addresses, from which configuration defaults are derived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostAddresses {
    /// Default of `spec.api.address`.
    pub address: IpAddr,
    /// Every address that clients may use for this host. These addresses are listed in the server certificate.
    pub addresses: Vec<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    pub name: String,
    pub addresses: Vec<InterfaceAddress>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InterfaceAddress {
    pub address: IpAddr,
    /// True if the address is in the same subnet as an earlier address, or is a temporary IPv6 privacy address.
    pub is_secondary: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot list this host's addresses: set spec.api.address in the configuration")]
pub struct HostError(#[from] io::Error);

impl HostAddresses {
    /// # Errors
    /// If the kernel does not answer.
    pub fn detect() -> Result<Self, HostError> {
        Ok(Self::of(&Vec::from_iter(interfaces_by_index()?.into_values())))
    }

    pub fn of(interfaces: &[Interface]) -> Self {
        let primary: Vec<IpAddr> = interfaces
            .iter()
            .filter(|interface| is_suitable(&interface.name))
            .flat_map(|interface| &interface.addresses)
            .filter(|address| !address.is_secondary)
            .map(|address| address.address)
            .collect();
        let global =
            |ipv6: bool| primary.iter().find(|address| address.is_ipv6() == ipv6 && is_global(**address));
        let address = global(false).or_else(|| global(true)).copied();
        let addresses = interfaces
            .iter()
            // Keep `lo`, because a virtual IP for load balancing is often assigned to it.
            .filter(|interface| interface.name == "lo" || is_suitable(&interface.name))
            .flat_map(|interface| &interface.addresses)
            .filter(|address| !address.address.is_loopback() && !address.is_temporary())
            .map(|address| address.address)
            .collect();
        Self { address: address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), addresses }
    }
}

impl InterfaceAddress {
    /// True for an IPv6 privacy address. The kernel flags these as secondary and replaces them every day.
    fn is_temporary(&self) -> bool {
        self.is_secondary && self.address.is_ipv6()
    }
}

/// The wildcard address of the same family as `like`.
pub(crate) fn any_address(like: IpAddr) -> IpAddr {
    if like.is_ipv6() { [0_u8; 16].into() } else { [0_u8; 4].into() }
}

/// Returns false for loopback and for the interfaces of pod networks and virtual IPs: their addresses do not identify the host.
pub(crate) fn is_suitable(name: &str) -> bool {
    !["lo", "vxlan.calico", "kube-bridge", "dummyvip0"].contains(&name)
        && !name.starts_with("veth")
        && !name.starts_with("cali")
}

/// True for "global unicast" as Go defines it, which includes private addresses but not link-local ones.
pub(crate) fn is_global(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            !(v4.is_unspecified()
                || v4.is_loopback()
                || v4.is_multicast()
                || v4.is_link_local()
                || v4.is_broadcast())
        }
        IpAddr::V6(v6) => {
            !(v6.is_unspecified() || v6.is_loopback() || v6.is_multicast() || v6.is_unicast_link_local())
        }
    }
}

// Constants from rtnetlink(7).
const RTM_GETLINK: u16 = 18;
const RTM_GETADDR: u16 = 22;
const IFINFOMSG_LEN: usize = 16;
const IFADDRMSG_LEN: usize = 8;
const IFLA_IFNAME: u16 = 3;
const IFA_ADDRESS: u16 = 1;
/// The local end of a point-to-point link; elsewhere the same as IFA_ADDRESS.
const IFA_LOCAL: u16 = 2;
const IFA_CACHEINFO: u16 = 6;
const IFA_F_SECONDARY: u8 = 1;
const IFA_F_DEPRECATED: u8 = 0x20;
/// Longest lifetime that the controllers give to their virtual IP: three VRRP advertisements, 255 s apart.
const VIRTUAL_SECONDS_MAX: u32 = 3 * 255;

pub(crate) fn interfaces_by_index() -> io::Result<BTreeMap<u32, Interface>> {
    let links = dump(ROUTE, RTM_GETLINK, &[0; IFINFOMSG_LEN])?;
    let mut interfaces: BTreeMap<u32, Interface> = links
        .iter()
        .filter_map(|message| link(message))
        .map(|(index, name)| (index, Interface { name, addresses: Vec::new() }))
        .collect();
    for message in dump(ROUTE, RTM_GETADDR, &[0; IFADDRMSG_LEN])? {
        if let Some((index, address)) = interface_address(&message)
            && let Some(interface) = interfaces.get_mut(&index)
        {
            interface.addresses.push(address);
        }
    }
    Ok(interfaces)
}

/// Parses the index and name of an interface from a `struct ifinfomsg` followed by attributes.
fn link(body: &[u8]) -> Option<(u32, String)> {
    let index = u32::from_ne_bytes(body.get(4..8)?.try_into().ok()?);
    let name = find(IFLA_IFNAME, body.get(IFINFOMSG_LEN..)?)?;
    let name = name.strip_suffix(&[0]).unwrap_or(name);
    Some((index, String::from_utf8_lossy(name).into_owned()))
}

/// Parses the interface index and the address from a `struct ifaddrmsg` followed by attributes. Returns `None` for a virtual IP,
/// which is recognised by being deprecated and expiring soon.
fn interface_address(body: &[u8]) -> Option<(u32, InterfaceAddress)> {
    let flags = *body.get(2)?;
    let index = u32::from_ne_bytes(body.get(4..8)?.try_into().ok()?);
    let attributes = body.get(IFADDRMSG_LEN..)?;
    let valid = find(IFA_CACHEINFO, attributes).and_then(|times| times.get(4..)?.first_chunk().copied());
    if flags & IFA_F_DEPRECATED != 0
        && valid.is_some_and(|valid| u32::from_ne_bytes(valid) <= VIRTUAL_SECONDS_MAX)
    {
        return None;
    }
    let of = |kind| ip_address(find(kind, attributes)?);
    let address = InterfaceAddress {
        address: of(IFA_LOCAL).or_else(|| of(IFA_ADDRESS))?,
        is_secondary: flags & IFA_F_SECONDARY != 0,
    };
    Some((index, address))
}

pub(crate) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(|octets| Ipv4Addr::from(octets).into());
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(|octets| Ipv6Addr::from(octets).into())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `~` marks a secondary address.
    fn interface(name: &str, addresses: &[&str]) -> Interface {
        let address = |text: &&str| InterfaceAddress {
            address: text.trim_start_matches('~').parse().unwrap(),
            is_secondary: text.starts_with('~'),
        };
        Interface { name: name.to_owned(), addresses: addresses.iter().map(address).collect() }
    }

    fn address_of(interfaces: &[Interface]) -> String {
        HostAddresses::of(interfaces).address.to_string()
    }

    #[test]
    fn the_first_global_ipv4_address_is_what_a_host_is_known_by() {
        let hosts = [
            interface("lo", &["127.0.0.1", "192.0.2.99"]),
            interface("veth12", &["10.0.0.1"]),
            interface("cali0", &["10.0.0.2"]),
            interface("kube-bridge", &["10.244.0.1"]),
            interface("eth0", &["169.254.1.1", "2001:db8::1", "~192.0.2.7", "192.0.2.8"]),
            interface("eth1", &["198.51.100.1"]),
        ];
        assert_eq!(address_of(&hosts), "192.0.2.8");
    }

    #[test]
    fn ipv6_is_the_second_choice_and_loopback_the_last() {
        let ipv6 = [
            interface("eth0", &["fe80::1", "~2001:db8::aaaa", "2001:db8::1"]),
            interface("eth1", &["fd00::1"]),
        ];
        assert_eq!(address_of(&ipv6), "2001:db8::1");
        assert_eq!(address_of(&[interface("eth0", &["fe80::1"])]), "127.0.0.1");
        assert_eq!(address_of(&[]), "127.0.0.1");
    }

    #[test]
    fn all_addresses_leave_out_loopback_pod_networks_and_temporary_ones() {
        let hosts = [
            interface("lo", &["127.0.0.1", "::1", "192.0.2.99"]),
            interface("eth0", &["192.0.2.8", "~192.0.2.9", "fe80::1", "~2001:db8::aaaa"]),
            interface("kube-bridge", &["10.244.0.1"]),
        ];
        let expected: Vec<IpAddr> =
            ["192.0.2.99", "192.0.2.8", "192.0.2.9", "fe80::1"].map(|text| text.parse().unwrap()).into();
        assert_eq!(HostAddresses::of(&hosts).addresses, expected);
    }

    #[test]
    fn loopback_interface_is_listed() {
        let interfaces = Vec::from_iter(interfaces_by_index().unwrap().into_values());
        let loopback =
            interfaces.iter().find(|interface| interface.name == "lo").expect("every Linux has lo");
        assert!(
            loopback.addresses.iter().any(|address| address.address == Ipv4Addr::LOCALHOST),
            "{loopback:?}"
        );
    }

    #[test]
    fn truncated_messages_are_skipped() {
        assert_eq!(interface_address(&[0; 7]), None);
        assert_eq!(link(&[0; 20]), None);
    }
}
