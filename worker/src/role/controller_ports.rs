//! Ports on loopback through which a node reaches the controllers of its cluster. One port is for the kubelet and k0s itself. The
//! ports of node-local load balancing are for pods of the host network.
//!
//! Invariant: the API server that the node was given stays in the list of servers. It may be the user's own load balancer, and the only
//! server that this node can reach. A port stays open until the worker role stops, because the pods that use the port are replaced
//! only gradually. The module `role` provides the list of controllers, and `load_balancer` forwards the connections.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;

use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::role::bootstrap::ApiAccess;
use crate::role::controller_health::{self, OF_NODE, Readyz};
use crate::role::load_balancer::{First, LoadBalancer, Servers};
use crate::role::profile::NodeProfile;

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on port {port} of the loopback address for connections to the controllers")]
pub struct ListenError {
    port: u16,
    pub source: io::Error,
}

/// The loopback ports that lead to the controllers. Dropping this closes them.
#[derive(Debug, Default)]
pub struct ControllerPorts {
    /// `host:port` of the API servers that this node was given. Empty on a controller.
    given: Servers,
    /// API servers in the worker profile.
    listed: watch::Sender<Servers>,
    /// Unhealthy API servers.
    avoided: watch::Sender<BTreeSet<String>>,
    api_servers: watch::Sender<Servers>,
    konnectivity_servers: watch::Sender<Servers>,
    /// Open ports of node-local load balancing.
    open: BTreeSet<u16>,
    tasks: JoinSet<()>,
}

impl ControllerPorts {
    /// Creates the ports of a worker. `given` has the API servers that the worker was given, and `remembered` has the servers
    /// from its cached worker profile.
    pub fn of_worker(mut given: Servers, remembered: &[String]) -> ControllerPorts {
        given.dedup();
        let ports = ControllerPorts { given, ..ControllerPorts::default() };
        ports.api_servers.send_replace(ports.servers(remembered));
        ports
    }

    /// Opens any free port that leads to the API servers, and returns it.
    pub async fn open_for_kubelet(&mut self) -> Result<u16, ListenError> {
        self.listen(0, self.api_servers.subscribe(), First::LastUsed).await
    }

    /// Follows the worker profile: takes the controllers from it, and opens the ports of node-local load balancing if that is enabled.
    ///
    /// # Errors
    /// If a port cannot be opened. The next call tries again.
    pub async fn follow(&mut self, profile: &NodeProfile) -> Result<(), ListenError> {
        self.listed.send_replace(profile.api_server_addresses.clone());
        let servers = self.servers(&profile.api_server_addresses);
        self.konnectivity_servers.send_replace(with_port(&servers, profile.konnectivity.agent_port));
        self.api_servers.send_if_modified(|known| std::mem::replace(known, servers.clone()) != servers);
        let Some(ports) = profile.node_local_load_balancing.ports() else { return Ok(()) };
        self.open(ports.api_server_bind_port, self.api_servers.subscribe(), First::LastUsed).await?;
        if profile.konnectivity.enabled {
            // The konnectivity agent on this node keeps connecting until it has reached every controller, so rotate through them.
            let servers = self.konnectivity_servers.subscribe();
            self.open(ports.konnectivity_server_bind_port, servers, First::Next).await?;
        }
        Ok(())
    }

    /// Keeps the ports from forwarding connections to unhealthy controllers.
    pub fn follow_health<'a>(&self, access: &'a ApiAccess) -> impl Future<Output = Infallible> + use<'a> {
        let servers = self.api_servers.subscribe();
        let listed = self.listed.clone();
        let avoided = self.avoided.clone();
        async move {
            controller_health::follow(servers, &listed, &avoided, OF_NODE, |server| {
                Readyz::of_node(access, server)
            })
            .await
        }
    }

    pub async fn close(&mut self) {
        self.tasks.shutdown().await;
        self.open.clear();
    }

    /// Merges the servers that this node was given with `others`. The given servers come first.
    fn servers(&self, others: &[String]) -> Servers {
        let mut others = BTreeSet::from_iter(others);
        others.retain(|other| !self.given.contains(other));
        self.given.iter().chain(others).cloned().collect()
    }

    async fn open(
        &mut self,
        port: u16,
        servers: watch::Receiver<Servers>,
        first: First,
    ) -> Result<(), ListenError> {
        if !self.open.contains(&port) {
            self.listen(port, servers, first).await?;
            self.open.insert(port);
        }
        Ok(())
    }

    async fn listen(
        &mut self,
        port: u16,
        servers: watch::Receiver<Servers>,
        first: First,
    ) -> Result<u16, ListenError> {
        let failed = |source| ListenError { port, source };
        let balancer =
            LoadBalancer::bind(port, servers, self.avoided.subscribe(), first).await.map_err(failed)?;
        let port = balancer.address().map_err(failed)?.port();
        self.tasks.spawn(balancer.run());
        Ok(port)
    }
}

fn with_port(servers: &[String], port: u16) -> Servers {
    let host = |server: &String| server.rsplit_once(':').map_or(server.clone(), |(host, _)| host.to_owned());
    servers.iter().map(|server| format!("{}:{port}", host(server))).collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::role::profile::{Konnectivity, LoadBalancerPorts, NodeLocalLoadBalancing};

    #[tokio::test]
    async fn ports_open_when_the_profile_turns_load_balancing_on_and_stay_open() {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = server.local_addr().unwrap();
        let mut free = [0; 2];
        for port in &mut free {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            *port = listener.local_addr().unwrap().port();
        }
        let [api_server_bind_port, konnectivity_server_bind_port] = free;
        let balancing = NodeLocalLoadBalancing {
            enabled: true,
            envoy_proxy: Some(LoadBalancerPorts { api_server_bind_port, konnectivity_server_bind_port }),
            ..Default::default()
        };
        let mut profile = NodeProfile {
            api_server_addresses: vec![address.to_string()],
            konnectivity: Konnectivity { enabled: true, agent_port: address.port() },
            ..Default::default()
        };
        // As on a controller, the node was not given any API server.
        let mut ports = ControllerPorts::default();
        ports.follow(&profile).await.unwrap();
        for port in free {
            assert!(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_err());
        }
        for is_enabled in [true, false] {
            profile.node_local_load_balancing =
                NodeLocalLoadBalancing { enabled: is_enabled, ..balancing.clone() };
            ports.follow(&profile).await.unwrap();
            for port in free {
                let _client = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
                server.accept().await.unwrap();
            }
        }
    }

    #[test]
    fn the_given_server_comes_first_and_only_once() {
        let ports = ControllerPorts::of_worker(vec!["b:1".to_owned()], &["a:1".to_owned(), "b:1".to_owned()]);
        assert_eq!(*ports.api_servers.borrow(), ["b:1", "a:1"]);
        assert_eq!(with_port(&["b:1".to_owned(), "[fd00::1]:1".to_owned()], 2), ["b:2", "[fd00::1]:2"]);
    }
}
