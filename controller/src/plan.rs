//! The plan of a control plane: its components, their order and their arguments.
//!
//! Invariant: planning is pure. The same configuration and facts give the same plan, down to the order of arguments, and
//! nothing is read or created here. `run` gathers the facts, finds the executables and carries out the plan. There is one module
//! per component below `plan/`.
//!
//! The datastore is not in the plan: it is part of this process and starts before the first stage.

pub mod check;
pub(crate) mod emulation;
pub(crate) mod hardening;
mod konnectivity_server;
mod kube_apiserver;
mod kube_controller_manager;
mod kube_scheduler;
pub mod log_levels;
pub(crate) mod programs;
mod proxy;
pub(crate) mod sole;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use worker::host::arguments::{Arguments, Overridden};
use worker::host::paths::Paths;
use worker::host::ports::PortClaim;
use worker::supervise::health::{HealthProbe, Trust};
use worker::supervise::{ComponentSpec, Readiness, SETTLE, StopPolicy, component_environment};

pub use crate::config::flags::last_value;
use crate::config::{ClusterSpec, HostPort, K0sConfig};
use crate::os::accounts::{Account, Accounts};
use log_levels::LogLevels;

pub use crate::compat::plan::{control_plane, external_endpoint};
pub use konnectivity_server::{NAME as KONNECTIVITY_SERVER, egress_configuration};
pub use kube_apiserver::{CIPHER_SUITES, KONNECTIVITY_AUDIENCE, NAME as KUBE_APISERVER};
pub use kube_controller_manager::{NAME as KUBE_CONTROLLER_MANAGER, signing_certificate};
pub use kube_scheduler::NAME as KUBE_SCHEDULER;

const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// The inputs, besides the configuration, from which the components and their arguments are computed.
#[derive(Debug)]
pub struct Facts {
    pub paths: Paths,
    pub accounts: Accounts,
    /// The environment of k0s, which components inherit in part.
    pub environment: Vec<(String, String)>,
    pub log_levels: LogLevels,
    pub disabled: BTreeSet<Disableable>,
    /// `--kube-controller-manager-extra-args`.
    pub controller_manager_extra_args: BTreeMap<String, String>,
    /// `--api-server-stop-timeout`.
    pub api_server_stop_timeout: Option<Duration>,
    /// True if other controllers may share the datastore, so that the components must elect a leader.
    pub has_peers: bool,
    /// True if kube-apiserver's `authentication-config` file configures anonymous access. It then rejects `--anonymous-auth`.
    pub anonymous_by_file: bool,
    /// True if the cluster has encryption keys for its Secrets.
    pub has_keyring: bool,
    /// Number of times that the kubeconfigs were renewed since the start.
    pub renewals: u64,
    /// `None` if konnectivity is not used, so that the API server connects to nodes directly.
    pub konnectivity: Option<Konnectivity>,
}

/// Settings of konnectivity, which reaches the nodes through tunnels that the nodes open to every controller.
#[derive(Debug, Clone)]
pub struct Konnectivity {
    /// Identifies this server to the agents.
    pub server_id: String,
    /// Number of konnectivity servers in the cluster, one on each controller.
    pub servers: u32,
}

#[derive(Debug)]
pub struct Plan {
    /// The components of a stage start together once the previous stage is ready. Their executables are still names, not paths.
    pub stages: Vec<Vec<ComponentSpec>>,
    pub ports: Vec<PortClaim>,
    pub overridden: Vec<Overridden>,
}

/// A component that `--disable-components` can name. The flag also accepts the names of components that this release does not have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Disableable(&'static str);

pub const DISABLEABLE: [&str; 17] = [
    "applier-manager",
    "autopilot",
    "control-api",
    "coredns",
    "csr-approver",
    "endpoint-reconciler",
    "helm",
    KONNECTIVITY_SERVER,
    KUBE_CONTROLLER_MANAGER,
    "kube-proxy",
    KUBE_SCHEDULER,
    "metrics-server",
    "network-provider",
    "node-role",
    "system-rbac",
    "update-prober",
    "windows-node",
];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown component {0:?}: must be one of {names}", names = DISABLEABLE.join(", "))]
pub struct UnknownComponent(String);

/// A name that upstream no longer uses but still accepts, with a warning.
const NO_LONGER_DISABLEABLE: &str = "worker-config";

impl FromStr for Disableable {
    type Err = UnknownComponent;

    fn from_str(name: &str) -> Result<Self, UnknownComponent> {
        let known = DISABLEABLE.into_iter().chain([NO_LONGER_DISABLEABLE]).find(|known| *known == name);
        known.map(Disableable).ok_or_else(|| UnknownComponent(name.to_owned()))
    }
}

impl Disableable {
    pub fn name(&self) -> &'static str {
        self.0
    }

    pub fn is_obsolete(&self) -> bool {
        self.0 == NO_LONGER_DISABLEABLE
    }
}

/// Everything that is special about one component.
struct Process {
    name: &'static str,
    account: Account,
    argv: Vec<String>,
    ports: Vec<PortClaim>,
    readiness: Readiness,
    stop_grace: Duration,
    files_generation: u64,
}

pub(crate) fn of_control_plane(config: &K0sConfig, facts: &Facts) -> Plan {
    let mut overridden = Vec::new();
    let api_server = kube_apiserver::process(config, facts, &mut overridden);
    let mut clients = Vec::new();
    if let Some(konnectivity) = &facts.konnectivity {
        clients.push(konnectivity_server::process(config, facts, konnectivity));
    }
    if !facts.disables(KUBE_CONTROLLER_MANAGER) {
        clients.push(kube_controller_manager::process(config, facts, &mut overridden));
    }
    if !facts.disables(KUBE_SCHEDULER) {
        clients.push(kube_scheduler::process(config, facts, &mut overridden));
    }
    let stages = [vec![api_server], clients];
    let ports = stages.iter().flatten().flat_map(|process| process.ports.clone()).collect();
    let component = |process: Process| process.component(&config.spec, facts);
    let stages = stages.map(|stage| stage.into_iter().map(component).collect()).into();
    Plan { stages, ports, overridden }
}

/// Returns the external address if the `kubernetes` service must point to it, and not to the API server's own address.
/// The module `cluster` then maintains the service's endpoints.
pub(crate) fn reconciled_endpoint<'a>(
    config: &'a K0sConfig,
    disabled: &BTreeSet<Disableable>,
) -> Option<&'a HostPort> {
    // With a virtual IP, the endpoints must keep listing the API servers, because the load balancer behind the virtual IP reads
    // their addresses from the endpoints.
    let has_virtual_address = config.spec.network.keepalived().is_some();
    let is_enabled = !disabled.contains(&Disableable("endpoint-reconciler")) && !has_virtual_address;
    config.spec.api.external_address.as_ref().filter(|_| is_enabled)
}

impl Facts {
    fn disables(&self, name: &'static str) -> bool {
        self.disabled.contains(&Disableable(name))
    }
}

impl Process {
    fn component(self, spec: &ClusterSpec, facts: &Facts) -> ComponentSpec {
        let environment = component_environment(
            self.name,
            facts.environment.iter().cloned(),
            &facts.paths.staged_bin_dir(),
        );
        ComponentSpec {
            args: self.argv,
            env: proxy::with_exceptions(environment, spec),
            binds_low_ports: self.ports.iter().any(|claim| (1..UNPRIVILEGED_PORT_MIN).contains(&claim.port)),
            user: facts.accounts.user(self.account).cloned(),
            working_dir: facts.paths.data_dir.clone(),
            readiness: self.readiness,
            stop: StopPolicy { grace: self.stop_grace, ..StopPolicy::default() },
            files_generation: self.files_generation,
            ..ComponentSpec::new(self.name, self.name)
        }
    }
}

/// The port of a component that serves on loopback. An invalid value is left for the component to report.
fn loopback_port(
    component: &'static str,
    arguments: &Arguments,
    raw_args: &[String],
    default: u16,
    configured_by: &'static str,
) -> PortClaim {
    // Raw arguments come last, so they win.
    let value = |name: &str| last_value(raw_args, name).or_else(|| arguments.value(name));
    let port = value("secure-port").and_then(|port| port.parse().ok()).unwrap_or(default);
    let address = value("bind-address").and_then(|address| address.parse().ok());
    PortClaim { component, address, port, configured_by }
}

/// Readiness of a component that serves `/healthz` on its port.
fn healthz(port: &PortClaim) -> Readiness {
    if port.port == 0 {
        // The user has turned off the component's HTTPS server.
        return Readiness::RunningFor(SETTLE);
    }
    let any = |address: &IpAddr| address.is_unspecified();
    let address = port.address.filter(|address| !any(address)).unwrap_or(Ipv4Addr::LOCALHOST.into());
    let address = SocketAddr::new(address, port.port);
    Readiness::Probe(Arc::new(HealthProbe { address, path: "/healthz", trust: Trust::Anyone }))
}

/// Sets `--feature-gates` to the gates that the user gave as an argument, followed by those from the configuration. As in
/// upstream k0s, the argument is set even if it is empty.
fn set_feature_gates(arguments: &mut Arguments, component: &str, spec: &ClusterSpec) {
    let gates = spec.feature_gates_argument(component, arguments.value("feature-gates"));
    arguments.set("feature-gates", gates.unwrap_or_default());
}

pub(crate) fn joined(list: &[impl ToString]) -> String {
    list.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests;

/// The file of kube-apiserver's `encryption-provider-config`.
pub(crate) fn encryption_file(paths: &Paths) -> std::path::PathBuf {
    paths.pki("encryption.json")
}
