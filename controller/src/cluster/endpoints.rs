//! Endpoints of the service `kubernetes` when the API has an external address: pods then reach the API through it.
//!
//! kube-apiserver would write its own address, so `plan` tells it to leave the endpoints alone. Invariant: an address that cannot be
//! resolved for a while changes nothing.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Endpoints;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;
use tokio::net::lookup_host;
use tokio::time::sleep;

use super::api;
use super::applier::FIELD_MANAGER;
use crate::config::HostPort;

const CHECK_EVERY: Duration = Duration::from_secs(10);
/// The endpoints can be lost by a restored backup or a curious administrator.
const WRITE_AGAIN_AFTER: u32 = 30;
const NAME: &str = "kubernetes";

#[derive(Debug, thiserror::Error)]
enum EndpointsError {
    #[error("cannot resolve it: {0}")]
    Resolve(#[from] io::Error),
    #[error("it has no address")]
    NoAddress,
    #[error("{}", api::reason(.0))]
    Api(#[from] kube::Error),
}

pub async fn run(client: &Client, external: &HostPort, default_port: u16) -> Infallible {
    let (host, port) = (external.host(), external.port().unwrap_or(default_port));
    let mut written = BTreeSet::new();
    for n in 0.. {
        if n % WRITE_AGAIN_AFTER == 0 {
            written.clear();
        }
        if let Err(error) = reconcile(client, host, port, &mut written).await {
            tracing::warn!("cannot write the endpoints of spec.api.externalAddress ({host}): {error}");
        }
        sleep(CHECK_EVERY).await;
    }
    unreachable!("the numbers do not end")
}

async fn reconcile(
    client: &Client,
    host: &str,
    port: u16,
    written: &mut BTreeSet<IpAddr>,
) -> Result<(), EndpointsError> {
    let addresses: BTreeSet<IpAddr> = lookup_host((host, port)).await?.map(|address| address.ip()).collect();
    let Some(is_ipv6) = addresses.first().map(IpAddr::is_ipv6) else { return Err(EndpointsError::NoAddress) };
    if addresses == *written {
        return Ok(());
    }
    let ips: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    let parameters = PatchParams::apply(FIELD_MANAGER).force();
    let endpoints = json!({
        "apiVersion": "v1",
        "kind": "Endpoints",
        // The slice below is written here, so kube-controller-manager need not derive one.
        "metadata": {"name": NAME, "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}},
        "subsets": [{
            "addresses": ips.iter().map(|ip| json!({"ip": ip})).collect::<Vec<_>>(),
            "ports": [{"name": "https", "port": port, "protocol": "TCP"}],
        }],
    });
    let api: Api<Endpoints> = Api::namespaced(client.clone(), "default");
    api.patch(NAME, &parameters, &Patch::Apply(endpoints)).await?;

    // A slice has addresses of one family, which cannot be changed.
    let family = if is_ipv6 { "IPv6" } else { "IPv4" };
    let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
    if slices.get_opt(NAME).await?.is_some_and(|slice| slice.address_type != family) {
        slices.delete(NAME, &DeleteParams::default()).await?;
    }
    let of_family = addresses.iter().filter(|address| address.is_ipv6() == is_ipv6);
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": NAME, "labels": {"kubernetes.io/service-name": NAME}},
        "addressType": family,
        "endpoints": [{
            "addresses": of_family.map(IpAddr::to_string).collect::<Vec<_>>(),
            "conditions": {"ready": true},
        }],
        "ports": [{"name": "https", "port": port, "protocol": "TCP"}],
    });
    slices.patch(NAME, &parameters, &Patch::Apply(slice)).await?;
    tracing::info!("the service kubernetes points to {} (port {port})", ips.join(", "));
    *written = addresses;
    Ok(())
}
