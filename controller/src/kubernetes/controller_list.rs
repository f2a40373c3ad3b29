//! The one list of the cluster's controllers and witnesses, whether they run or not.
//!
//! Each of these machines has a Lease in `kube-node-lease`, which remains when the machine stops.
//! `cluster::controllers::own_lease` writes that Lease.
//!
//! Invariant: no worker can get onto the list. A kubelet can put any label on its own Lease, but that Lease has the name of its
//! node, and no node gets a name that begins with [`PREFIX`] (`cluster::nodes::names`). Code that looks for controllers must
//! therefore go through [`leases`] or [`Controller::of`], which check the name.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

use super::reconcile::leadership::{NAMESPACE, holder};
use super::reconcile::{Cache, Watches, all, api};
use crate::config::common::CommonSettings;

/// Label selector for the controllers' own leases, of which each controller has one.
pub const LABELS: &str = "app.kubernetes.io/component=controller,app.kubernetes.io/name=k0s";
/// Like `LABELS`, but also selects the leases of witnesses.
pub const WITH_WITNESSES: &str =
    "app.kubernetes.io/component in (controller,witness),app.kubernetes.io/name=k0s";
/// The value of the component label on a witness's lease. This value keeps the lease out of the lists that are used to find
/// API servers.
pub const WITNESS: &str = "witness";
/// Upstream's prefix of the leases' names.
pub const PREFIX: &str = "k0s-ctrl-";
/// Lease annotations with the controller's node name, and with its `spec.api.address`.
pub const NODE: &str = "k0s.k0sproject.io/node";
pub const ADDRESS: &str = "k0s.k0sproject.io/address";
/// Annotations with [`Controller::names`] and [`Controller::settings`] as JSON. Releases before `+k0s.102` write neither.
pub const NAMES: &str = "k0s.k0sproject.io/names";
pub const SETTINGS: &str = "k0s.k0sproject.io/settings";
/// Annotation that says whether the controller is in the trial of an upgrade. `+k0s.100` does not write it.
pub const ON_TRIAL: &str = "k0s.k0sproject.io/on-trial";

/// A lease that has not been renewed for this long counts as unused. The time is long to allow for clock skew.
const UNUSED_AFTER: Duration = Duration::from_secs(300);

/// A controller or a witness, as its lease describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Controller {
    pub lease: String,
    /// The machine's node name, whether it runs pods or not.
    pub node: String,
    pub address: Option<IpAddr>,
    /// The configured names and addresses in the controller's serving certificates.
    pub names: Vec<String>,
    pub settings: Option<CommonSettings>,
    pub is_witness: bool,
    /// True if the controller has released its lease, as k0s does when it stops. False for a controller that has crashed.
    pub has_stopped: bool,
}

impl Controller {
    /// `None` if this is not a controller's lease.
    pub fn of(lease: &Lease) -> Option<Controller> {
        let name = lease.name_any();
        let host = name.strip_prefix(PREFIX)?;
        let annotations = lease.annotations();
        // Earlier releases put the host name and the address into the lease's `holderIdentity`. Upstream k0s puts the host name
        // into the lease's name.
        let of_holder = holder(lease).and_then(|holder| {
            let (host, address) = holder.rsplit_once('-')?;
            Some((host, address.parse().ok()?))
        });
        let (node, address) = match (annotations.get(NODE), of_holder) {
            (Some(node), _) => (&**node, annotations.get(ADDRESS).and_then(|address| address.parse().ok())),
            (None, Some((host, address))) => (host, Some(address)),
            (None, None) => (host, None),
        };
        Some(Controller {
            node: node.to_owned(),
            address,
            names: api::annotation(&lease.metadata, NAMES).unwrap_or_default(),
            settings: api::annotation(&lease.metadata, SETTINGS),
            is_witness: lease.labels().get("app.kubernetes.io/component").is_some_and(|role| role == WITNESS),
            has_stopped: holder(lease).is_none(),
            lease: name,
        })
    }
}

/// All controllers and witnesses.
pub async fn list(client: &Client) -> kube::Result<Vec<Controller>> {
    let all = leases(&Api::namespaced(client.clone(), NAMESPACE), WITH_WITNESSES).await?;
    Ok(all.iter().filter_map(Controller::of).collect())
}

/// As [`list`], kept current by a watch.
pub fn watch(client: &Client, watches: &mut Watches) -> Cache<Controller> {
    let leases = Api::<Lease>::namespaced(client.clone(), NAMESPACE);
    watches.cache(leases, all().labels(WITH_WITNESSES), |lease| Controller::of(&lease))
}

/// The addresses of the controllers that have an API server and have run in the last few minutes.
pub async fn serving(client: &Client) -> kube::Result<Vec<IpAddr>> {
    let all = leases(&Api::namespaced(client.clone(), NAMESPACE), LABELS).await?;
    Ok(all
        .iter()
        .filter(|lease| is_in_use(lease))
        .filter_map(|lease| Controller::of(lease)?.address)
        .collect())
}

/// The controllers' leases that match a label selector.
pub async fn leases(all: &Api<Lease>, selector: &str) -> kube::Result<Vec<Lease>> {
    let own = |lease: Lease| lease.name_any().starts_with(PREFIX).then_some(lease);
    Ok(api::list(all, ListParams::default().labels(selector), own).await?.into_iter().flatten().collect())
}

/// Returns false if the controller has released the lease, or has not renewed it for minutes.
pub fn is_in_use(lease: &Lease) -> bool {
    holder(lease).is_some() && was_renewed_lately(lease)
}

pub fn was_renewed_lately(lease: &Lease) -> bool {
    let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
    renewed.is_some_and(|renewed| jiff::Timestamp::now() - UNUSED_AFTER < renewed.0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn of(name: &str, holder: &str, annotations: serde_json::Value) -> Option<Controller> {
        let lease = json!({"metadata": {"name": name, "annotations": annotations}, "spec": {"holderIdentity": holder}});
        Controller::of(&serde_json::from_value(lease).unwrap())
    }

    #[test]
    fn a_stopped_controller_is_on_the_list_and_a_node_is_not() {
        let annotations = json!({NODE: "a", ADDRESS: "192.0.2.1", NAMES: r#"["api.example.com"]"#});
        let stopped = of("k0s-ctrl-a", "", annotations.clone()).unwrap();
        assert!(stopped.has_stopped);
        assert_eq!(
            (stopped.address, stopped.names),
            ("192.0.2.1".parse().ok(), vec!["api.example.com".into()])
        );
        assert_eq!(of("a", "a", annotations), None);
    }

    #[test]
    fn controllers_of_earlier_releases_are_known() {
        let found = of("k0s-ctrl-c-1-fd00--1", "c-1-fd00::1", json!({})).unwrap();
        assert_eq!((found.node.as_str(), found.address), ("c-1", "fd00::1".parse().ok()));
    }
}
