//! Sends a query to the cluster's DNS. An answer shows that CoreDNS, services and the pod network all work from this node.
//!
//! `resolver` uses the same queries to look up the addresses of a name.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::addresses::{any_address, ip_address};

const ATTEMPTS: u32 = 3;
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
const HEADER_BYTES: usize = 12;
/// containerd keeps the network namespaces of pods here.
const NETWORKS: &str = "/var/run/netns";
const PODS_MAX: usize = 8;
/// The maximum size of a reply to a query without EDNS.
const REPLY_BYTES_MAX: usize = 512;
/// The DNS record types for IPv4 and IPv6 addresses.
const A: u8 = 1;
const AAAA: u8 = 28;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answer {
    /// A name can exist without addresses.
    Exists(Vec<IpAddr>),
    NoSuchName,
    /// The server has not answered in time, or has answered with an error.
    Silent,
}

/// Asks for the IPv4 and IPv6 addresses of a name.
pub(crate) async fn look_up(server: SocketAddr, name: &str) -> Answer {
    let of_type = async |kind| {
        for _ in 0..ATTEMPTS {
            match ask_once(server, name, kind, None).await {
                Answer::Silent => {}
                answer => return answer,
            }
        }
        Answer::Silent
    };
    match tokio::join!(of_type(A), of_type(AAAA)) {
        (Answer::Exists(ipv4), Answer::Exists(ipv6)) => Answer::Exists([ipv4, ipv6].concat()),
        (Answer::Exists(found), _) | (_, Answer::Exists(found)) if !found.is_empty() => Answer::Exists(found),
        (Answer::NoSuchName, _) | (_, Answer::NoSuchName) => Answer::NoSuchName,
        _ => Answer::Silent,
    }
}

/// Returns true if the server knows the name.
pub async fn answers(server: SocketAddr, name: &str) -> bool {
    for _ in 0..ATTEMPTS {
        if answers_once(server, name, None).await {
            return true;
        }
    }
    false
}

/// Like [`answers`], but for a query from a node. A network policy may admit only queries from pods, so retries are also sent
/// from the network namespaces of some pods.
pub async fn answers_node(server: SocketAddr, name: &str) -> bool {
    for attempt in 0..ATTEMPTS {
        let pods = std::fs::read_dir(NETWORKS).into_iter().flatten().flatten();
        let pods =
            pods.filter(|entry| attempt > 0 && entry.file_name().as_encoded_bytes().starts_with(b"cni-"));
        let networks = pods.take(PODS_MAX).map(|entry| Some(entry.path())).chain([None]);
        let asked: FuturesUnordered<_> =
            networks.map(|network| answers_once(server, name, network)).collect();
        if asked.any(std::future::ready).await {
            return true;
        }
    }
    false
}

/// The query asks for IPv4 addresses. In an IPv6 cluster the answer is therefore empty, which is not an error.
async fn answers_once(server: SocketAddr, name: &str, network: Option<PathBuf>) -> bool {
    matches!(ask_once(server, name, A, network).await, Answer::Exists(_))
}

/// Each attempt uses a new source port. From the same port, the kernel would route a retry to the same pod as the first query.
async fn ask_once(server: SocketAddr, name: &str, kind: u8, network: Option<PathBuf>) -> Answer {
    match timeout(ANSWER_WITHIN, async { ask(socket(server, network)?, server, name, kind).await }).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(_)) | Err(_) => Answer::Silent,
    }
}

/// Opens a UDP socket in the network namespace `network`. A socket stays in the namespace of the thread that created it.
fn socket(server: SocketAddr, network: Option<PathBuf>) -> io::Result<UdpSocket> {
    let bind = move || std::net::UdpSocket::bind((any_address(server.ip()), 0));
    let bind_in = move |network| {
        move_into_link_name_space(File::open(network)?.as_fd(), Some(LinkNameSpaceType::Network))?;
        bind()
    };
    let socket = match network {
        Some(network) => {
            std::thread::Builder::new().spawn(move || bind_in(network))?.join().expect("it does not panic")?
        }
        None => bind()?,
    };
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Sends one query for records of the type `kind`. The message format is that of RFC 1035, section 4.1.
async fn ask(socket: UdpSocket, server: SocketAddr, name: &str, kind: u8) -> io::Result<Answer> {
    let id: [u8; 2] = rand::random();
    // The header's flags request recursion, and its counters announce one question.
    let mut query = [&id[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]].concat();
    for label in name.trim_end_matches('.').split('.') {
        query.push(label.len() as u8);
        query.extend(label.as_bytes());
    }
    // A zero byte ends the name. The record type and the class IN follow.
    query.extend([0, 0, kind, 0, 1]);
    socket.connect(server).await?;
    socket.send(&query).await?;
    let mut reply = Vec::with_capacity(REPLY_BYTES_MAX);
    socket.recv_buf(&mut reply).await?;
    let header = reply.get(..HEADER_BYTES).filter(|header| header[..2] == id);
    Ok(match header.map(|header| (header[3] & 0x0f, header[7])) {
        Some((0, records)) => {
            // The reply repeats the question.
            let mut rest = reply.get(query.len()..).unwrap_or_default();
            let data = std::iter::from_fn(|| take_record(&mut rest)).take(records.into());
            let of_kind = data.filter(|(found, _)| *found == u16::from(kind));
            Answer::Exists(of_kind.filter_map(|(_, address)| ip_address(address)).collect())
        }
        Some((3, _)) => Answer::NoSuchName,
        _ => Answer::Silent,
    })
}

/// Removes the first record from `rest`, and returns its type and its data.
fn take_record<'a>(rest: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    // The record's name is a series of labels, which ends with an empty label or a pointer of two bytes.
    while let length @ 1..0xc0 = *rest.first()? {
        rest.split_off(..usize::from(length) + 1)?;
    }
    rest.split_off(..if rest[0] == 0 { 1 } else { 2 })?;
    let fields = rest.split_off(..10)?;
    let data = rest.split_off(..usize::from(u16::from_be_bytes([fields[8], fields[9]])))?;
    Some((u16::from_be_bytes([fields[0], fields[1]]), data))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Starts a server that knows `api.test`. Under `wild` every name has an address, under `empty` every name exists without
    /// an address, and under `failing` every query fails.
    pub async fn serve() -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let server = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                let mut message = buffer[..length].to_vec();
                let (code, last_byte) = match &buffer[HEADER_BYTES..length - 5] {
                    b"\x03api\x04test" => (0, Some(1)),
                    name if name.ends_with(b"wild") => (0, Some(99)),
                    name if name.ends_with(b"empty") => (0, None),
                    name if name.ends_with(b"failing") => (2, None),
                    _ => (3, None),
                };
                message[2..4].copy_from_slice(&[0x81, code]);
                if let Some(last_byte) = last_byte.filter(|_| buffer[length - 3] == A) {
                    // An alias record with four bytes of data comes before the address record.
                    message[7] = 2;
                    message.extend([0xc0, 12, 0, 5, 0, 1, 0, 0, 0, 1, 0, 4, 2, b'a', b'b', 0]);
                    message.extend([2, b'a', b'b', 0, 0, A, 0, 1, 0, 0, 0, 1, 0, 4, 192, 0, 2, last_byte]);
                }
                socket.send_to(&message, client).await.unwrap();
            }
        });
        server
    }

    #[tokio::test]
    async fn only_an_answer_without_an_error_counts() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let server = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut message = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut message).await {
                let is_known =
                    message[12..length] == *b"\x0akubernetes\x07default\x03svc\x04k8s1\0\0\x01\0\x01";
                message[2..4].copy_from_slice(&[0x81, if is_known { 0 } else { 3 }]);
                socket.send_to(&message[..length], client).await.unwrap();
            }
        });
        assert!(answers(server, "kubernetes.default.svc.k8s1.").await);
        assert!(!answers(server, "other").await);
    }
}
