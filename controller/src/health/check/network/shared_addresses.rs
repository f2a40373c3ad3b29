//! If two nodes have the same address, reports that as the cause of their failed probes, instead of blaming a firewall.

use k8s_openapi::api::core::v1::Node;
use serde::Deserialize;
use serde_json::Value;
use worker::role::shared_address::{self, REMEDY};

use crate::health::check::{Fault, Outcomes, name};
use crate::operation::probe::Probe;

/// The probes whose packets are sent to the address of a node.
const AFFECTED: [Probe; 6] =
    [Probe::PodToPod, Probe::Service, Probe::Dns, Probe::Logs, Probe::Exec, Probe::Metrics];

pub fn explain(nodes: &[Value], outcomes: &Outcomes) {
    let in_use = |node| Node::deserialize(node).map(|node| shared_address::in_use(&node)).unwrap_or_default();
    let used = Vec::from_iter(nodes.iter().map(|node| (name(node), in_use(node))));
    let shared = shared_address::find(
        used.iter().flat_map(|(node, addresses)| addresses.iter().map(|address| (*node, address.as_str()))),
    );
    outcomes.explain(|probe, subject, fault| {
        // The check may not cover the other node that has this address. But the leading controller names that other node in an
        // annotation on the Node object.
        let noted = |wanted: &str| {
            let node = nodes.iter().find(|node| name(node) == wanted)?;
            node["metadata"]["annotations"][shared_address::ANNOTATION].as_str()
        };
        let cause = subject
            .split(" to ")
            .find_map(|node| shared.get(node).map(String::as_str).or_else(|| noted(node)));
        if let Some(cause) = cause.filter(|_| AFFECTED.contains(&probe)) {
            *fault = Fault::new(format!("{cause}: {}", fault.cause), REMEDY);
        }
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_network_failures_of_these_nodes_get_the_cause() {
        let node = |name: &str, address: &str| json!({"metadata": {"name": name}, "status": {"addresses": [{"type": "InternalIP", "address": address}]}});
        let outcomes = Outcomes::default();
        for (probe, subject) in [(Probe::Logs, "c to a"), (Probe::Logs, "c to c"), (Probe::Disk, "a")] {
            outcomes.add(probe, subject, Err(Fault::new("no answer", "open the firewall")));
        }
        explain(&[node("a", "10.0.2.15"), node("b", "10.0.2.15"), node("c", "10.0.2.3")], &outcomes);
        let explained = outcomes.failures().into_iter().map(|failed| failed.cause.contains("same address"));
        assert_eq!(Vec::from_iter(explained), [true, false, false]);
    }
}
