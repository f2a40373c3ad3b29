//! Chooses the CoreDNS pods on other nodes that this node queries directly, to see whether the pod network reaches them.
//!
//! The list of these pods grows with the cluster. So a node of a large cluster reads the list rarely, and different nodes choose
//! different pods.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;

use super::diagnosis::{items, text};

const PEERS_MAX: usize = 3;
/// A list with at most this many pods is read for every check.
const SMALL_LIST_MAX: usize = 10;
/// A longer list is read again after this time, or as soon as a chosen pod does not answer.
const KEPT_FOR: Duration = Duration::from_secs(3600);

pub(super) struct DnsPeers {
    /// The address and the node of each chosen pod.
    pub pods: Vec<(IpAddr, String)>,
    kept_until: Option<Instant>,
}

impl DnsPeers {
    pub fn choose(endpoints: &Value, own_node: &str) -> DnsPeers {
        let all = items(&endpoints["subsets"]).flat_map(|subset| items(&subset["addresses"]));
        let others = all.filter(|pod| pod["nodeName"] != own_node);
        let mut pods =
            Vec::from_iter(others.filter_map(|pod| {
                Some((text(&pod["ip"]).parse().ok()?, pod["nodeName"].as_str()?.to_owned()))
            }));
        let kept_until = (pods.len() > SMALL_LIST_MAX).then(|| Instant::now() + KEPT_FOR);
        pods.sort_by_cached_key(|(_, node): &(IpAddr, String)| {
            let mut hasher = DefaultHasher::new();
            (own_node, node).hash(&mut hasher);
            hasher.finish()
        });
        pods.truncate(PEERS_MAX);
        DnsPeers { pods, kept_until }
    }

    pub fn is_current(&self) -> bool {
        self.kept_until.is_some_and(|end| Instant::now() < end)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::json;

    use super::*;

    #[test]
    fn the_nodes_of_a_large_cluster_choose_different_pods_and_keep_them() {
        let endpoints = |pods: u8| {
            let addresses =
                (0..pods).map(|n| json!({"ip": format!("10.244.{n}.2"), "nodeName": n.to_string()}));
            json!({"subsets": [{"addresses": Vec::from_iter(addresses)}]})
        };
        let small = DnsPeers::choose(&endpoints(2), "0");
        assert!(!small.is_current());
        assert_eq!(small.pods, [(IpAddr::from([10, 244, 1, 2]), "1".to_owned())]);

        let large = endpoints(100);
        let all = Vec::from_iter((0..100).map(|node| DnsPeers::choose(&large, &node.to_string())));
        assert!(all.iter().all(|peers| peers.is_current() && peers.pods.len() == PEERS_MAX));
        assert!(BTreeSet::from_iter(all.iter().flat_map(|peers| &peers.pods)).len() > 50);
    }
}
