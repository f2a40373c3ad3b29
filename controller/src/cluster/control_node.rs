//! This controller's ControlNode: the object by which Plans and Cluster API know it.

use std::convert::Infallible;
use std::future::pending;
use std::net::IpAddr;
use std::time::Duration;

use kube::Client;
use kube::api::{ObjectMeta, Patch, PatchParams};
use serde_json::{Value, json};
use tokio::time::sleep;
use worker::status::problems::{Reporter, Severity};

use super::leases::NODE;
use super::untyped::{Definition, list, object};
use super::{Settings, api, applier::FIELD_MANAGER};
use crate::release;
use crate::upgrade::signal::{GROUP, VERSION};

const RETRY_AFTER: Duration = Duration::from_secs(5);
const MODE: &str = "k0sproject.io/autopilot.mode";
const WITH_PODS: &str = "controller+worker";

pub const DEFINITION: Definition = Definition {
    group: GROUP,
    version: VERSION,
    kind: "ControlNode",
    is_namespaced: false,
    columns: &[("Address", ".status.addresses[0].address"), ("Version", ".status.k0sVersion")],
    schema,
};

fn schema() -> Value {
    let addresses = list(object(&["type", "address"], json!({})));
    object(&[], json!({"status": object(&["k0sVersion"], json!({"addresses": addresses}))}))
}

/// Name of the Node of a controller that runs pods.
pub fn node_of(controller: &ObjectMeta) -> Option<String> {
    let annotations = controller.annotations.as_ref()?;
    annotations.get(MODE).filter(|mode| *mode == WITH_PODS)?;
    annotations.get(NODE).or(controller.name.as_ref()).cloned()
}

/// Writes it once at each start.
pub async fn run(client: &Client, settings: &Settings, address: IpAddr) -> Infallible {
    DEFINITION.establish(client).await;
    let problem = Reporter::new("ControlNode");
    while let Err(error) = write(client, settings, address).await {
        let remedy = "if the name is refused, give another in the variable AUTOPILOT_HOSTNAME";
        problem.report(Severity::Warning, format!("cannot write it: {}", api::reason(&error)), remedy);
        sleep(RETRY_AFTER).await;
    }
    problem.resolve();
    pending().await
}

async fn write(client: &Client, settings: &Settings, address: IpAddr) -> kube::Result<()> {
    /// Of the value of a label.
    const LENGTH_MAX: usize = 63;
    let (objects, name) = (DEFINITION.objects(client), settings.control_node());
    let host_name = name[..name.floor_char_boundary(LENGTH_MAX)].trim_end_matches(['-', '.']);
    let labels = json!({"kubernetes.io/hostname": host_name, "kubernetes.io/os": "linux", "kubernetes.io/arch": release::architecture()});
    let annotations =
        json!({MODE: if settings.runs_pods { WITH_PODS } else { "controller" }, NODE: settings.node_name});
    let metadata = json!({"name": name, "labels": labels, "annotations": annotations});
    let object =
        json!({"apiVersion": format!("{GROUP}/{VERSION}"), "kind": DEFINITION.kind, "metadata": metadata});
    let path = api::path_segment(&name);
    objects.patch(&path, &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(object)).await?;
    let addresses =
        json!([{"type": "InternalIP", "address": address}, {"type": "Hostname", "address": name}]);
    let status = json!({"status": {"addresses": addresses, "k0sVersion": release::K0S}});
    objects.patch_status(&path, &PatchParams::default(), &Patch::Merge(status)).await.map(drop)
}
