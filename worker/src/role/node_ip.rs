//! Addresses of a node in a cluster whose pods have IPv4 and IPv6 addresses.
//!
//! The kubelet finds one address by itself. For a second family it must be given both.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

#[derive(Debug, thiserror::Error)]
#[error(
    "pods of this cluster have IPv4 and IPv6 addresses (spec.network.dualStack), but this machine has no {family} route to other \
     networks: add one, or name the node's addresses with --kubelet-extra-args=--node-ip=IPV4,IPV6"
)]
pub struct MissingFamily {
    family: &'static str,
    source: io::Error,
}

/// The addresses from which this machine reaches other networks, in this order if `ipv4_first`.
pub fn of_both_families(ipv4_first: bool) -> Result<[IpAddr; 2], MissingFamily> {
    // Addresses for documentation, which no network has: the default routes lead there.
    let ipv4 = source_address(Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(192, 0, 2, 1).into());
    let ipv4 = ipv4.map_err(|source| MissingFamily { family: "IPv4", source })?;
    let ipv6 =
        source_address(Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into());
    let ipv6 = ipv6.map_err(|source| MissingFamily { family: "IPv6", source })?;
    Ok(if ipv4_first { [ipv4, ipv6] } else { [ipv6, ipv4] })
}

/// The address that the kernel would send from. Connecting a UDP socket sends nothing.
fn source_address(any: IpAddr, destination: IpAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((destination, 9))?;
    Ok(socket.local_addr()?.ip())
}
