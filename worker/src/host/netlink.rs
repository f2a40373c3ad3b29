//! Requests to the kernel's network configuration, for hosts without the tools `ip` and `ipset`.
//!
//! Each request uses a new socket. A message is a header, a fixed part that depends on its type, and attributes.

use std::io;

use rustix::io::Errno;
use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, bind, recv, sendto, socket_with,
};

/// The protocol for interfaces, routes and routing rules. Its number is 0, which rustix writes as `None`.
pub const ROUTE: Option<Protocol> = None;
/// The protocol for packet filters and IP sets.
pub const NETFILTER: Option<Protocol> = Some(netlink::NETFILTER);
/// Generic netlink, for kernel subsystems that are addressed by name and have no protocol number of their own.
pub const GENERIC: Option<Protocol> = Some(netlink::GENERIC);

const HEADER_BYTES: usize = 16;
const ATTRIBUTE_HEADER_BYTES: usize = 4;
/// The kernel returns at most 32 KiB for each read.
const REPLY_BYTES_MAX: usize = 64 * 1024;

const REQUEST: u16 = 1;
const ACKNOWLEDGE: u16 = 4;
const DUMP: u16 = 0x300;
const REPLACE: u16 = 0x100;
const CREATE: u16 = 0x400;

const ERROR: u16 = 2;
const DONE: u16 = 3;

// linux/netfilter/nfnetlink.h
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
/// Body of the messages that begin and end a batch: family, version, and the subsystem number of nftables.
const BATCH: [u8; 4] = [0, 0, 0, 10];

/// Lists all objects of a type. Returns one message per object, without its header.
pub fn dump(protocol: Option<Protocol>, kind: u16, body: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    exchange(protocol, kind, REQUEST | DUMP, body)
}

/// Makes one change. Returns the kernel's reply messages, without their headers.
pub fn change(protocol: Option<Protocol>, kind: u16, body: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    exchange(protocol, kind, REQUEST | ACKNOWLEDGE, body)
}

/// Creates one object.
pub fn create(protocol: Option<Protocol>, kind: u16, body: &[u8]) -> io::Result<()> {
    exchange(protocol, kind, REQUEST | ACKNOWLEDGE | CREATE, body).map(drop)
}

/// Creates one object, or changes it if it exists.
pub fn replace(protocol: Option<Protocol>, kind: u16, body: &[u8]) -> io::Result<()> {
    exchange(protocol, kind, REQUEST | ACKNOWLEDGE | CREATE | REPLACE, body).map(drop)
}

/// Makes one change to nftables, wrapped in a batch, because nftables accepts changes only in a transaction.
pub fn change_nftables(kind: u16, body: &[u8]) -> io::Result<()> {
    let begin = message(BATCH_BEGIN, REQUEST, &BATCH);
    let change = message(kind, REQUEST | ACKNOWLEDGE, body);
    transmit(NETFILTER, &[begin, change, message(BATCH_END, REQUEST, &BATCH)].concat()).map(drop)
}

fn exchange(protocol: Option<Protocol>, kind: u16, flags: u16, body: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    transmit(protocol, &message(kind, flags, body))
}

fn message(kind: u16, flags: u16, body: &[u8]) -> Vec<u8> {
    let mut message = Vec::new();
    message.extend(((HEADER_BYTES + body.len()) as u32).to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    // Sequence number and port, which matter only to sockets with several requests.
    message.extend([0; 8]);
    message.extend(body);
    message
}

/// Sends one request and collects the replies to it.
fn transmit(protocol: Option<Protocol>, request: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    let kernel = SocketAddrNetlink::new(0, 0);
    bind(&socket, &kernel)?;
    sendto(&socket, request, SendFlags::empty(), &kernel)?;

    let mut objects = Vec::new();
    let mut buffer = vec![0; REPLY_BYTES_MAX];
    loop {
        let (received, _) = recv(&socket, buffer.as_mut_slice(), RecvFlags::empty())?;
        let mut rest = &buffer[..received];
        while rest.len() >= HEADER_BYTES {
            let length = u32::from_ne_bytes(rest[..4].try_into().expect("4 bytes")) as usize;
            let reply = rest.get(HEADER_BYTES..length).ok_or(io::ErrorKind::InvalidData)?;
            match u16::from_ne_bytes([rest[4], rest[5]]) {
                DONE => return Ok(objects),
                ERROR => {
                    let code = reply.get(..4).ok_or(io::ErrorKind::InvalidData)?;
                    let code = i32::from_ne_bytes(code.try_into().expect("4 bytes"));
                    return if code == 0 { Ok(objects) } else { Err(Errno::from_raw_os_error(-code).into()) };
                }
                _ => objects.push(reply.to_owned()),
            }
            rest = rest.get(aligned(length)..).unwrap_or_default();
        }
    }
}

fn aligned(length: usize) -> usize {
    length.next_multiple_of(4)
}

pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = ATTRIBUTE_HEADER_BYTES + value.len();
    let mut attribute = Vec::from((length as u16).to_ne_bytes());
    attribute.extend(kind.to_ne_bytes());
    attribute.extend(value);
    attribute.resize(aligned(length), 0);
    attribute
}

/// The value of the first attribute of this type.
pub fn find(kind: u16, mut attributes: &[u8]) -> Option<&[u8]> {
    loop {
        let length = u16::from_ne_bytes(attributes.get(..2)?.try_into().ok()?) as usize;
        let found = u16::from_ne_bytes(attributes.get(2..4)?.try_into().ok()?);
        if found == kind {
            return attributes.get(ATTRIBUTE_HEADER_BYTES..length);
        }
        attributes = attributes.get(aligned(length.max(ATTRIBUTE_HEADER_BYTES))..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_aligned_and_found_again() {
        let attributes = [attribute(3, b"kube\0"), attribute(15, &[1, 0, 0, 0])].concat();
        assert_eq!(attributes.len(), 20);
        assert_eq!(find(15, &attributes), Some(&[1, 0, 0, 0][..]));
        assert_eq!(find(4, &attributes), None);
        assert_eq!(find(4, &[0; 8]), None);
    }

    #[test]
    fn kernel_answers() {
        // All routing rules of IPv4: every network namespace has three.
        let rules = dump(ROUTE, 34, &[2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]).unwrap();
        assert!(rules.len() >= 3, "{rules:?}");
        let missing = [vec![0; 16], attribute(3, b"k0s-none\0")].concat();
        let error = change(ROUTE, 17, &missing).unwrap_err();
        assert!([Errno::NODEV, Errno::PERM].contains(&Errno::from_io_error(&error).unwrap()), "{error}");
    }
}
