//! The network interface of a virtual router: finds it, and adds and removes its addresses over netlink.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use worker::host::netlink::{self, ROUTE, attribute, find};

use super::packet::octets;
use crate::config::Cidr;

/// Sizes of `struct ifinfomsg`, `struct ifaddrmsg` and `struct rtmsg`.
const LINK_BYTES: usize = 16;
const ADDRESS_BYTES: usize = 8;
const ROUTE_BYTES: usize = 12;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    pub index: u32,
    pub name: String,
    /// The MAC address. It is empty for a tunnel.
    pub hardware_address: Vec<u8>,
    /// True if the interface is up and has a carrier.
    pub is_running: bool,
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn family(is_ipv6: bool) -> u8 {
    (if is_ipv6 { libc::AF_INET6 } else { libc::AF_INET }) as u8
}

impl Interface {
    /// Finds the interface with the name or MAC address `wanted`. If `wanted` is empty, takes the interface of the default route,
    /// or else the interface that has the address `own`.
    pub fn find(wanted: &str, is_ipv6: bool, own: IpAddr) -> io::Result<Interface> {
        let links = netlink::dump(ROUTE, libc::RTM_GETLINK, &[0; LINK_BYTES])?;
        let mut links = links.iter().filter_map(|link| Interface::parse(link));
        if !wanted.is_empty() {
            let mac = hex::decode(wanted.replace([':', '-', '.'], "")).ok().filter(|mac| mac.len() >= 6);
            let found =
                links.find(|link| link.name == wanted || Some(&link.hardware_address) == mac.as_ref());
            return found
                .ok_or_else(|| io::Error::other(format!("this machine has no interface {wanted:?}")));
        }
        let with_own =
            addresses()?.into_iter().find(|found| found.address == own).map(|found| found.interface);
        let index = of_default_route(is_ipv6)?.or(with_own);
        let found = links.find(|link| Some(link.index) == index);
        found.ok_or_else(|| {
            io::Error::other("this machine has no default route from which k0s could choose the interface")
        })
    }

    /// Reads the current state of this interface.
    pub fn refreshed(&self) -> io::Result<Interface> {
        let request = [&[0; 4], &self.index.to_ne_bytes()[..], &[0; 8]].concat();
        let replies = netlink::change(ROUTE, libc::RTM_GETLINK, &request)?;
        replies.first().and_then(|link| Interface::parse(link)).ok_or(io::ErrorKind::InvalidData.into())
    }

    fn parse(link: &[u8]) -> Option<Interface> {
        let attributes = link.get(LINK_BYTES..)?;
        let name = String::from_utf8_lossy(find(libc::IFLA_IFNAME, attributes)?);
        Some(Interface {
            index: number(link, 4)?,
            name: name.trim_end_matches('\0').to_owned(),
            hardware_address: find(libc::IFLA_ADDRESS, attributes).unwrap_or_default().to_owned(),
            is_running: number(link, 8)? & libc::IFF_RUNNING as u32 != 0,
        })
    }

    pub fn addresses(&self) -> io::Result<Vec<IpAddr>> {
        Ok(addresses()?
            .into_iter()
            .filter(|found| found.interface == self.index)
            .map(|found| found.address)
            .collect())
    }

    /// Adds or renews an address. It is marked as deprecated, so that no IPv6 connection of this machine uses it as its source.
    pub fn add(&self, address: Cidr, lifetime: Duration) -> io::Result<()> {
        // `struct ifa_cacheinfo`: preferred and valid seconds, and two time stamps.
        let times = [0, lifetime.as_secs() as u32, 0, 0].map(u32::to_ne_bytes).concat();
        let request = [self.request(address), attribute(libc::IFA_CACHEINFO, &times)].concat();
        netlink::replace(ROUTE, libc::RTM_NEWADDR, &request)
    }

    /// Removes each virtual IPv4 address that precedes the machine's own address in its subnet. The first address of a subnet is
    /// the source of new connections, and a virtual address becomes the first when the machine's own address is added again.
    pub fn remove_if_first(&self, shared: &[Cidr]) -> io::Result<()> {
        let all = addresses()?;
        for address in shared.iter().filter(|address| !address.is_ipv6()) {
            let is_beside = |found: &&Address| {
                found.interface == self.index
                    && found.prefix == address.prefix()
                    && matches!(found.address, IpAddr::V4(v4) if Cidr::v4(v4, 32).overlaps(address))
            };
            let mut subnet = all.iter().filter(is_beside);
            if subnet.next().is_some_and(|first| first.address == address.address())
                && subnet.any(|found| !found.is_deprecated)
                && self.promote_secondaries().is_ok()
            {
                self.remove(*address)?;
            }
        }
        Ok(())
    }

    /// Enables `promote_secondaries`. Without it, removing the first address of a subnet also removes all its other addresses.
    fn promote_secondaries(&self) -> io::Result<()> {
        std::fs::write(format!("/proc/sys/net/ipv4/conf/{}/promote_secondaries", self.name), "1")
    }

    pub fn remove(&self, address: Cidr) -> io::Result<()> {
        match netlink::change(ROUTE, libc::RTM_DELADDR, &self.request(address)) {
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(()),
            removed => removed.map(drop),
        }
    }

    fn request(&self, address: Cidr) -> Vec<u8> {
        // Skip duplicate address detection: the last holder may still have the address, and the detection takes a second.
        let flags = if address.is_ipv6() { libc::IFA_F_NODAD as u8 } else { 0 };
        let header = [family(address.is_ipv6()), address.prefix(), flags, libc::RT_SCOPE_UNIVERSE];
        [&header[..], &self.index.to_ne_bytes(), &attribute(libc::IFA_LOCAL, &octets(address.address()))]
            .concat()
    }
}

struct Address {
    interface: u32,
    address: IpAddr,
    prefix: u8,
    /// True for every virtual address, because `Interface::add` marks it as deprecated.
    is_deprecated: bool,
}

/// All addresses of this machine, in the order of the kernel.
fn addresses() -> io::Result<Vec<Address>> {
    let parse = |message: &Vec<u8>| {
        let attributes = message.get(ADDRESS_BYTES..)?;
        let bytes = find(libc::IFA_LOCAL, attributes).or_else(|| find(libc::IFA_ADDRESS, attributes))?;
        let address = <[u8; 4]>::try_from(bytes)
            .map(IpAddr::from)
            .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
        Some(Address {
            interface: number(message, 4)?,
            address: address.ok()?,
            prefix: message[1],
            is_deprecated: u32::from(message[2]) & libc::IFA_F_DEPRECATED != 0,
        })
    };
    Ok(netlink::dump(ROUTE, libc::RTM_GETADDR, &[0; ADDRESS_BYTES])?.iter().filter_map(parse).collect())
}

fn of_default_route(is_ipv6: bool) -> io::Result<Option<u32>> {
    let mut request = [0; ROUTE_BYTES];
    request[0] = family(is_ipv6);
    let default = |route: &Vec<u8>| {
        let (header, attributes) = route.split_first_chunk::<ROUTE_BYTES>()?;
        let is_default = (header[1], header[4], header[7]) == (0, libc::RT_TABLE_MAIN, libc::RTN_UNICAST);
        let metric = find(libc::RTA_PRIORITY, attributes).and_then(|metric| number(metric, 0));
        is_default.then_some((metric.unwrap_or(0), number(find(libc::RTA_OIF, attributes)?, 0)?))
    };
    let routes = netlink::dump(ROUTE, libc::RTM_GETROUTE, &request)?;
    Ok(routes.iter().filter_map(default).min().map(|(_, interface)| interface))
}
