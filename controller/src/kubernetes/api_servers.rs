//! The API servers of the cluster. They are found in the endpoints of the service `kubernetes` and in the controllers' leases.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Endpoints;
use kube::Client;

use super::controller_list;
use crate::config::{self, join_host_port};

/// Returns the remedy for an error that an API server got when it called a kubelet.
pub fn remedy_for_kubelet(error: &str) -> &'static str {
    if error.contains("No agent available") {
        "the pods of konnectivity-agent must run, and reach port 8132 of every controller"
    } else if error.contains("Unauthorized") || error.contains("provide credentials") {
        "the kubelet does not accept the API server's certificate: check the clocks, and `k0s certificate list` on both machines"
    } else if error.contains("tls:") || error.contains("x509") {
        "the kubelet needs a serving certificate: check the clocks, and look for a pending request with `k0s kubectl get csr`"
    } else {
        "the node's port 10250 must be open to the other machines and to pods, and konnectivity-agent must reach port 8132 of every controller"
    }
}

/// `host:port` of every API server.
pub fn addresses(endpoints: &Endpoints) -> Vec<String> {
    let mut addresses = Vec::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ports = subset.ports.iter().flatten().filter(|port| port.name.as_deref() == Some("https"));
        for port in ports.filter_map(|port| u16::try_from(port.port).ok()) {
            let hosts = subset.addresses.iter().flatten().map(|address| &address.ip);
            addresses.extend(hosts.map(|host| join_host_port(host, port)));
        }
    }
    addresses
}

/// Returns the URL of this controller's API server, and the URLs of the other controllers whose leases are in use.
pub async fn urls(client: &Client, own: &config::Api) -> kube::Result<BTreeMap<IpAddr, String>> {
    let url = |address| (address, format!("https://{}", join_host_port(address, own.port.get())));
    let others = controller_list::serving(client).await?.into_iter().map(url);
    Ok(others.chain([(own.address, own.local_url())]).collect())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset};

    use super::*;

    #[test]
    fn addresses_are_those_of_the_https_port() {
        let port = |name: &str, port| EndpointPort { name: Some(name.into()), port, ..Default::default() };
        let address = |ip: &str| EndpointAddress { ip: ip.into(), ..Default::default() };
        let subset = EndpointSubset {
            addresses: Some(vec![address("192.0.2.1"), address("2001:db8::1")]),
            ports: Some(vec![port("https", 6443), port("metrics", 1)]),
            ..Default::default()
        };
        let endpoints = Endpoints { subsets: Some(vec![subset]), ..Default::default() };
        assert_eq!(addresses(&endpoints), ["192.0.2.1:6443", "[2001:db8::1]:6443"]);
    }
}
