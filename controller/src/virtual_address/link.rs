//! The sockets of a virtual router. They send and receive VRRP advertisements, and announce addresses to the neighbours.

use std::io;
use std::mem::size_of;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::AsRawFd;

use socket2::{Domain, InterfaceIndexOrAddress, Protocol, SockAddr, Socket, Type};
use tokio::net::UdpSocket;

use super::interface::Interface;
use super::packet::{self, Advertisement, HOPS, Ipv4Packet};
use crate::config::VirtualRouter;

const GROUP_IPV4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 18);
const GROUP_IPV6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x12);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The traffic class of routing protocols. Switches forward packets of this class first.
const NETWORK_CONTROL: u32 = 0xc0;
/// Large enough for an advertisement with 255 IPv6 addresses.
const PACKET_BYTES_MAX: usize = 4200;

pub struct Link {
    pub interface: Interface,
    /// Address that this machine's advertisements come from.
    pub source: IpAddr,
    /// The unicast addresses of the other members. The list is empty for multicast.
    peers: Vec<IpAddr>,
    sender: Socket,
    /// A raw socket, wrapped in tokio's `UdpSocket`, whose methods also work on raw sockets. A second socket is needed because
    /// `sender` is bound to the source address, and so cannot receive multicast.
    receiver: UdpSocket,
}

impl Link {
    pub fn open(router: &VirtualRouter, interface: Interface) -> io::Result<Link> {
        let is_ipv6 = router.is_ipv6();
        let is_source = |address: &IpAddr| match address {
            IpAddr::V4(_) => !is_ipv6 && router.addresses.iter().all(|shared| shared.address() != *address),
            IpAddr::V6(address) => is_ipv6 && address.is_unicast_link_local(),
        };
        let source = router.source.or(interface.addresses()?.into_iter().find(is_source));
        let family = if is_ipv6 { "link-local IPv6" } else { "IPv4" };
        let source =
            source.ok_or_else(|| io::Error::other(format!("{} has no {family} address", interface.name)))?;
        let [sender, receiver] = [(); 2].map(|()| raw_socket(&interface, is_ipv6, packet::PROTOCOL));
        let sender = sender?;
        let receiver = receiver?;
        let bound = sender.bind(&on(&interface, source));
        bound.map_err(|error| io::Error::other(format!("cannot send from {source}: {error}")))?;
        // This socket is never read, but would otherwise queue every unicast advertisement.
        sender.set_recv_buffer_size(0)?;
        if is_ipv6 {
            [&sender, &receiver].into_iter().try_for_each(let_kernel_check_sums)?;
            receiver.join_multicast_v6(&GROUP_IPV6, interface.index)?;
        } else {
            receiver.join_multicast_v4_n(&GROUP_IPV4, &InterfaceIndexOrAddress::Index(interface.index))?;
        }
        let receiver = UdpSocket::from_std(receiver.into())?;
        Ok(Link { interface, source, peers: router.peers.clone(), sender, receiver })
    }

    /// Fails only if sending has failed for every peer.
    pub fn send(&self, advertisement: &Advertisement) -> io::Result<()> {
        let group = [if self.source.is_ipv6() { GROUP_IPV6.into() } else { GROUP_IPV4.into() }];
        let receivers = if self.peers.is_empty() { &group[..] } else { &self.peers };
        let bytes = advertisement.to_bytes();
        let sent =
            receivers.iter().map(|to| self.sender.send_to(&bytes, &on(&self.interface, *to)).map(drop));
        sent.reduce(Result::or).expect("there is a receiver")
    }

    /// Waits for one packet. Returns `None` if it is not an advertisement, or comes from outside the local network or the list of
    /// peers. Cancel safe.
    pub async fn receive(&self) -> io::Result<Option<(IpAddr, Advertisement)>> {
        let mut buffer = [0; PACKET_BYTES_MAX];
        let (length, from) = self.receiver.recv_from(&mut buffer).await?;
        let (payload, is_neighbour) = match from.ip() {
            IpAddr::V6(source) => (&buffer[..length], source.is_unicast_link_local()),
            IpAddr::V4(_) => match Ipv4Packet::parse(&buffer[..length]) {
                Some(packet) => (packet.payload, packet.is_multicast && packet.hops == HOPS),
                None => return Ok(None),
            },
        };
        let is_member = if self.peers.is_empty() { is_neighbour } else { self.peers.contains(&from.ip()) };
        let advertisement = Advertisement::parse(payload, from.is_ipv6()).filter(|_| is_member);
        Ok(advertisement.map(|advertisement| (from.ip(), advertisement)))
    }

    /// Makes the neighbours send the packets for `address` to this machine.
    pub fn announce(&self, address: IpAddr) -> io::Result<()> {
        let Ok(mac) = <[u8; 6]>::try_from(&self.interface.hardware_address[..]) else { return Ok(()) };
        match address {
            IpAddr::V4(address) => gratuitous_arp(self.interface.index, mac, address),
            IpAddr::V6(address) => {
                // A neighbour advertisement with the flag "override", and the option with the target's link-layer address.
                let packet = [&[136, 0, 0, 0, 0x20, 0, 0, 0], &address.octets()[..], &[2, 1], &mac].concat();
                let socket = raw_socket(&self.interface, true, libc::IPPROTO_ICMPV6)?;
                socket.send_to(&packet, &on(&self.interface, ALL_NODES.into())).map(drop)
            }
        }
    }
}

fn on(interface: &Interface, address: IpAddr) -> SockAddr {
    match address {
        IpAddr::V4(_) => SocketAddr::new(address, 0).into(),
        IpAddr::V6(address) => SocketAddrV6::new(address, 0, 0, interface.index).into(),
    }
}

fn raw_socket(interface: &Interface, is_ipv6: bool, protocol: i32) -> io::Result<Socket> {
    let domain = if is_ipv6 { Domain::IPV6 } else { Domain::IPV4 };
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(Protocol::from(protocol)))?;
    socket.bind_device(Some(interface.name.as_bytes()))?;
    if is_ipv6 {
        socket.set_multicast_hops_v6(HOPS.into())?;
        socket.set_unicast_hops_v6(HOPS.into())?;
        socket.set_multicast_loop_v6(false)?;
        socket.set_tclass_v6(NETWORK_CONTROL)?;
    } else {
        socket.set_multicast_ttl_v4(HOPS.into())?;
        socket.set_ttl_v4(HOPS.into())?;
        socket.set_multicast_loop_v4(false)?;
        socket.set_tos_v4(NETWORK_CONTROL)?;
    }
    Ok(socket)
}

fn let_kernel_check_sums(socket: &Socket) -> io::Result<()> {
    let at = packet::CHECKSUM_AT as libc::c_int;
    let value = (&raw const at).cast();
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the descriptor is open, and the value is a live integer of the given length.
    match unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_IPV6, libc::IPV6_CHECKSUM, value, length)
    } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Broadcasts an ARP request that has `address` as both its sender and its target.
fn gratuitous_arp(interface: u32, mac: [u8; 6], address: Ipv4Addr) -> io::Result<()> {
    // The ARP header: hardware type Ethernet, protocol IPv4, the lengths of their addresses, and the operation "request".
    let packet =
        [&[0, 1, 8, 0, 6, 4, 0, 1], &mac[..], &address.octets(), &[0xff; 6], &address.octets()].concat();
    let everybody = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
        sll_ifindex: interface as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff; 8],
    };
    let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), None)?;
    let to = (&raw const everybody).cast();
    let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
    // SAFETY: the descriptor is open, and packet and address are live values of the given lengths.
    match unsafe { libc::sendto(socket.as_raw_fd(), packet.as_ptr().cast(), packet.len(), 0, to, length) } {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
