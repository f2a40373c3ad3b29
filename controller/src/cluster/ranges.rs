//! Compares the configured address ranges with those that the cluster uses. Kubernetes cannot change them, and its components fail
//! without saying why.

use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use tokio::sync::watch;
use tokio::time::sleep;
use worker::status::problems::{Reporter, Severity};

use super::{Desired, ObjectState, Settings, api};
use crate::config::{Cidr, Spec};
use crate::plan::joined;

/// Pause between checks while there is a problem, or no answer.
const CHECK_EVERY: Duration = Duration::from_secs(10);
const NODES_PER_PAGE: u32 = 100;
/// Arguments of kube-controller-manager with which the user takes over the ranges of nodes.
const POD_RANGE_ARGUMENTS: [&str; 2] = ["allocate-node-cidrs", "cluster-cidr"];

/// Checks at the start, and whenever the ranges of pods change.
pub async fn run(client: &Client, settings: &Settings, mut desired: watch::Receiver<Desired>) -> Infallible {
    let (pods, services) = (Reporter::new("pod addresses"), Reporter::new("service addresses"));
    let mut checked = None;
    loop {
        let current = desired.borrow_and_update().clone();
        let spec = &current.config.spec;
        let mut is_open = false;
        if current.object != ObjectState::Unread && checked != Some(spec.pod_cidrs()) {
            let remedy =
                "set spec.network.podCIDR back, or delete the Node objects and restart their machines";
            is_open |= !show(&pods, check_pods(client, settings, spec).await, remedy);
            let remedy = "set spec.network.serviceCIDR back and restart k0s: it cannot change in a cluster";
            is_open |= !show(&services, check_services(client, spec).await, remedy);
            checked = (!is_open).then(|| spec.pod_cidrs());
        }
        tokio::select! {
            Ok(()) = desired.changed() => {}
            () = sleep(CHECK_EVERY), if is_open => {}
            else => return std::future::pending().await,
        }
    }
}

/// Returns true if the check has passed.
fn show(reporter: &Reporter, outcome: kube::Result<Option<String>>, remedy: &str) -> bool {
    match &outcome {
        Ok(None) => reporter.resolve(),
        Ok(Some(problem)) => reporter.report(Severity::NotReady, problem, remedy),
        Err(error) => tracing::debug!("cannot check the address ranges: {}", api::reason(error)),
    }
    matches!(outcome, Ok(None))
}

async fn check_pods(client: &Client, settings: &Settings, spec: &Spec) -> kube::Result<Option<String>> {
    let mut arguments =
        spec.controller_manager.extra_args.keys().chain(&settings.controller_manager_arguments);
    if arguments.any(|name| POD_RANGE_ARGUMENTS.contains(&name.trim_start_matches('-'))) {
        return Ok(None);
    }
    let (nodes, configured): (Api<Node>, _) = (Api::all(client.clone()), spec.pod_cidrs());
    let mut parameters = ListParams::default().limit(NODES_PER_PAGE);
    loop {
        let page = nodes.list(&parameters).await?;
        for node in &page {
            let mut ranges = node.spec.iter().flat_map(|spec| &spec.pod_cidrs).flatten();
            if let Some(range) =
                ranges.find(|range| range.parse().is_ok_and(|range| !overlaps(&configured, range)))
            {
                return Ok(Some(format!(
                    "node {} has the range {range}, which is outside of {}, so kube-controller-manager cannot run",
                    node.name_any(),
                    joined(&configured),
                )));
            }
        }
        match page.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => parameters = parameters.continue_token(&token),
            None => return Ok(None),
        }
    }
}

/// The test of kube-controller-manager: one of the ranges contains the node's, or lies in it.
fn overlaps(configured: &[Cidr], node: Cidr) -> bool {
    let start = |range: &Cidr, prefix: u8| format!("{}/{prefix}", range.nth(0)?).parse::<Cidr>().ok()?.nth(0);
    configured.iter().any(|range| {
        let prefix = range.prefix().min(node.prefix());
        start(range, prefix) == start(&node, prefix)
    })
}

async fn check_services(client: &Client, spec: &Spec) -> kube::Result<Option<String>> {
    if spec.api.extra_args.contains_key("service-cluster-ip-range") {
        return Ok(None);
    }
    let services: Api<Service> = Api::namespaced(client.clone(), "default");
    let service = api::optional(services.get("kubernetes").await)?;
    let address = service.and_then(|service| service.spec?.cluster_ip?.parse().ok());
    // The API server's certificate has these addresses and no others.
    let expected = spec.network.api_service_addresses(spec.primary_address_family());
    Ok(address.filter(|address| !expected.contains(address)).map(|address| {
        format!(
            "the service kubernetes has the address {address}, which is not the first of {}, so pods cannot use the API",
            joined(&spec.service_cidrs())
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_of_nodes_must_be_in_a_configured_one_of_their_family() {
        let configured = ["10.244.0.0/16", "fd00::/108"].map(|range| range.parse().unwrap());
        for (range, expected) in [
            ("10.244.7.0/24", true),
            ("fd00::800/117", true),
            ("10.245.0.0/24", false),
            ("fd01::/117", false),
        ] {
            assert_eq!(overlaps(&configured, range.parse().unwrap()), expected, "{range}");
        }
    }
}
