//! The Service through which Prometheus finds the metrics port of each controller.
//!
//! A controller that has crashed or is unreachable stays in the Service, so that its scrapes fail. A controller that was
//! stopped cleanly is removed from it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Endpoints, Service};
use serde_json::json;

use crate::cluster::context::{Context, SYSTEM};
use crate::cluster::objects;
use crate::kubernetes::controller_list::{self, Controller};
use crate::kubernetes::reconcile::{Cache, Decision, Describe, Failure, Part, Subject, Watches, api, named};

const NAME: &str = "k0s-metrics";
const SUBJECT: &str = "service k0s-metrics";

pub struct MetricsService {
    cx: Context,
    controllers: Cache<Controller>,
}

impl MetricsService {
    pub fn new(cx: Context, watches: &mut Watches) -> MetricsService {
        watches.changes(cx.within::<Service>(SYSTEM), named(NAME));
        watches.changes(cx.within::<Endpoints>(SYSTEM), named(NAME));
        let controllers = controller_list::watch(&cx.client, watches);
        MetricsService { cx, controllers }
    }

    /// Writes the Service and its Endpoints. Kubernetes derives the EndpointSlices, so Prometheus can discover either kind.
    async fn write(&self, addresses: &BTreeSet<IpAddr>) -> kube::Result<()> {
        let metadata = json!({"name": NAME, "labels": objects::common_labels("metrics")});
        let ports = json!([{"name": "https", "port": self.cx.settings.metrics_port, "protocol": "TCP"}]);
        let services = self.cx.within::<Service>(SYSTEM);
        // Send a merge patch first, because server-side apply would keep an old port with another number. The patch also removes any
        // selector, with which Kubernetes would write the Endpoints too.
        api::optional(
            api::merge(&services, NAME, json!({"spec": {"ports": ports, "selector": null}})).await,
        )?;
        let spec = json!({"clusterIP": "None", "ports": ports});
        api::apply(
            &services,
            &json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}),
        )
        .await?;
        let addresses: Vec<_> = addresses.iter().map(|address| json!({"ip": address})).collect();
        let subsets = json!([{"addresses": addresses, "ports": ports}]);
        let endpoints =
            json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata, "subsets": subsets});
        api::apply(&self.cx.within::<Endpoints>(SYSTEM), &endpoints).await.map(drop)
    }
}

impl Part for MetricsService {
    type Facts = Vec<Controller>;
    type Step = BTreeSet<IpAddr>;

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Vec<Controller>, Failure> {
        let others =
            self.controllers.read()?.into_values().filter(|other| !other.has_stopped && !other.is_witness);
        Ok(others.chain([self.cx.listed()]).collect())
    }

    fn decide(controllers: Vec<Controller>, decision: &mut Decision<BTreeSet<IpAddr>>) {
        decision.step(
            Subject::warning(SUBJECT),
            controllers.iter().filter_map(|machine| machine.address).collect(),
        );
    }

    async fn act(&self, addresses: &BTreeSet<IpAddr>) -> Result<(), Failure> {
        self.write(addresses).await.describe("cannot update it")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_known_address_is_listed_once() {
        for (addresses, expected) in [
            (["10.0.0.2", "10.0.0.1"], "{10.0.0.1, 10.0.0.2}"),
            (["10.0.0.1"; 2], "{10.0.0.1}"),
            (["", "10.0.0.1"], "{10.0.0.1}"),
        ] {
            let machines = addresses
                .map(|address| Controller { address: address.parse().ok(), ..Controller::default() });
            Decision::of::<MetricsService>(machines.into()).assert(&[expected]);
        }
    }
}
