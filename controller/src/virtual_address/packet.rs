//! VRRP advertisements as keepalived sends them: version 2 (RFC 3768) with a password for IPv4, version 3 (RFC 5798) for IPv6.
//!
//! Pure. Anybody on the network can send these packets, so parsing must never panic.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

pub const PROTOCOL: i32 = 112;
/// The maximum time to live. A packet that arrives with this value has passed no router.
pub const HOPS: u8 = 255;
/// The offset of the checksum. For IPv6 the kernel computes and verifies the checksum, which then also covers the IP addresses.
pub const CHECKSUM_AT: usize = 6;

const HEADER_BYTES: usize = 8;
const PASSWORD_BYTES: usize = 8;
const IPV4_HEADER_BYTES_MIN: usize = 20;
/// The first byte of a packet, which holds the version and the type.
const VERSION_2: u8 = 0x21;
const VERSION_3: u8 = 0x31;
const WITH_PASSWORD: u8 = 1;
const CENTISECONDS_MASK: u16 = 0x0fff;

#[derive(Clone, PartialEq, Eq)]
pub struct Advertisement {
    pub router: u8,
    pub priority: u8,
    pub interval: Duration,
    /// The addresses are all of one IP family, which determines the VRRP version.
    pub addresses: Vec<IpAddr>,
    /// Padded with zeros. Version 3 has no password.
    pub password: Option<[u8; PASSWORD_BYTES]>,
}

/// An IPv4 packet, as a raw socket receives it.
pub struct Ipv4Packet<'a> {
    pub source: Ipv4Addr,
    pub is_multicast: bool,
    pub hops: u8,
    pub payload: &'a [u8],
}

impl<'a> Ipv4Packet<'a> {
    pub fn parse(packet: &'a [u8]) -> Option<Ipv4Packet<'a>> {
        let header = packet.first_chunk::<IPV4_HEADER_BYTES_MIN>()?;
        let address = |at: usize| Ipv4Addr::new(header[at], header[at + 1], header[at + 2], header[at + 3]);
        let length = (usize::from(header[0] & 0x0f) * 4).max(IPV4_HEADER_BYTES_MIN);
        let payload = packet.get(length..)?;
        Some(Ipv4Packet {
            source: address(12),
            is_multicast: address(16).is_multicast(),
            hops: header[8],
            payload,
        })
    }
}

impl Advertisement {
    pub fn password_of(text: &str) -> [u8; PASSWORD_BYTES] {
        std::array::from_fn(|at| text.as_bytes().get(at).copied().unwrap_or(0))
    }

    /// Returns `None` unless the payload is a valid advertisement in the VRRP version of that IP family.
    pub fn parse(payload: &[u8], is_ipv6: bool) -> Option<Advertisement> {
        let (&[kind, router, priority, count, high, low, ..], rest) =
            payload.split_first_chunk::<HEADER_BYTES>()?;
        if kind != if is_ipv6 { VERSION_3 } else { VERSION_2 } || count == 0 {
            return None;
        }
        let (addresses, rest) = rest.split_at_checked(usize::from(count) * if is_ipv6 { 16 } else { 4 })?;
        if is_ipv6 {
            let addresses =
                addresses.as_chunks::<16>().0.iter().map(|address| IpAddr::from(*address)).collect();
            let centiseconds = u16::from_be_bytes([high, low]) & CENTISECONDS_MASK;
            let interval = Duration::from_millis(10 * u64::from(centiseconds));
            return (centiseconds > 0).then_some(Advertisement {
                router,
                priority,
                interval,
                addresses,
                password: None,
            });
        }
        let addresses = addresses.as_chunks::<4>().0.iter().map(|address| IpAddr::from(*address)).collect();
        let password = Some(*rest.first_chunk()?).filter(|_| high == WITH_PASSWORD);
        let interval = Duration::from_secs(low.into());
        (checksum(payload) == 0).then_some(Advertisement { router, priority, interval, addresses, password })
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let is_ipv6 = self.addresses.iter().any(IpAddr::is_ipv6);
        let (kind, [high, low]) = match is_ipv6 {
            true => (VERSION_3, ((self.interval.as_millis() / 10) as u16).to_be_bytes()),
            false => (VERSION_2, [self.password.map_or(0, |_| WITH_PASSWORD), self.interval.as_secs() as u8]),
        };
        let mut bytes = vec![kind, self.router, self.priority, self.addresses.len() as u8, high, low, 0, 0];
        bytes.extend(self.addresses.iter().flat_map(|address| octets(*address)));
        if !is_ipv6 {
            bytes.extend(self.password.unwrap_or_default());
            let sum = checksum(&bytes).to_be_bytes();
            bytes[CHECKSUM_AT..HEADER_BYTES].copy_from_slice(&sum);
        }
        bytes
    }

    /// Returns the name of a configuration field whose value differs in `other`. Packets with such a difference are ignored.
    pub fn mismatch(&self, other: &Advertisement) -> Option<&'static str> {
        let has_all =
            |a: &Advertisement, b: &Advertisement| a.addresses.iter().all(|one| b.addresses.contains(one));
        // Version 3 lets the holder choose the interval.
        let is_version_2 = self.password.is_some();
        if self.password != other.password {
            Some("authPass")
        } else if is_version_2 && self.interval != other.interval {
            Some("advertIntervalSeconds")
        } else {
            (!has_all(self, other) || !has_all(other, self)).then_some("virtualIPs")
        }
    }
}

pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

/// The Internet checksum. It is 0 for bytes that already contain their correct checksum.
fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.chunks(2).map(|word| u16::from_be_bytes([word[0], word.get(1).copied().unwrap_or(0)]));
    !words.fold(0, |sum: u16, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Packets as keepalived 2.2.7 has sent them. The IPv6 packet has no checksum, because the kernel adds it.
    const IPV4: &str = "2133c801010146fa0a0900646162630000000000";
    const IPV6: &str = "3134c80100640000fd090000000000000000000000000100";

    fn advertisement(router: u8, address: &str, password: Option<&str>) -> Advertisement {
        let addresses = vec![address.parse().unwrap()];
        let password = password.map(Advertisement::password_of);
        Advertisement { router, priority: 200, interval: Duration::from_secs(1), addresses, password }
    }

    #[test]
    fn packets_are_those_of_keepalived() {
        for (text, own) in [
            (IPV4, advertisement(51, "10.9.0.100", Some("abc"))),
            (IPV6, advertisement(52, "fd09::100", None)),
        ] {
            let bytes = hex::decode(text).unwrap();
            let is_ipv6 = text == IPV6;
            assert_eq!(own.to_bytes(), bytes);
            assert!(Advertisement::parse(&bytes, is_ipv6) == Some(own));
            assert!(Advertisement::parse(&bytes, !is_ipv6).is_none());
            assert!((0..bytes.len()).all(|length| Advertisement::parse(&bytes[..length], is_ipv6).is_none()));
        }
    }

    #[test]
    fn a_damaged_or_foreign_packet_is_ignored() {
        let own = advertisement(51, "10.9.0.100", Some("abc"));
        for at in 0..own.to_bytes().len() {
            let mut bytes = own.to_bytes();
            bytes[at] ^= 4;
            assert!(Advertisement::parse(&bytes, false).is_none(), "{at}");
        }
        assert_eq!(own.mismatch(&Advertisement { priority: 1, ..own.clone() }), None);
        assert_eq!(own.mismatch(&advertisement(51, "10.9.0.100", Some("abd"))), Some("authPass"));
        assert_eq!(own.mismatch(&advertisement(51, "10.9.0.100", None)), Some("authPass"));
        assert_eq!(own.mismatch(&advertisement(51, "10.9.0.101", Some("abc"))), Some("virtualIPs"));
    }
}
