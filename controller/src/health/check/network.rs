//! Probes of the network, from a client pod on each node: other pods, services, a host port and DNS.

pub(super) mod shared_addresses;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{ListParams, PartialObjectMeta};
use serde_json::{Value, json};
use worker::role::readiness::diagnosis::{BETWEEN_NODES, items, text};

use super::in_pod::names;
use super::pods::{self, Server};
use super::{CLIENTS_BY, Check, Fault, REPEATED_FOR, in_pod, name};
use crate::config::{Provider, join_host_port};
use crate::operation::probe::Probe;

/// One client pod probes at most this many server pods, and at most this many CoreDNS pods. Its results must fit into 4 KiB.
const PEERS_MAX: usize = 10;
const KUBE_PROXY: &str = "if pods can reach each other, check the kube-proxy pod on this node: `k0s kubectl -n kube-system get pods -o wide`";
const CORE_DNS: &str =
    "see `k0s kubectl -n kube-system logs -l k8s-app=kube-dns`, and the network policies of kube-system";

#[derive(Clone)]
struct Target {
    probe: Probe,
    /// The node of the target, if the target is a server pod.
    peer: Option<String>,
    /// The target in the form that `in_pod` takes as an argument.
    argument: String,
    /// The fault to report if the probe fails. The client's error is appended to its cause.
    fault: Fault,
}

fn target(probe: Probe, argument: String, cause: String, remedy: &str) -> Target {
    Target { probe, peer: None, argument, fault: Fault::new(cause, remedy) }
}

impl Check<'_> {
    pub(super) async fn probe_network(&self, servers: &[Server]) {
        let (able, others): (Vec<_>, Vec<_>) = servers.iter().partition(|server| server.program.is_some());
        for (server, probe) in others.iter().flat_map(|server| Probe::OF_NETWORK.map(|probe| (server, probe)))
        {
            self.outcomes.skip(
                probe,
                name(&server.node),
                "the node runs a k0s release that does not have this probe",
            );
        }
        if able.is_empty() {
            return;
        }
        let mut shared = Vec::new();
        for (probe, targets) in
            [(Probe::Service, self.services().await), (Probe::Dns, self.name_servers().await)]
        {
            match targets {
                Ok(targets) => shared.extend(targets),
                Err(fault) => self.outcomes.add(probe, "", Err(fault)),
            }
        }
        let asked = able.iter().enumerate().filter(|(_, server)| self.covers(name(&server.node)));
        let clients: Vec<(&Server, Vec<Target>)> = asked
            .map(|(n, own)| {
                let peers = able[n..].iter().chain(&able[..n]).take(PEERS_MAX);
                (
                    *own,
                    peers
                        .flat_map(|peer| to_pod(own, peer))
                        .chain(shared.clone())
                        .chain([self.host_port(own)])
                        .collect(),
                )
            })
            .collect();
        let pods = clients.iter().map(|(own, targets)| (&own.node, self.client(own, targets))).collect();
        let ended = self.run_pods(pods, "Succeeded", CLIENTS_BY).await;
        if self.endpoints(&self.objects.name).await.is_ok_and(|found| found.is_empty())
            && shared.iter().any(|target| target.probe == Probe::Service)
        {
            let fault = Fault::new(
                "kube-controller-manager has not created endpoints for a new service",
                "see `k0s status` and `k0s logs kube-controller-manager` on the controllers",
            );
            self.outcomes.add(Probe::Service, "", Err(fault));
        }
        for ((own, targets), pod) in clients.into_iter().zip(ended) {
            match pod {
                Ok(pod) => self.judge(
                    name(&own.node),
                    targets,
                    text(&pods::container_state(&pod)["terminated"]["message"]),
                ),
                Err(fault) => self.outcomes.add(Probe::Pod, name(&own.node), Err(fault)),
            }
        }
    }

    fn client(&self, own: &Server, targets: &[Target]) -> Value {
        let mut spec = self.pod_spec(&own.node);
        spec["nodeName"] = name(&own.node).into();
        let patience = format!("--milliseconds={}", self.options.part(REPEATED_FOR).as_millis());
        let arguments =
            [patience].into_iter().chain(targets.iter().map(|target| target.argument.clone())).collect();
        pods::run_k0s(&mut spec, own.program.expect("only such nodes get a client"), arguments);
        if targets.iter().any(|target| target.probe == Probe::Dns) {
            let domain = &self.options.config.spec.network.cluster_domain;
            spec["containers"][0]["env"] = json!([{"name": names::VARIABLE, "value": domain}]);
        }
        self.pod("client", spec)
    }

    fn judge(&self, node: &str, targets: Vec<Target>, results: &str) {
        names::judge(node, results.lines().nth(targets.len()).unwrap_or_default(), &self.outcomes);
        let results = results.lines().chain(std::iter::repeat("the test pod reported no result"));
        for (Target { probe, peer, mut fault, .. }, result) in targets.into_iter().zip(results) {
            let subject = peer.map_or(node.to_owned(), |peer| format!("{node} to {peer}"));
            fault.cause += &format!(": {result}");
            if result == in_pod::ONLY_SMALL {
                fault.remedy = "set the pod network's `mtu` in spec.network to the MTU of the path between the nodes, minus the overhead \
                    of any tunnel".to_owned();
            }
            match result {
                in_pod::PASSED => self.outcomes.add(probe, &subject, Ok(())),
                // Not every pod network supports host ports.
                _ if probe == Probe::HostPort
                    && self.options.config.spec.network.provider == Provider::Custom =>
                {
                    self.outcomes.warn(probe, &subject, fault)
                }
                _ => self.outcomes.add(probe, &subject, Err(fault)),
            }
        }
    }

    /// Returns the host port on the client's own node as a target. Other nodes are not used, because a firewall between nodes may
    /// block this random port.
    fn host_port(&self, own: &Server) -> Target {
        let address = join_host_port(text(&own.pod["status"]["hostIP"]), self.objects.host_port);
        target(
            Probe::HostPort,
            format!("echo={address}"),
            format!("a pod cannot reach the host port {address}"),
            "the node's CNI configuration in /etc/cni/net.d needs the plugin portmap, and the node's firewall must forward packets to pods",
        )
    }

    /// Creates the check's service, and returns its addresses and the API's service as targets.
    async fn services(&self) -> Result<Vec<Target>, Fault> {
        let policies = self.api.system::<NetworkPolicy>();
        if policies.find(ListParams::default(), |_| Some(())).await?.is_some() {
            policies.create(&self.objects.policy()).await?;
        }
        let own = self.api.system::<Service>().create(&self.objects.service()).await?;
        let of_api = self.api.within::<Service>("default").get("kubernetes").await?;
        let of_api =
            join_host_port(of_api.and_then(|service| service.spec?.cluster_ip).unwrap_or_default(), 443);
        let remedy = "the controllers' firewalls must allow nodes and pods to reach the API's port, and the node must masquerade its pods";
        let of_api = target(
            Probe::Service,
            format!("connect={of_api}"),
            format!("a pod cannot reach the API's service {of_api}"),
            remedy,
        );
        let addresses = own.spec.and_then(|spec| spec.cluster_ips).into_iter().flatten();
        let addresses = addresses.map(|address| join_host_port(address, in_pod::PORT));
        Ok(addresses
            .map(|address| {
                target(
                    Probe::Service,
                    format!("echo={address}"),
                    format!("a pod cannot reach the new service {address}"),
                    KUBE_PROXY,
                )
            })
            .chain([of_api])
            .collect())
    }

    /// Returns the DNS targets: the DNS service, and also each CoreDNS pod. An unreachable pod fails only some of the queries to
    /// the service, so a probe of the service alone could miss it.
    async fn name_servers(&self) -> Result<Vec<Target>, Fault> {
        if self.api.system::<Service>().get("kube-dns").await?.is_none()
            && self.api.system::<PartialObjectMeta<Deployment>>().get("coredns").await?.is_none()
        {
            self.outcomes.skip(Probe::Dns, "", "the cluster has no CoreDNS");
            return Ok(Vec::new());
        }
        // Query the name of the check's new service. A CoreDNS that has lost its connection to the API still knows older services.
        let question = format!(
            "{}.kube-system.svc.{}",
            self.objects.name, self.options.config.spec.network.cluster_domain
        );
        let endpoints = self.endpoints("kube-dns").await?;
        let of_pod = |endpoint: &Endpoint| {
            let cause = format!(
                "the pod of CoreDNS on {} does not resolve a new service",
                endpoint.node_name.as_deref().unwrap_or_default()
            );
            let address = endpoint.addresses.first().map_or("", String::as_str);
            target(Probe::Dns, format!("dns={question}@{address}"), cause, CORE_DNS)
        };
        let (cause, remedy) = match endpoints.is_empty() {
            true => (
                "the service kube-dns has no pod of CoreDNS that is ready",
                "see `k0s kubectl -n kube-system describe deployment/coredns service/kube-dns`",
            ),
            false => ("the cluster's DNS does not resolve a new service for a pod", CORE_DNS),
        };
        Ok(endpoints
            .iter()
            .take(PEERS_MAX)
            .map(of_pod)
            .chain([target(Probe::Dns, format!("dns={question}"), cause.to_owned(), remedy)])
            .collect())
    }

    /// Returns the service's ready endpoints.
    async fn endpoints(&self, service: &str) -> Result<Vec<Endpoint>, Fault> {
        let selection = ListParams::default().labels(&format!("kubernetes.io/service-name={service}"));
        let slices = self.api.system::<EndpointSlice>().list(selection, |slice| slice.endpoints).await?;
        let is_ready =
            |endpoint: &Endpoint| endpoint.conditions.as_ref().and_then(|found| found.ready) != Some(false);
        Ok(slices.into_iter().flatten().flatten().filter(is_ready).collect())
    }
}

/// Returns a target for each address family of the peer's pod.
fn to_pod(own: &Server, peer: &Server) -> Vec<Target> {
    let remedy = if own.node == peer.node {
        "let the node's firewall forward the packets of pods"
    } else {
        BETWEEN_NODES
    };
    let to = |address: &Value| {
        let address = text(&address["ip"]);
        let found = target(
            Probe::PodToPod,
            format!("echo={}", join_host_port(address, in_pod::PORT)),
            format!("a pod cannot reach the pod {address}"),
            remedy,
        );
        Target { peer: Some(name(&peer.node).to_owned()), ..found }
    };
    items(&peer.pod["status"]["podIPs"]).map(to).collect()
}
