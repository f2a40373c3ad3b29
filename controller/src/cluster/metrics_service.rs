//! The Service through which Prometheus finds the metrics port of each controller.
//!
//! A controller that has crashed or is cut off stays in it, so that its scrapes fail. One that was stopped leaves it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Endpoints, Service};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;
use tokio::time::sleep;
use worker::status::problems::{Reporter, Severity};

use super::applier::FIELD_MANAGER;
use super::leases::{self, Machine};
use super::{api, objects};

const NAME: &str = "k0s-metrics";
const NAMESPACE: &str = "kube-system";
const UPDATE_EVERY: Duration = Duration::from_secs(15);

pub async fn run(client: &Client, own: Machine, port: u16) -> Infallible {
    let problem = Reporter::new(format!("service {NAME}"));
    loop {
        match update(client, own.clone(), port).await {
            Ok(()) => problem.resolve(),
            Err(error) => {
                problem.report(Severity::Warning, format!("cannot update it: {}", api::reason(&error)), "")
            }
        }
        sleep(UPDATE_EVERY).await;
    }
}

/// Kubernetes makes the EndpointSlices from the Endpoints, so both of Prometheus' ways find the controllers.
async fn update(client: &Client, own: Machine, port: u16) -> kube::Result<()> {
    let machines = leases::machines(client).await?.into_iter().chain([own]);
    let addresses: BTreeSet<_> = machines.filter_map(|machine| machine.address).collect();
    let addresses: Vec<_> = addresses.iter().map(|address| json!({"ip": address})).collect();
    let metadata = json!({"name": NAME, "labels": objects::common_labels("metrics")});
    let ports = json!([{"name": "https", "port": port, "protocol": "TCP"}]);
    let params = PatchParams::apply(FIELD_MANAGER).force();
    let spec = json!({"clusterIP": "None", "ports": ports});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec});
    Api::<Service>::namespaced(client.clone(), NAMESPACE)
        .patch(NAME, &params, &Patch::Apply(service))
        .await?;
    let subsets = json!([{"addresses": addresses, "ports": ports}]);
    let endpoints =
        json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata, "subsets": subsets});
    let all = Api::<Endpoints>::namespaced(client.clone(), NAMESPACE);
    all.patch(NAME, &params, &Patch::Apply(endpoints)).await.map(drop)
}
