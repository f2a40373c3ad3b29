//! A TCP load balancer that forwards connections to any controller that answers. A node runs it on loopback, and a controller runs it
//! on its virtual IP.
//!
//! Upstream runs Envoy in a pod for this purpose, while we use a task of the k0s process. Invariant: a connection reaches a server that
//! accepted it, or is closed. TLS passes through untouched, so the client still checks the server's certificate.
//! `controller_ports` decides who connects here and which servers there are. `controller_health` decides which servers are avoided.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle, set_tcp_keepintvl, set_tcp_user_timeout};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::host::accept;

/// Limit on concurrent connections. Further connections wait in the kernel's queue. The kubelet and each host-network pod keep a
/// few connections open.
const CONNECTIONS_MAX: usize = 1024;
/// Time for a server to accept a connection before the next one is tried.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);
/// A connection to a server is closed after this long without an answer, so that clients notice a machine that lost power.
const SILENT_MAX: Duration = Duration::from_secs(15);
const KEEPALIVE_EVERY: Duration = Duration::from_secs(5);

/// Servers as `host:port`, in the order in which they are tried.
pub type Servers = Vec<String>;

/// The server that a connection tries first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum First {
    /// The server that accepted the last connection.
    LastUsed,
    /// The server after the last used one, so that a client that connects again reaches another server.
    Next,
}

#[derive(Debug)]
pub struct LoadBalancer {
    listener: TcpListener,
    servers: watch::Receiver<Servers>,
    /// Servers that are tried last, and whose connections are closed.
    avoided: watch::Receiver<BTreeSet<String>>,
    first: First,
    /// Index of the server that the next connection tries first.
    next: Arc<AtomicUsize>,
}

impl LoadBalancer {
    /// `port` 0 takes any free port.
    pub async fn bind(
        port: u16,
        servers: watch::Receiver<Servers>,
        avoided: watch::Receiver<BTreeSet<String>>,
        first: First,
    ) -> io::Result<LoadBalancer> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(|error| {
            crate::host::ports::name_holder(error, Some(Ipv4Addr::LOCALHOST.into()), port)
        })?;
        Ok(LoadBalancer::on(listener, servers, avoided, first))
    }

    pub fn on(
        listener: TcpListener,
        servers: watch::Receiver<Servers>,
        avoided: watch::Receiver<BTreeSet<String>>,
        first: First,
    ) -> LoadBalancer {
        LoadBalancer { listener, servers, avoided, first, next: Arc::default() }
    }

    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Runs until it is dropped.
    pub async fn run(self) {
        let serve = |(client, _)| {
            let servers = self.servers.borrow().clone();
            let avoided = self.avoided.clone();
            let first = self.first;
            let next = Arc::clone(&self.next);
            async move { forward(client, &servers, avoided, first, &next).await }
        };
        accept::connections("load balancer", CONNECTIONS_MAX, || self.listener.accept(), serve).await;
    }
}

async fn forward(
    mut client: TcpStream,
    servers: &[String],
    mut avoided: watch::Receiver<BTreeSet<String>>,
    first: First,
    next: &AtomicUsize,
) {
    // Use keepalive for remote clients: when the virtual IP moves to another machine, they vanish without closing the connection.
    if client.peer_addr().is_ok_and(|peer| !peer.ip().is_loopback()) {
        tune(&client).ok();
    }
    let begin = next.load(Ordering::Relaxed);
    let mut places: Vec<usize> = (0..servers.len()).map(|n| (begin + n) % servers.len()).collect();
    let at_first = avoided.borrow_and_update().clone();
    places.sort_by_key(|place| at_first.contains(&servers[*place]));
    for place in places {
        match connect(&servers[place]).await {
            Ok(mut server) => {
                next.store(place + usize::from(first == First::Next), Ordering::Relaxed);
                // If the connection went to an avoided server as a last resort, keep it open until the set of avoided servers changes.
                let is_left = |now: &BTreeSet<String>| *now != at_first && now.contains(&servers[place]);
                tokio::select! {
                    // Either side may end the connection in any way.
                    _ = copy_bidirectional(&mut client, &mut server) => {}
                    true = async { avoided.wait_for(is_left).await.is_ok() } => {}
                }
                return;
            }
            Err(error) => {
                tracing::debug!("the controller {} does not accept a connection: {error}", servers[place])
            }
        }
    }
    tracing::debug!("no controller accepts a connection; tried {}", servers.join(", "));
}

async fn connect(server: &str) -> io::Result<TcpStream> {
    let stream = timeout(CONNECT_WITHIN, TcpStream::connect(server)).await??;
    tune(&stream)?;
    Ok(stream)
}

fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    set_socket_keepalive(stream, true)?;
    set_tcp_keepidle(stream, KEEPALIVE_EVERY)?;
    set_tcp_keepintvl(stream, KEEPALIVE_EVERY)?;
    Ok(set_tcp_user_timeout(stream, SILENT_MAX.as_millis() as u32)?)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::task::JoinSet;

    use super::*;

    /// Starts a server that answers each connection with the byte `name`, and returns its address.
    async fn server(name: u8, tasks: &mut JoinSet<()>) -> String {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tasks.spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                client.write_all(&[name]).await.unwrap();
            }
        });
        address
    }

    async fn answer(balancer: SocketAddr) -> Vec<u8> {
        let mut answer = Vec::new();
        TcpStream::connect(balancer).await.unwrap().read_to_end(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn connections_go_to_a_server_that_answers() {
        let mut one = JoinSet::new();
        let mut two = JoinSet::new();
        let servers = vec![server(1, &mut one).await, server(2, &mut two).await];
        let (list, watched) = watch::channel(servers.clone());
        let balancer =
            LoadBalancer::bind(0, watched, watch::channel(BTreeSet::new()).1, First::LastUsed).await.unwrap();
        let address = balancer.address().unwrap();
        let _runs = tokio::spawn(balancer.run());
        let ask = || answer(address);
        assert_eq!([ask().await, ask().await], [[1], [1]]);
        one.shutdown().await;
        assert_eq!(ask().await, [2]);
        let mut three = JoinSet::new();
        list.send_replace(vec![server(3, &mut three).await]);
        assert_eq!(ask().await, [3]);
        three.shutdown().await;
        assert_eq!(ask().await, [0; 0]);
    }

    #[tokio::test]
    async fn a_client_that_connects_again_and_again_reaches_every_server() {
        let mut tasks = JoinSet::new();
        let servers = vec![server(1, &mut tasks).await, server(2, &mut tasks).await];
        let (_list, watched) = watch::channel(servers);
        let balancer =
            LoadBalancer::bind(0, watched, watch::channel(BTreeSet::new()).1, First::Next).await.unwrap();
        let address = balancer.address().unwrap();
        tasks.spawn(balancer.run());
        for expected in [1, 2, 1] {
            assert_eq!(answer(address).await, [expected]);
        }
    }

    #[tokio::test]
    async fn an_avoided_server_loses_its_connections_and_gets_no_new_ones() {
        let hanging = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut tasks = JoinSet::new();
        let servers = vec![hanging.local_addr().unwrap().to_string(), server(2, &mut tasks).await];
        let (avoid, avoided) = watch::channel(BTreeSet::new());
        let balancer =
            LoadBalancer::bind(0, watch::channel(servers.clone()).1, avoided, First::LastUsed).await.unwrap();
        let address = balancer.address().unwrap();
        tasks.spawn(balancer.run());
        let waiting = tokio::spawn(answer(address));
        let _accepted = hanging.accept().await.unwrap();
        avoid.send_replace([servers[0].clone()].into());
        assert_eq!(waiting.await.unwrap(), [0; 0]);
        assert_eq!(answer(address).await, [2]);
    }
}
