//! Probes that only read: each machine's own problems, system pods, metrics, virtual addresses, clocks and certificates.
//!
//! These results lag behind a start or a repair, so the probes are repeated until they pass, unless the check has already failed.

use futures::future::{join_all, join5};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube::api::ListParams;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};
use worker::host::causes::with_causes;
use worker::role::readiness::diagnosis::{self, condition, text};
use worker::status::problems::Problem;
use worker::status::report::{self, OF_CERTIFICATES, OF_DISKS, Report};
use worker::status::{Components, Status, client, detection};

use super::api::{Api, document};
use super::control_plane::{Controller, listed, own_name, time_of};
use super::pods::Server;
use super::{AGAIN_AFTER, Check, Fault, Outcomes, STATE_BY, name};
use crate::config::join_host_port;
use crate::config::release::Release;
use crate::health::monitoring::certificates;
use crate::operation::probe::Probe;
use crate::virtual_address;

impl Check<'_> {
    pub(super) async fn await_state(&self, controllers: &[Controller], servers: &[Server]) {
        let mut last = self.state(controllers, servers).await;
        let end = self.by(STATE_BY - 1);
        let has_failed = |outcomes: &Outcomes| outcomes.failures().iter().any(&*self.options.counts);
        while !has_failed(&self.outcomes) && has_failed(&last) && Instant::now() < end {
            let next = async {
                sleep(4 * AGAIN_AFTER).await;
                self.state(controllers, servers).await
            };
            last = timeout_at(end, next).await.unwrap_or(last);
        }
        self.outcomes.append(last);
    }

    async fn state(&self, controllers: &[Controller], servers: &[Server]) -> Outcomes {
        let found = Outcomes::default();
        let (own, nodes, others, pods, metrics) = join5(
            self.own_status(),
            self.of_nodes(servers, &found),
            self.of_controllers(controllers, &found),
            self.of_system_pods(servers, &found),
            self.of_metrics(servers, &found),
        )
        .await;
        of_own_machine(self, own, &found);
        for (probe, result) in
            [(Probe::Status, nodes.and(others)), (Probe::SystemPods, pods), (Probe::Metrics, metrics)]
        {
            if result.is_err() {
                found.add(probe, "", result);
            }
        }
        found.skip_rest(&[Probe::SystemPods, Probe::Metrics], "no test pod has started");
        found.skip_rest(&[Probe::VirtualAddress], "the cluster has no virtual IP");
        found
    }

    pub(super) async fn own_status(&self) -> Result<Status, Fault> {
        self.ask_k0s("/status").await
    }

    pub(super) async fn runs(&self, component: &str) -> bool {
        self.ask_k0s("/components")
            .await
            .map_or(true, |all: Components| all.components.iter().any(|found| found.name == component))
    }

    async fn ask_k0s<T: DeserializeOwned>(&self, path: &str) -> Result<T, Fault> {
        let fault = |cause| Fault::new(cause, "start k0s, or see `k0s logs k0s`");
        let answer = client::get(&self.options.paths.status_socket, path)
            .await
            .map_err(|error| fault(with_causes(&error)))?;
        serde_json::from_slice(&answer).map_err(|error| fault(error.to_string()))
    }

    async fn of_nodes(&self, servers: &[Server], found: &Outcomes) -> Result<(), Fault> {
        for node in &self.nodes().await? {
            let is_of_earlier_release =
                servers.iter().any(|server| name(&server.node) == name(node) && server.program.is_none());
            let is_silent = condition(node, "Ready")["status"] == "Unknown";
            match is_of_earlier_release || is_silent {
                true => of_machine(name(node), None, found),
                false => of_object(name(node), node, found),
            }
        }
        Ok(())
    }

    async fn of_controllers(&self, controllers: &[Controller], found: &Outcomes) -> Result<(), Fault> {
        let mut holders = Vec::new();
        for controller in controllers.iter().filter(|controller| !controller.lease.is_empty()) {
            let lease = self.leases().get(&controller.lease).await?.map(document).unwrap_or_default();
            let report = Report::in_object(&lease);
            holders.extend(
                report
                    .iter()
                    .flat_map(|report| &report.holds)
                    .map(|address| (address.clone(), controller.name.as_str())),
            );
            if !controller.is_own {
                of_object(&controller.name, &lease, found);
            }
        }
        // A witness that does not answer is reported by the datastore's status, not here.
        let own = own_name(&self.own_status().await);
        let witnesses = ListParams::default().labels("app.kubernetes.io/component=witness");
        for lease in self.leases().list(witnesses, document).await? {
            if let Some(witness) = listed(&lease).filter(|witness| witness.node != own) {
                of_object(&witness.node, &lease, found);
            }
        }
        let spec = &self.options.config.spec;
        let ask = async |address: std::net::IpAddr| {
            let subject = address.to_string();
            let names: Vec<_> =
                holders.iter().filter(|(held, _)| *held == subject).map(|(_, name)| *name).collect();
            let api =
                Api::new(self.options, &format!("https://{}", join_host_port(address, spec.api.port.get())));
            let result = match names.len() {
                2.. => Err(Fault::new(
                    format!("{} hold this address at the same time", names.join(" and ")),
                    virtual_address::SEVERAL_HOLDERS,
                )),
                _ if !virtual_address::leads_to_api(spec) => Ok(()),
                _ => time_of(&api).await.map(drop).map_err(|fault| {
                    Fault::new(
                        format!("the API does not answer at this address: {}", fault.cause),
                        virtual_address::SILENT,
                    )
                }),
            };
            found.add(Probe::VirtualAddress, &subject, result);
        };
        join_all(spec.network.virtual_addresses().into_iter().map(ask)).await;
        Ok(())
    }

    /// Probes the pods in `kube-system`. An unscheduled pod is only a warning, because cordoning a node can leave a CoreDNS
    /// replica with no node to run on.
    async fn of_system_pods(&self, servers: &[Server], found: &Outcomes) -> Result<(), Fault> {
        if servers.is_empty() {
            return Ok(());
        }
        self.visit_system_pods(|pod| {
            let fault =
                diagnosis::is_unready(&pod).then(|| Fault::from(diagnosis::reason_of_pod(&pod, None)));
            match (pod["spec"]["nodeName"].as_str(), fault) {
                (None, Some(fault)) => found.warn(Probe::SystemPods, "", fault),
                (Some(node), None) if self.covers(node) => found.add(Probe::SystemPods, node, Ok(())),
                (Some(node), Some(fault)) if self.covers(node) => {
                    found.fail_part(Probe::SystemPods, node, workload(&pod), fault)
                }
                _ => {}
            }
        })
        .await
    }

    async fn of_metrics(&self, servers: &[Server], found: &Outcomes) -> Result<(), Fault> {
        let service = self.api.all::<APIService>().get("v1beta1.metrics.k8s.io").await?;
        let service = service.map(document).unwrap_or_default();
        if service.is_null() {
            found.skip(Probe::Metrics, "", "the cluster has no metrics-server");
        } else if !servers.is_empty() {
            let available = condition(&service, "Available");
            let explain = |fault: Fault| {
                let cause =
                    if available["status"] == "False" { text(&available["message"]) } else { &fault.cause };
                Fault::new(
                    format!("metrics-server does not answer: {cause}"),
                    "see `k0s kubectl -n kube-system describe deployment metrics-server`, and its log",
                )
            };
            let measured = self.measured_nodes().await.map_err(explain)?;
            for node in servers.iter().map(|server| name(&server.node)).filter(|node| self.covers(node)) {
                let fault = Fault::new(
                    "metrics-server has no metrics for the node",
                    "pods must reach the node's port 10250: see `k0s kubectl -n kube-system logs deployment/metrics-server`",
                );
                found.add(
                    Probe::Metrics,
                    node,
                    measured.iter().find(|other| *other == node).map(drop).ok_or(fault),
                );
            }
        }
        Ok(())
    }
}

/// Returns the name of the pod's workload, which stays the same when the pod is replaced.
fn workload(pod: &Value) -> String {
    let owner = pod["metadata"]["ownerReferences"][0]["name"].as_str().unwrap_or(name(pod));
    let edition = format!("-{}", text(&pod["metadata"]["labels"]["pod-template-hash"]));
    owner.strip_suffix(&edition).unwrap_or(owner).to_owned()
}

/// Probes this machine. This works without an API server.
pub(super) fn of_own_machine(check: &Check<'_>, status: Result<Status, Fault>, found: &Outcomes) {
    let machine = own_name(&status);
    match status {
        Ok(Status { version, mut problems, .. }) => {
            // This `k0s check` command may be of a later release than the running k0s.
            let is_current = Release::parse(&version) >= Some(Release::own());
            found.limit_detection(Some(if is_current { detection::NEWEST } else { detection::FIRST }));
            problems.retain(report::is_published);
            of_machine(&machine, Some(&problems), found);
        }
        Err(fault) => found.add(Probe::Status, &machine, Err(fault)),
    }
    // Check only these files, because the other certificates may be left over from upstream's k0s.
    let is_used = |file: &str| {
        ["ca.crt", "server.crt", "admin.crt", "front-proxy-ca.crt", "apiserver-kubelet-client.crt"]
            .contains(&file)
    };
    for (file, _) in
        certificates(&check.options.paths).into_iter().filter(|(file, days)| *days < 0.0 && is_used(file))
    {
        let fault = Fault::new(
            format!("pki/{file} has expired"),
            "check the clock; a restart of k0s renews a certificate, and `k0s certificate renew-ca` renews a CA",
        );
        found.add(Probe::Certificates, &machine, Err(fault));
    }
}

/// Probes the report that a machine has written to its Node or its lease.
fn of_object(machine: &str, object: &Value, found: &Outcomes) {
    found.limit_detection(report::detects(object));
    of_machine(machine, Report::in_object(object).map(|report| report.problems).as_deref(), found);
}

fn of_machine(machine: &str, problems: Option<&[Problem]>, found: &Outcomes) {
    for probe in [Probe::Status, Probe::Certificates, Probe::Disk] {
        match problems {
            Some(_) => found.add(probe, machine, Ok(())),
            None => found.skip(probe, machine, "the machine does not report its problems"),
        }
    }
    let kinds =
        [(Probe::Disk, &OF_DISKS[..]), (Probe::Certificates, &OF_CERTIFICATES), (Probe::Clock, &["clock"])];
    for problem in problems.into_iter().flatten() {
        let probe = kinds
            .iter()
            .find(|(_, starts)| starts.iter().any(|start| problem.subject.starts_with(start)))
            .map_or(Probe::Status, |(probe, _)| *probe);
        found.add_problem(probe, machine, problem);
    }
}
