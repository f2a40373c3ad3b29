//! konnectivity-server: carries the API server's connections to nodes, through connections that the nodes have opened.
//!
//! kube-apiserver reaches the server on a Unix socket. The agents on the nodes authenticate with their service account token.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use futures::future::BoxFuture;
use serde_json::{Value, json};
use std::sync::Arc;
use worker::host::arguments::Arguments;
use worker::host::files::{self, Access};
use worker::host::paths::Paths;
use worker::host::ports::PortClaim;
use worker::supervise::health::{HealthProbe, Trust};
use worker::supervise::{Probe, Readiness};

use super::kube_apiserver::{CIPHER_SUITES, KONNECTIVITY_AUDIENCE};
use super::{Facts, Konnectivity, Process};
use crate::config::K0sConfig;
use crate::os::accounts::Account;

pub const NAME: &str = "konnectivity-server";

const HEALTH_PORT: u16 = 8092;
const SOCKET_MODE: u32 = 0o600;

pub(super) fn process(config: &K0sConfig, facts: &Facts, konnectivity: &Konnectivity) -> Process {
    let loopback = Some(Ipv4Addr::LOCALHOST.into());
    let claim = |address, port, configured_by| PortClaim { component: NAME, address, port, configured_by };
    let settings = &config.spec.konnectivity;
    let readiness = ReachableServer {
        socket: facts.paths.konnectivity_socket(),
        access: Access::owned_by(SOCKET_MODE, facts.accounts.owner(Account::KubeApiserver)),
        health: HealthProbe {
            address: SocketAddr::new(Ipv4Addr::LOCALHOST.into(), HEALTH_PORT),
            path: "/healthz",
            trust: Trust::NoTls,
        },
    };
    Process {
        name: NAME,
        account: Account::Konnectivity,
        argv: arguments(config, facts, konnectivity).into_argv(&[]),
        ports: vec![
            claim(agent_address(config), settings.agent_port.get(), "spec.konnectivity.agentPort"),
            claim(loopback, settings.admin_port.get(), "spec.konnectivity.adminPort"),
            claim(loopback, HEALTH_PORT, "--disable-components=konnectivity-server"),
        ],
        readiness: Readiness::Probe(Arc::new(readiness)),
        stop_grace: worker::supervise::STOP_GRACE,
        files_generation: facts.renewals,
    }
}

/// Returns the only address on which to accept agents, or `None` for all addresses. The server must listen on all addresses if
/// agents may also connect through a virtual IP or through `spec.konnectivity.externalAddress`.
fn agent_address(K0sConfig { spec, .. }: &K0sConfig) -> Option<IpAddr> {
    let has_other = spec.network.keepalived().is_some() || spec.konnectivity.external_address.is_some();
    (spec.api.only_bind_to_address && !has_other).then_some(spec.api.address)
}

fn arguments(config: &K0sConfig, facts: &Facts, konnectivity: &Konnectivity) -> Arguments {
    let pki = |file: &str| facts.paths.pki(file).display().to_string();
    let mut set = Arguments::default();
    set.set("uds-name", facts.paths.konnectivity_socket().display());
    set.set("delete-existing-uds-file", true);
    set.set("mode", "grpc");
    set.set("server-port", 0);
    set.set("cluster-cert", pki("konnectivity.crt"));
    set.set("cluster-key", pki("konnectivity.key"));
    set.set("cipher-suites", CIPHER_SUITES);
    set.set("kubeconfig", pki("konnectivity.conf"));
    set.set("agent-port", config.spec.konnectivity.agent_port);
    if let Some(address) = agent_address(config) {
        set.set("agent-bind-address", address);
    }
    set.set("admin-port", config.spec.konnectivity.admin_port);
    set.set("health-port", HEALTH_PORT);
    set.set("health-bind-address", Ipv4Addr::LOCALHOST);
    set.set("agent-namespace", "kube-system");
    set.set("agent-service-account", "konnectivity-agent");
    set.set("authentication-audience", KONNECTIVITY_AUDIENCE);
    set.set("server-count", konnectivity.servers);
    set.set("server-id", &konnectivity.server_id);
    set.set("proxy-strategies", "destHost,defaultRoute,default");
    // A longer timeout would keep the process from stopping while connections are open. Upstream k0s uses the same value.
    set.set("graceful-shutdown-timeout", "1ns");
    set.set("enable-profiling", false);
    set.set("logtostderr", true);
    set.set("stderrthreshold", 1);
    set.set("v", facts.log_levels.of(NAME));
    set
}

/// A probe that makes kube-apiserver's user the owner of the socket, and then asks the server whether it is healthy. The owner
/// must be set each time, because each new server process creates a new socket that only its own user and group can open.
struct ReachableServer {
    socket: PathBuf,
    access: Access,
    health: HealthProbe,
}

impl Probe for ReachableServer {
    fn probe(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            files::set_access(&self.socket, self.access)
                .map_err(|error| format!("{error}: {}", error.source))?;
            self.health.probe().await
        })
    }
}

/// The file that makes kube-apiserver use the socket.
pub fn egress_configuration(paths: &Paths) -> Value {
    json!({
        "apiVersion": "apiserver.k8s.io/v1beta1",
        "kind": "EgressSelectorConfiguration",
        "egressSelections": [{
            "name": "cluster",
            "connection": {
                "proxyProtocol": "GRPC",
                "transport": {"uds": {"udsName": paths.konnectivity_socket()}},
            },
        }],
    })
}
