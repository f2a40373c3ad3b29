//! Spreads the connections to the virtual addresses over the API servers that are ready.
//!
//! The proxy listens on the same port as kube-apiserver. The kernel prefers a socket that is bound to one address over a wildcard
//! socket, so no iptables rule is needed, and none is left after a crash. Both sockets must allow port sharing and belong to the
//! same user.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::fchown;
use std::time::Duration;

use futures::future::{join_all, join3};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep;
use worker::host::paths::Paths;
use worker::role::controller_health::{self, Pace};
use worker::role::load_balancer::{First, LoadBalancer};
use worker::status::problems::{Reporter, Severity};

use super::servers::ServerList;
use crate::config::{ClusterSpec, join_host_port};
use crate::kubernetes::api_client::readyz;
use crate::kubernetes::reconcile::Driver;
use crate::os::accounts::{Account, Accounts};

/// The probes are frequent, so that the proxy has stopped using an unplugged controller by the time the virtual address has moved
/// away from that controller.
const PACE: Pace =
    Pace { ask_every: Duration::from_millis(500), healthy_within: Duration::from_millis(2500) };
const LISTEN_AGAIN_AFTER: Duration = Duration::from_secs(5);
const ASK_ADDRESS_EVERY: Duration = Duration::from_secs(10);
const BACKLOG: i32 = 1024;

/// Keeps `readiness` up to date: it is true while the API server at `url` is ready.
pub async fn follow_readiness(paths: Paths, url: String, readiness: watch::Sender<bool>) -> Infallible {
    let mut probe = readyz(&paths, url);
    loop {
        // Check that the client certificate exists, because a probe without the certificate reports no fault.
        let is_ready = paths.pki("admin.crt").exists() && PACE.is_healthy(&mut probe).await;
        readiness.send_if_modified(|last| std::mem::replace(last, is_ready) != is_ready);
        sleep(PACE.ask_every).await;
    }
}

/// Reports a problem if no API server answers at a virtual address, although this controller's own API server is ready.
pub async fn report_silence(
    address: SocketAddr,
    paths: Paths,
    is_ready: watch::Receiver<bool>,
) -> Infallible {
    let problem = Reporter::new(format!("virtual address {}", address.ip()));
    let mut failures = 0;
    loop {
        sleep(ASK_ADDRESS_EVERY).await;
        let should_answer = *is_ready.borrow();
        // Open a new connection each time, because a packet filter lets an established connection pass.
        let is_silent =
            should_answer && !PACE.is_healthy(&mut readyz(&paths, format!("https://{address}"))).await;
        failures = if is_silent { failures + 1 } else { 0 };
        problem.show(
            Severity::Error,
            (failures > 1).then(|| format!("the API does not answer at {address}")),
            super::SILENT,
        );
    }
}

pub async fn run(
    spec: ClusterSpec,
    paths: Paths,
    mut is_ready: watch::Receiver<bool>,
    driver: Driver,
) -> Infallible {
    // Let kube-apiserver bind its port first. If the port cannot be shared, it is then the proxy that fails, not the API server.
    is_ready.wait_for(|is_ready| *is_ready).await.map(drop).ok();
    let own = join_host_port(spec.api.address, spec.api.port.get());
    let servers = watch::Sender::new(vec![own]);
    let avoided = watch::Sender::default();
    let ports =
        [Some(spec.api.port), spec.network.keepalived().map(|settings| settings.user_space_proxy_bind_port)];
    let mut ports: Vec<u16> = ports.into_iter().flatten().map(|port| port.get()).collect();
    ports.dedup();
    let mut balancers = Vec::new();
    for address in spec.network.virtual_addresses() {
        for port in &ports {
            let address = SocketAddr::new(address, *port);
            let spec = &spec;
            let servers = &servers;
            let avoided = &avoided;
            balancers.push(async move {
                let listener = listen_patiently(address, spec).await;
                LoadBalancer::on(listener, servers.subscribe(), avoided.subscribe(), First::Next).run().await;
            });
        }
    }
    let probe = |server: &str| readyz(&paths, format!("https://{server}"));
    let health = controller_health::follow(servers.subscribe(), &servers, &avoided, PACE, probe);
    let list =
        driver.run("virtual-address", |watches| ServerList::new(&spec, &paths, servers.clone(), watches));
    join3(health, list, join_all(balancers)).await.0
}

async fn listen_patiently(address: SocketAddr, spec: &ClusterSpec) -> TcpListener {
    let problem = Reporter::new(format!("load balancer on {address}"));
    loop {
        match listen(address, spec) {
            Ok(listener) => return listener,
            Err(error) => problem.report(
                Severity::Warning,
                format!("cannot listen: {error}"),
                "stop the program that uses this port; if it is the API's port, remove permit-port-sharing from spec.api.extraArgs",
            ),
        }
        sleep(LISTEN_AGAIN_AFTER).await;
    }
}

/// Listens on an address that this machine may not have yet.
fn listen(address: SocketAddr, spec: &ClusterSpec) -> io::Result<TcpListener> {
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
