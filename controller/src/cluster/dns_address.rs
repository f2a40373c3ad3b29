//! The address of the service `kube-dns` in a cluster with two families.
//!
//! A new one has the primary family, as upstream's. Release 100 always took IPv4, and a service's address cannot change.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;

use super::context::{Context, SYSTEM};
use crate::config::{ClusterConfig, Network};

pub async fn of(cx: &Context, config: &ClusterConfig) -> kube::Result<IpAddr> {
    let plain = config.spec.network.dns_address().expect("the rules refuse a range without this address");
    let Some(primary) =
        Network::dns_address_in(config.spec.service_cidrs()[0]).filter(|primary| *primary != plain)
    else {
        return Ok(plain);
    };
    Ok(
        match cx
            .within::<Service>(SYSTEM)
            .get_opt("kube-dns")
            .await?
            .and_then(|service| service.spec?.cluster_ip?.parse::<IpAddr>().ok())
        {
            Some(address) if address.is_ipv6() => primary,
            // The user's own DNS may be at the address that the nodes have had so far.
            None if !cx.settings.disables("coredns") => primary,
            _ => plain,
        },
    )
}
