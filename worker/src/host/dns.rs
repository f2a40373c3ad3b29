//! Asks the cluster's DNS one question. An answer shows that CoreDNS, services and the pod network all work from this node.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::addresses::any_address;

const ATTEMPTS: u32 = 3;
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
const HEADER_BYTES: usize = 12;

/// Returns true if the server knows the name of the service `kubernetes`.
pub async fn answers(server: SocketAddr, cluster_domain: &str) -> bool {
    let name = format!("kubernetes.default.svc.{}", cluster_domain.trim_end_matches('.'));
    for _ in 0..ATTEMPTS {
        // Each attempt has a port of its own: the kernel would send a second packet to the pod that got the first.
        if let Ok(Ok(true)) = timeout(ANSWER_WITHIN, ask(server, &name)).await {
            return true;
        }
    }
    false
}

/// The messages are those of RFC 1035, section 4.1.
async fn ask(server: SocketAddr, name: &str) -> io::Result<bool> {
    let id: [u8; 2] = rand::random();
    // Recursion is desired, and there is one question.
    let mut query = [&id[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]].concat();
    for label in name.split('.') {
        query.push(label.len() as u8);
        query.extend(label.as_bytes());
    }
    // Type A and class IN. In an IPv6 cluster the answer is empty, but no error.
    query.extend([0, 0, 1, 0, 1]);
    let socket = UdpSocket::bind((any_address(server.ip()), 0)).await?;
    socket.connect(server).await?;
    socket.send(&query).await?;
    let mut header = [0; HEADER_BYTES];
    let received = socket.recv(&mut header).await?;
    Ok(received == HEADER_BYTES && header[..2] == id && header[3] & 0x0f == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(answers(server, "k8s1.").await);
        assert!(!answers(server, "other").await);
    }
}
