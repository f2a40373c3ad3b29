//! Writes the endpoints of the `kubernetes` service when the API has an external address, so that pods reach the API through
//! that address. It also writes them for a sole controller, whose API server then needs no lease for its endpoints.
//!
//! kube-apiserver would write its own address, so `plan` tells it to leave the endpoints alone. Invariant: the endpoints stay
//! unchanged while the address cannot be resolved.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Endpoints;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use kube::api::DeleteParams;
use serde_json::{Value, json};
use tokio::net::lookup_host;

use crate::cluster::context::Context;
use crate::config::HostPort;
use crate::kubernetes::reconcile::{Decision, Describe, Failure, Memory, Part, Subject, Watches, api, named};
use crate::plan;

const RESOLVE_EVERY: Duration = Duration::from_secs(10);
const NAME: &str = "kubernetes";
const FAILURE: &str = "cannot write the endpoints";

pub struct ApiEndpoints {
    endpoints: Api<Endpoints>,
    slices: Api<EndpointSlice>,
    subject: Subject,
    host: String,
    port: u16,
    is_ipv6: bool,
    logged: Memory<Vec<IpAddr>>,
}

pub struct Facts {
    subject: Subject,
    addresses: BTreeSet<IpAddr>,
    is_from_dns: bool,
    /// The address family of the service.
    is_ipv6: bool,
}

#[derive(Debug)]
pub enum Step {
    Endpoints(Vec<IpAddr>),
    Slice(Vec<IpAddr>),
}

/// Returns the address that k0s writes to the endpoints, or `None` if kube-apiserver writes them.
pub fn address(cx: &Context) -> Option<HostPort> {
    let sole = plan::sole::endpoint(&cx.own, &cx.settings.disabled).filter(|_| cx.settings.is_sole);
    plan::reconciled_endpoint(&cx.own, &cx.settings.disabled).cloned().or(sole)
}

fn family(is_ipv6: bool) -> &'static str {
    if is_ipv6 { "IPv6" } else { "IPv4" }
}

impl ApiEndpoints {
    pub fn new(cx: Context, watches: &mut Watches) -> ApiEndpoints {
        let spec = &cx.own.spec;
        let address = address(&cx).expect("the table checks it");
        let field =
            if spec.api.external_address.as_ref() == Some(&address) { "externalAddress" } else { "address" };
        let endpoints = cx.within("default");
        let slices = cx.within("default");
        watches.changes(endpoints.clone(), named(NAME));
        watches.changes(slices.clone(), named(NAME));
        ApiEndpoints {
            endpoints,
            slices,
            subject: Subject::warning(format!("spec.api.{field} ({})", address.host())),
            host: address.host().to_owned(),
            port: address.port().unwrap_or(spec.api.port.get()),
            is_ipv6: spec.service_cidrs()[0].is_ipv6(),
            logged: Memory::default(),
        }
    }

    fn ports(&self) -> Value {
        json!([{"name": "https", "port": self.port, "protocol": "TCP"}])
    }

    async fn write_endpoints(&self, addresses: &[IpAddr]) -> kube::Result<()> {
        let listed: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let endpoints = json!({
            "apiVersion": "v1",
            "kind": "Endpoints",
            // k0s writes the EndpointSlice too, so kube-controller-manager need not derive it from the Endpoints.
            "metadata": {"name": NAME, "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}},
            "subsets": [{"addresses": listed, "ports": self.ports()}],
        });
        api::apply(&self.endpoints, &endpoints).await?;
        if std::mem::replace(&mut *self.logged.get(), addresses.to_vec()) != addresses {
            let addresses: Vec<_> = addresses.iter().map(IpAddr::to_string).collect();
            tracing::info!("the service kubernetes points to {} (port {})", addresses.join(", "), self.port);
        }
        Ok(())
    }

    async fn write_slice(&self, addresses: &[IpAddr]) -> kube::Result<()> {
        // A slice has addresses of one family, which cannot be changed.
        if self.slices.get_opt(NAME).await?.is_some_and(|slice| slice.address_type != family(self.is_ipv6)) {
            self.slices.delete(NAME, &DeleteParams::default()).await?;
        }
        // kube-proxy uses only the first address of an endpoint.
        let endpoints =
            addresses.iter().map(|address| json!({"addresses": [address], "conditions": {"ready": true}}));
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": NAME, "labels": {"kubernetes.io/service-name": NAME}},
            "addressType": family(self.is_ipv6),
            "endpoints": endpoints.collect::<Vec<_>>(),
            "ports": self.ports(),
        });
        api::apply(&self.slices, &slice).await.map(drop)
    }
}

impl Part for ApiEndpoints {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        self.subject.clone()
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let resolved = lookup_host((self.host.as_str(), self.port))
            .await
            .describe("cannot resolve the host name")
            .describe(FAILURE)?;
        let addresses = resolved.map(|address| address.ip()).collect();
        Ok(Facts {
            subject: self.subject(),
            addresses,
            is_from_dns: self.host.parse::<IpAddr>().is_err(),
            is_ipv6: self.is_ipv6,
        })
    }

    fn decide(Facts { subject, addresses, is_from_dns, is_ipv6 }: Facts, decision: &mut Decision<Step>) {
        decision.again_after = is_from_dns.then_some(RESOLVE_EVERY);
        if addresses.is_empty() {
            return decision.problem(subject, format!("{FAILURE}: the host has no address"));
        }
        decision.step(subject.clone(), Step::Endpoints(addresses.iter().copied().collect()));
        let of_family: Vec<_> =
            addresses.into_iter().filter(|address| address.is_ipv6() == is_ipv6).collect();
        if of_family.is_empty() {
            let family = family(is_ipv6);
            return decision.problem(
                subject,
                format!(
                    "{FAILURE}: the host has no {family} address, \
                which the service kubernetes needs, so pods cannot reach the API"
                ),
            );
        }
        decision.step(subject.key("slice"), Step::Slice(of_family));
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        match step {
            Step::Endpoints(addresses) => self.write_endpoints(addresses).await,
            Step::Slice(addresses) => self.write_slice(addresses).await,
        }
        .describe(FAILURE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slice_has_the_addresses_of_the_services_family_and_is_never_empty() {
        for (addresses, is_ipv6, expected) in [
            (
                "192.0.2.1 192.0.2.2 fd00::1",
                false,
                &["192.0.2.2, fd00::1", "Slice([192.0.2.1, 192.0.2.2])"][..],
            ),
            ("192.0.2.1 fd00::1", true, &["Endpoints", "Slice([fd00::1])"]),
            ("192.0.2.1", true, &["Endpoints", "the host has no IPv6 address"]),
            ("", false, &["the host has no address"]),
        ] {
            let addresses = addresses.split_whitespace().map(|ip| ip.parse().unwrap()).collect();
            Decision::of::<ApiEndpoints>(Facts {
                subject: Subject::warning(""),
                addresses,
                is_from_dns: true,
                is_ipv6,
            })
            .assert(expected);
        }
    }
}
