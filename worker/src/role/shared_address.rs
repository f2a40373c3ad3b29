//! Describes nodes that have the same address, as Vagrant's machines do with the address of their NAT interface.
//!
//! A node may read only its own Node object. So the controllers compare the nodes, and tell each affected node in an annotation.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;

/// Annotation of a Node that has the same address as another node. Its value is the description from [`find`].
pub const ANNOTATION: &str = "k0s.k0sproject.io/shared-address";
pub const SUBJECT: &str = "node address";
pub const REMEDY: &str = "start k0s on each of these machines with --node-ip=ADDRESS, using an address that the other machines can \
 reach. Then run `k0s kubectl -n kube-system delete pods -l 'k8s-app in (kube-router,calico-node)'`. If the nodes are two names of one \
 machine, delete the old node with `k0s kubectl delete node NAME`";
const NAMED_MAX: usize = 5;

/// The internal addresses of a node. Empty if its kubelet has stopped reporting, because the machine may have joined again under
/// a new name.
pub fn in_use(node: &Node) -> Vec<String> {
    let Some(status) = &node.status else { return Vec::new() };
    let is_silent =
        status.conditions.iter().flatten().any(|found| found.type_ == "Ready" && found.status == "Unknown");
    let internal =
        status.addresses.iter().flatten().filter(|found| !is_silent && found.type_ == "InternalIP");
    internal.map(|found| found.address.clone()).collect()
}

/// Takes pairs of a node's name and one of its internal addresses. Returns a description for each node that shares an address.
pub fn find<'a>(addresses: impl IntoIterator<Item = (&'a str, &'a str)>) -> BTreeMap<String, String> {
    let mut holders = BTreeMap::<_, Vec<_>>::new();
    for (node, address) in addresses {
        holders.entry(address).or_default().push(node);
    }
    let mut found = BTreeMap::new();
    for (address, mut nodes) in holders {
        nodes.sort_unstable();
        nodes.dedup();
        let names = match nodes.split_last() {
            None | Some((_, [])) => continue,
            _ if nodes.len() > NAMED_MAX => format!("{} and others", nodes[..NAMED_MAX].join(", ")),
            Some((last, others)) => format!("{} and {last}", others.join(", ")),
        };
        let message = format!(
            "the nodes {names} have the same address {address}, so traffic for one of them can arrive at another"
        );
        found.extend(nodes.into_iter().map(|node| (node.to_owned(), message.clone())));
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_address_of_several_nodes_is_shared() {
        let found = find([("b", "10.0.2.15"), ("a", "10.0.2.15"), ("c", "10.0.2.3"), ("c", "10.0.2.3")]);
        assert_eq!(Vec::from_iter(found.keys()), ["a", "b"]);
        assert!(found["b"].starts_with("the nodes a and b have the same address 10.0.2.15"));
    }

    #[test]
    fn the_node_that_a_renamed_machine_has_left_has_no_address() {
        let with = |ready: &str| {
            let addresses =
                json!([{"type": "InternalIP", "address": "10.0.2.15"}, {"type": "Hostname", "address": "a"}]);
            let status = json!({"addresses": addresses, "conditions": [{"type": "Ready", "status": ready}]});
            in_use(&serde_json::from_value(json!({"status": status})).unwrap())
        };
        assert_eq!(with("False"), ["10.0.2.15"]);
        assert!(with("Unknown").is_empty());
    }
}
