//! Lets pods reach a DNS server on the node's loopback, such as the one that Docker gives to its containers.
//!
//! The relay listens only at the address in `K0S_DNS_RELAY`. The entry point of the container image adds that address and sets
//! the variable. The relay forwards bytes without parsing them. `resolv_conf` gives the address to the pods.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use super::resolv_conf;
use crate::host::accept;
use crate::status::problems::{Reporter, Severity};

const VARIABLE: &str = "K0S_DNS_RELAY";
const NAME: &str = "DNS relay";
const PORT: u16 = 53;
/// Limit on concurrent queries, and on connections. Further queries and connections wait in the kernel's queue, and are dropped
/// when the queue is full.
const IN_FLIGHT_MAX: usize = 128;
/// The largest size that resolvers announce with EDNS.
const DATAGRAM_BYTES_MAX: usize = 4096;
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
const CONNECTION_FOR: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_secs(10);

pub(super) fn address() -> Option<IpAddr> {
    std::env::var(VARIABLE).ok()?.parse().ok()
}

pub(super) async fn run() -> Infallible {
    let Some(address) = address() else { return std::future::pending().await };
    let problem = Reporter::new(NAME);
    loop {
        let attempt = async {
            let server = server().await?;
            let sockets =
                (UdpSocket::bind((address, PORT)).await?, TcpListener::bind((address, PORT)).await?);
            problem.resolve();
            tokio::select! {
                () = relay(sockets, SocketAddr::new(server, PORT)) => {}
                () = replaced(server) => {}
            }
            io::Result::Ok(())
        };
        if let Err(error) = attempt.await {
            let message = format!("pods cannot resolve outside names through {address}: {error}");
            problem.report(Severity::Warning, message, format!("correct or unset {VARIABLE}"));
        }
        sleep(RETRY_AFTER).await;
    }
}

async fn server() -> io::Result<IpAddr> {
    let own = tokio::fs::read_to_string(resolv_conf::OF_HOST[0]).await?;
    resolv_conf::on_loopback(&own)
        .ok_or_else(|| io::Error::other("/etc/resolv.conf lists no DNS server with a loopback address"))
}

/// Waits until `/etc/resolv.conf` names a DNS server on loopback other than `old`.
async fn replaced(old: IpAddr) {
    while !server().await.is_ok_and(|new| new != old) {
        sleep(RETRY_AFTER).await;
    }
}

/// Runs until it is dropped. A client repeats a query that fails, so failures are not reported.
async fn relay((datagrams, listener): (UdpSocket, TcpListener), server: SocketAddr) {
    let datagrams = Arc::new(datagrams);
    let receive = || async {
        let mut query = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        let (_, client) = datagrams.recv_buf_from(&mut query).await?;
        Ok((query, client))
    };
    let answer = |(query, client): (Vec<u8>, SocketAddr)| {
        let datagrams = Arc::clone(&datagrams);
        async move {
            if let Ok(Ok(answer)) = timeout(ANSWER_WITHIN, ask(server, &query)).await {
                datagrams.send_to(&answer, client).await.ok();
            }
        }
    };
    let connect = |(mut client, _): (TcpStream, SocketAddr)| async move {
        let copy = async {
            tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(server).await?).await
        };
        timeout(CONNECTION_FOR, copy).await.ok();
    };
    tokio::join!(
        accept::connections(NAME, IN_FLIGHT_MAX, receive, answer),
        accept::connections(NAME, IN_FLIGHT_MAX, || listener.accept(), connect),
    );
}

async fn ask(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind((server.ip(), 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut answer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
    socket.recv_buf(&mut answer).await?;
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Binds a UDP socket and a TCP listener to the same free port.
    async fn bound() -> ((UdpSocket, TcpListener), SocketAddr) {
        loop {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            if let Ok(datagrams) = UdpSocket::bind(address).await {
                return ((datagrams, listener), address);
            }
        }
    }

    #[tokio::test]
    async fn queries_and_answers_pass_by_udp_and_by_tcp() {
        let ((datagrams, listener), server) = bound().await;
        let (sockets, address) = bound().await;
        tokio::spawn(relay(sockets, server));
        let serve = async {
            let mut query = Vec::with_capacity(16);
            let (_, client) = datagrams.recv_buf_from(&mut query).await.unwrap();
            datagrams.send_to(&query.to_ascii_uppercase(), client).await.unwrap();
        };
        assert_eq!(tokio::join!(ask(address, b"query"), serve).0.unwrap(), b"QUERY");

        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_u8(1).await.unwrap();
        let (mut connection, _) = listener.accept().await.unwrap();
        assert_eq!(connection.read_u8().await.unwrap(), 1);
        connection.write_u8(2).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 2);
    }
}
