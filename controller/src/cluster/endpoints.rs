//! Endpoints of the service `kubernetes` when the API has an external address: pods then reach the API through it. Also those of a sole
//! controller, whose API server then needs no lease for them.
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
use serde_json::{Value, json};
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};
use worker::status::problems::{Reporter, Severity};

use super::api;
use super::applier::FIELD_MANAGER;
use super::context::Context;
use crate::config::{HostPort, Spec};
use crate::plan;

const CHECK_EVERY: Duration = Duration::from_secs(10);
/// A new API server makes the namespace a moment after it is ready, and nodes wait for the endpoints.
const FIRST_RETRY_AFTER: Duration = Duration::from_millis(500);
const RESOLVE_WITHIN: Duration = Duration::from_secs(30);
const NAME: &str = "kubernetes";

#[derive(Debug, thiserror::Error)]
enum EndpointsError {
    #[error("cannot resolve it: {0}")]
    Resolve(#[from] io::Error),
    #[error("it has no address")]
    NoAddress,
    #[error("it has no {0} address, as the service kubernetes needs, so pods cannot reach the API")]
    OtherFamily(&'static str),
    #[error("{}", api::reason(.0))]
    Api(#[from] kube::Error),
}

/// `None` if kube-apiserver writes the endpoints.
pub fn address(cx: &Context) -> Option<HostPort> {
    let sole = plan::sole::endpoint(&cx.own, &cx.settings.disabled).filter(|_| cx.setup.is_sole);
    plan::external_endpoint(&cx.own, &cx.settings.disabled).cloned().or(sole)
}

pub async fn run(client: &Client, external: &HostPort, spec: &Spec) -> Infallible {
    let (host, port) = (external.host(), external.port().unwrap_or(spec.api.port.get()));
    let is_ipv6 = spec.service_cidrs()[0].is_ipv6();
    let field =
        if spec.api.external_address.as_ref() == Some(external) { "externalAddress" } else { "address" };
    let problem = Reporter::new(format!("spec.api.{field} ({host})"));
    let mut written = BTreeSet::new();
    if reconcile(client, (host, port), is_ipv6, &mut written).await.is_err() {
        sleep(FIRST_RETRY_AFTER).await;
    }
    loop {
        match reconcile(client, (host, port), is_ipv6, &mut written).await {
            Ok(()) => problem.resolve(),
            Err(error) => {
                problem.report(Severity::Warning, format!("cannot write the endpoints: {error}"), "")
            }
        }
        sleep(CHECK_EVERY).await;
    }
}

/// Repairs objects that were changed or deleted. The API server stores nothing if they are as wanted.
async fn reconcile(
    client: &Client,
    (host, port): (&str, u16),
    is_ipv6: bool,
    written: &mut BTreeSet<IpAddr>,
) -> Result<(), EndpointsError> {
    let resolved = timeout(RESOLVE_WITHIN, lookup_host((host, port))).await.map_err(io::Error::from)??;
    let addresses: BTreeSet<IpAddr> = resolved.map(|address| address.ip()).collect();
    if addresses.is_empty() {
        return Err(EndpointsError::NoAddress);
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
    let endpoints = slice_endpoints(&addresses, is_ipv6);
    if endpoints.is_empty() {
        return Err(EndpointsError::OtherFamily(family));
    }
    let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
    if slices.get_opt(NAME).await?.is_some_and(|slice| slice.address_type != family) {
        slices.delete(NAME, &DeleteParams::default()).await?;
    }
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": NAME, "labels": {"kubernetes.io/service-name": NAME}},
        "addressType": family,
        "endpoints": endpoints,
        "ports": [{"name": "https", "port": port, "protocol": "TCP"}],
    });
    slices.patch(NAME, &parameters, &Patch::Apply(slice)).await?;
    if addresses != *written {
        tracing::info!("the service kubernetes points to {} (port {port})", ips.join(", "));
    }
    *written = addresses;
    Ok(())
}

/// One endpoint for each address of the service's family: kube-proxy uses only the first address of an endpoint.
fn slice_endpoints(addresses: &BTreeSet<IpAddr>, is_ipv6: bool) -> Vec<Value> {
    let of_family = addresses.iter().filter(|address| address.is_ipv6() == is_ipv6);
    of_family.map(|address| json!({"addresses": [address], "conditions": {"ready": true}})).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_of_the_family_is_an_endpoint() {
        let addresses = ["192.0.2.1", "192.0.2.2", "2001:db8::1"].map(|ip| ip.parse().unwrap()).into();
        let listed = |is_ipv6| -> Value {
            slice_endpoints(&addresses, is_ipv6)
                .iter()
                .map(|endpoint| endpoint["addresses"].clone())
                .collect()
        };
        assert_eq!(listed(false), json!([["192.0.2.1"], ["192.0.2.2"]]));
        assert_eq!(listed(true), json!([["2001:db8::1"]]));
    }
}
