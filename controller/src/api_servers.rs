//! The API servers of the cluster, as the endpoints of the service `kubernetes` list them.

use k8s_openapi::api::core::v1::Endpoints;

use crate::config::join_host_port;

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
