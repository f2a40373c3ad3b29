//! Spreads the connections to the virtual addresses over the API servers that are ready.
//!
//! It listens on the API's own port, beside kube-apiserver: the kernel prefers a socket for one address to one for all. So no packet
//! filter rule is needed, and none is left after a crash. Both sockets must allow sharing and belong to the same user.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::fchown;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{join_all, join3};
use k8s_openapi::api::core::v1::Endpoints;
use kube::Api;
use kube::runtime::{WatchStreamExt, watcher};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use worker::host::paths::Paths;
use worker::role::controller_health::{self, Pace};
use worker::role::load_balancer::{First, LoadBalancer, Servers};
use worker::status::problems::{Reporter, Severity};

use crate::accounts::{Account, Accounts};
use crate::api_client::{self, readyz};
use crate::api_servers;
use crate::config::{Spec, join_host_port};

/// A controller that has lost its cable is avoided by the time that its address has moved.
const PACE: Pace =
    Pace { ask_every: Duration::from_millis(500), healthy_within: Duration::from_millis(2500) };
const LISTEN_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// Time after which the watch of the API servers begins anew, with the newest certificate.
const WATCH_FOR: Duration = Duration::from_secs(600);
const BACKLOG: i32 = 1024;

/// Keeps in `readiness` whether the API server at `url` is ready.
pub async fn follow_readiness(paths: Paths, url: String, readiness: watch::Sender<bool>) -> Infallible {
    let mut probe = readyz(&paths, url);
    loop {
        // A probe without its certificate reports no fault.
        let is_ready = paths.pki("admin.crt").exists() && PACE.is_healthy(&mut probe).await;
        readiness.send_if_modified(|last| std::mem::replace(last, is_ready) != is_ready);
        sleep(PACE.ask_every).await;
    }
}

pub async fn run(spec: Spec, paths: Paths, mut is_ready: watch::Receiver<bool>) -> Infallible {
    // kube-apiserver takes its port first: if that can't be shared, the proxy is the one that fails.
    is_ready.wait_for(|is_ready| *is_ready).await.map(drop).ok();
    let own = join_host_port(spec.api.address, spec.api.port.get());
    let (servers, avoided) = (watch::Sender::new(vec![own]), watch::Sender::default());
    let ports =
        [Some(spec.api.port), spec.network.keepalived().map(|settings| settings.user_space_proxy_bind_port)];
    let mut ports: Vec<u16> = ports.into_iter().flatten().map(|port| port.get()).collect();
    ports.dedup();
    let mut balancers = Vec::new();
    for address in spec.network.virtual_addresses() {
        for port in &ports {
            let (address, spec, servers, avoided) =
                (SocketAddr::new(address, *port), &spec, &servers, &avoided);
            balancers.push(async move {
                let listener = listen_patiently(address, spec).await;
                LoadBalancer::on(listener, servers.subscribe(), avoided.subscribe(), First::Next).run().await;
            });
        }
    }
    let probe = |server: &str| readyz(&paths, format!("https://{server}"));
    let health = controller_health::follow(servers.subscribe(), &servers, &avoided, PACE, probe);
    join3(health, follow_servers(&spec, &paths, &servers), join_all(balancers)).await.0
}

async fn follow_servers(spec: &Spec, paths: &Paths, servers: &watch::Sender<Servers>) -> Infallible {
    // A list that an operator has written may lead back here.
    let shared: Vec<IpAddr> = spec.network.virtual_addresses();
    let is_real =
        |server: &String| server.parse().is_ok_and(|server: SocketAddr| !shared.contains(&server.ip()));
    loop {
        if let Ok(client) = api_client::admin(paths, &spec.api) {
            let endpoints: Api<Endpoints> = Api::namespaced(client, "default");
            let changes = watcher::watch_object(endpoints, "kubernetes").default_backoff();
            let mut changes = pin!(changes);
            let follow = async {
                while let Some(change) = changes.next().await {
                    let mut found =
                        change.ok().flatten().map(|found| api_servers::addresses(&found)).unwrap_or_default();
                    found.retain(is_real);
                    servers.send_if_modified(|last| {
                        !found.is_empty() && std::mem::replace(last, found.clone()) != found
                    });
                }
            };
            timeout(WATCH_FOR, follow).await.ok();
        }
        sleep(PACE.ask_every).await;
    }
}

async fn listen_patiently(address: SocketAddr, spec: &Spec) -> TcpListener {
    let problem = Reporter::new(format!("load balancer on {address}"));
    loop {
        match listen(address, spec) {
            Ok(listener) => return listener,
            Err(error) => problem.report(
                Severity::Warning,
                format!("cannot listen: {error}"),
                "stop the program that has this port; for the API's port, leave permit-port-sharing out of spec.api.extraArgs",
            ),
        }
        sleep(LISTEN_AGAIN_AFTER).await;
    }
}

/// Listens on an address that this machine may not have yet.
fn listen(address: SocketAddr, spec: &Spec) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    if address.is_ipv6() { socket.set_freebind_v6(true) } else { socket.set_freebind_v4(true) }?;
    let accounts = Accounts::of_this_process(&spec.install_config.users).map_err(io::Error::other)?;
    fchown(&socket, accounts.owner(Account::KubeApiserver).map(|owner| owner.uid), None)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}
