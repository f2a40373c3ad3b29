//! Tracks the facts about the machine that the kubelet is started with: addresses, DNS servers, the host name, and the remaining
//! lifetime of the kubelet's certificates.
//!
//! The module `changes` restarts the kubelet when [`Machine::look`] returns a reason. Pods keep running during the restart.

use std::net::IpAddr;
use std::path::PathBuf;

use time::OffsetDateTime;
use tokio::sync::watch;
use tokio::time::Instant;

use super::START_USUALLY_WITHIN;
use super::certificates::{self, Certificate};
use super::failures::Failures;
use super::network::{self, MissingFamily};
use super::profile::NodeProfile;
use super::{Config, WorkerError, dns_relay, kernel, resolv_conf};
use crate::host::addresses::HostAddresses;
use crate::host::causes::with_causes;
use crate::host::files::FileError;
use crate::status::problems::{Reporter, Severity};

pub(super) struct Machine<'a> {
    config: &'a Config,
    profile: &'a NodeProfile,
    has_own_cloud_provider: watch::Receiver<bool>,
    /// The node's name, which is fixed at the start.
    pub name: String,
    /// The node's addresses, if the kubelet does not find them by itself.
    pub addresses: Vec<IpAddr>,
    /// The `resolv.conf` for pods. `None` if the user has chosen their own `resolv.conf`.
    pub resolv_conf: Option<PathBuf>,
    has_overdue_certificate: bool,
    started: Instant,
    reporters: Reporters,
    address_failures: Failures,
}

struct Reporters {
    name: Reporter,
    named_addresses: Reporter,
    name_servers: Reporter,
    route: Reporter,
    certificates: Reporter,
}

impl<'a> Machine<'a> {
    pub fn detect(
        config: &'a Config,
        profile: &'a NodeProfile,
        has_own_cloud_provider: watch::Receiver<bool>,
        name: &str,
    ) -> Result<Machine<'a>, WorkerError> {
        let reporters = Reporters {
            name: Reporter::new("host name"),
            named_addresses: Reporter::new("--node-ip"),
            name_servers: Reporter::new("name servers"),
            route: Reporter::new("routes"),
            certificates: Reporter::new("kubelet's certificates"),
        };
        let mut machine = Machine {
            config,
            profile,
            has_own_cloud_provider,
            name: name.to_owned(),
            addresses: Vec::new(),
            resolv_conf: None,
            has_overdue_certificate: false,
            started: Instant::now(),
            reporters,
            address_failures: Failures::new("find this machine's addresses"),
        };
        machine.addresses = machine.wanted_addresses()?;
        machine.resolv_conf = machine.choose_resolv_conf()?;
        // A certificate that is overdue already needs no restart, because the kubelet renews it as soon as it starts.
        machine.has_overdue_certificate = machine.overdue_certificate().is_some();
        machine.route_services();
        Ok(machine)
    }

    /// Compares the current facts with the previous facts, and fixes or reports changes. Returns the reason if the kubelet must restart.
    pub fn look(&mut self) -> Option<&'static str> {
        kernel::restore_settings();
        self.route_services();
        self.compare_name();
        self.check_named_addresses();
        let changes = [
            (self.follow_addresses(), "this machine's addresses have changed"),
            (self.follow_name_servers(), "this machine's DNS servers have changed"),
            (self.follow_certificates(), "one of the kubelet's certificates should have been renewed by now"),
        ];
        changes.into_iter().find(|(has_changed, _)| *has_changed).map(|(_, reason)| reason)
    }

    fn wanted_addresses(&self) -> Result<Vec<IpAddr>, MissingFamily> {
        let kubelet = &self.config.kubelet;
        match kubelet.has_cloud_provider && !self.profile.dual_stack_enabled {
            _ if kubelet.names_addresses() => Ok(Vec::new()),
            // Other cloud providers find a node's address by themselves.
            true if *self.has_own_cloud_provider.borrow() => {
                Ok(Vec::from_iter(network::own_address(network::families(self.profile)[0], self.profile)))
            }
            true => Ok(Vec::new()),
            false => network::node_addresses(self.profile),
        }
    }

    /// Returns true if the node's addresses have changed. The node keeps its addresses as long as the machine has them, so that a
    /// flapping route causes no restart.
    fn follow_addresses(&mut self) -> bool {
        let is_gone = |address| HostAddresses::detect().is_ok_and(|host| !host.addresses.contains(address));
        let may_change = self.addresses.is_empty() || self.addresses.iter().any(is_gone);
        let wanted = may_change.then(|| self.address_failures.note(self.wanted_addresses())).flatten();
        wanted.is_some_and(|wanted| std::mem::replace(&mut self.addresses, wanted.clone()) != wanted)
    }

    /// Reports node addresses that the user has chosen but that are no longer valid. k0s cannot replace the user's choice.
    fn check_named_addresses(&self) {
        let named = self.config.kubelet.named_addresses();
        let families = network::families(self.profile);
        let message = network::fault_of_named(&named, &families, network::is_own);
        let remedy = "restart k0s with --node-ip set to one address of this machine for each address family of the pods";
        self.reporters.named_addresses.show(Severity::Warning, message, remedy);
    }

    fn route_services(&self) {
        match network::route_services(self.profile) {
            Ok(()) => self.reporters.route.resolve(),
            Err(error) => {
                let message = format!(
                    "this machine has no default route, and a route to the services cannot be added: {error}"
                );
                self.reporters.route.report(
                    Severity::Error,
                    message,
                    "add a default route: `ip route add default dev INTERFACE`",
                );
            }
        }
    }

    fn choose_resolv_conf(&self) -> Result<Option<PathBuf>, FileError> {
        if self.config.kubelet.names_resolv_conf(&self.profile.kubelet_configuration) {
            return Ok(None);
        }
        let pods = resolv_conf::Pods {
            families: &network::families(self.profile),
            cluster_dns: self.profile.cluster_dns(),
            relay: dns_relay::address(),
        };
        let chosen =
            resolv_conf::for_pods(&resolv_conf::OF_HOST, &pods, &self.config.paths.kubelet_run_dir())?;
        match chosen.has_servers {
            true => self.reporters.name_servers.resolve(),
            false => self.reporters.name_servers.report(
                Severity::Warning,
                "/etc/resolv.conf contains no DNS server that pods can reach, so pods resolve only names inside the cluster",
                "if pods need external names, add a DNS server to that file, and then delete the pods of CoreDNS",
            ),
        }
        Ok(Some(chosen.file))
    }

    fn follow_name_servers(&mut self) -> bool {
        match self.choose_resolv_conf() {
            Ok(file) => std::mem::replace(&mut self.resolv_conf, file.clone()) != file,
            Err(error) => {
                self.reporters.name_servers.report(Severity::Error, with_causes(&error), "");
                false
            }
        }
    }

    fn compare_name(&self) {
        let old = &self.name;
        let new = self.config.kubelet.node_name();
        match *old == new {
            true => self.reporters.name.resolve(),
            false => self.reporters.name.report(
                Severity::Warning,
                format!("has changed from {old} to {new}, so the next start of k0s registers this machine as a different node"),
                format!("to keep the node name {old}, restore the host name or start with --node-name={old}"),
            ),
        }
    }

    fn overdue_certificate(&self) -> Option<Certificate> {
        let dir = &self.config.kubelet.root_dir;
        let files = [certificates::client_file(dir), certificates::serving_file(dir)];
        files
            .iter()
            .filter_map(|file| Certificate::read(file))
            .find(|found| found.is_overdue(OffsetDateTime::now_utc()))
    }

    /// Returns true once when a certificate becomes overdue, so that the kubelet is restarted. The kubelet schedules renewal with
    /// a timer, which misses clock changes and the time in which the machine was suspended.
    fn follow_certificates(&mut self) -> bool {
        let overdue = self.overdue_certificate();
        let was_overdue = std::mem::replace(&mut self.has_overdue_certificate, overdue.is_some());
        let requests_serving =
            self.profile.kubelet_configuration.get("serverTLSBootstrap").is_some_and(|value| value == true);
        let lacks_serving =
            requests_serving && !certificates::serving_file(&self.config.kubelet.root_dir).exists();
        let reporter = &self.reporters.certificates;
        let remedy = "check the clocks, and look for a pending request with `k0s kubectl get csr`";
        match overdue {
            _ if self.started.elapsed() < START_USUALLY_WITHIN => {}
            Some(overdue) if was_overdue => {
                let message =
                    format!("a certificate is valid until {} and was not renewed", overdue.not_after.date());
                reporter.report(Severity::Warning, message, remedy);
            }
            None if lacks_serving => {
                let message = "the cluster has issued no serving certificate, so `kubectl logs` and `exec` fail on this node";
                reporter.report(Severity::Error, message, remedy);
            }
            _ => reporter.resolve(),
        }
        self.has_overdue_certificate && !was_overdue
    }
}
