//! Keeps kube-router's CNI configuration file in sync with the node's pod CIDRs.
//!
//! A node that joins again gets new ranges. kube-router adds them to its file but keeps the old ranges, which may belong to another
//! node by then. Called by `readiness`, which reads the Node object anyway.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use tokio::time::Instant;

use super::containerd::client::Client;
use crate::host::causes::with_causes;
use crate::host::files::{self, Access, FileError};
use crate::host::routes::contains;
use crate::status::problems::{Reporter, Severity};

const KUBE_ROUTER_FILE: &str = "/etc/cni/net.d/10-kuberouter.conflist";
const MODE: u32 = 0o600;

/// How long after a change to keep looking for pods with old addresses. A pod that was just starting can still get an old address
/// after the change.
const SWEPT_FOR: Duration = Duration::from_secs(150);

pub(super) struct PodRange {
    /// The removed pod ranges, and the time until which k0s looks for pods with addresses in those ranges.
    stale: Option<(Vec<String>, Instant)>,
    reporter: Reporter,
}

impl PodRange {
    pub fn new() -> PodRange {
        PodRange { stale: None, reporter: Reporter::new("pod range") }
    }

    /// True while [`PodRange::follow`] should be called every few seconds.
    pub fn is_changing(&self) -> bool {
        self.stale.is_some()
    }

    /// `ranges` are the pod CIDRs in the Node object.
    pub async fn follow(&mut self, ranges: &[&str], runtime: &Client) {
        match replace_stale(Path::new(KUBE_ROUTER_FILE), ranges) {
            Ok(stale) if stale.is_empty() => {}
            Ok(stale) => {
                let old = stale.join(", ");
                let new = ranges.join(", ");
                tracing::warn!(
                    "this node's pod range has changed from {old} to {new}: its pods are started again with new addresses"
                );
                self.stale = Some((stale, Instant::now() + SWEPT_FOR));
            }
            Err(error) => {
                return self.reporter.report(
                    Severity::NotReady,
                    format!("is outdated: {}", with_causes(&error)),
                    "",
                );
            }
        }
        let Some((stale, ends)) = &self.stale else { return };
        let is_in = |range: &str, address| contains(range, address).unwrap_or(false);
        let is_stale = |address| {
            stale.iter().any(|range| is_in(range, address))
                && !ranges.iter().any(|range| is_in(range, address))
        };
        match (runtime.stop_pods_with(is_stale).await, Instant::now() < *ends) {
            // The kubelet may be stopping the same pod, so an error is usual at first.
            (_, true) => {}
            (Ok(()), false) => {
                self.stale = None;
                self.reporter.resolve();
            }
            (Err(error), false) => {
                let message = format!("pods with old addresses cannot be stopped: {}", error.message());
                self.reporter.report(Severity::Error, message, "delete the pods of this node");
            }
        }
    }
}

/// Rewrites the ranges in the file if the file has a range that is not in `ranges`. Returns the ranges that were removed.
fn replace_stale(file: &Path, ranges: &[&str]) -> Result<Vec<String>, FileError> {
    let read = fs::read(file).ok().and_then(|text| serde_json::from_slice::<Value>(&text).ok());
    let Some(mut network) = read.filter(|_| !ranges.is_empty()) else { return Ok(Vec::new()) };
    let mut plugins = network.get_mut("plugins").and_then(Value::as_array_mut).into_iter().flatten();
    let Some(bridge) = plugins.find(|plugin| plugin["type"] == "bridge") else { return Ok(Vec::new()) };
    let sets = bridge["ipam"]["ranges"].as_array().into_iter().flatten();
    let written = sets.filter_map(Value::as_array).flatten().chain([&bridge["ipam"]]);
    let subnets = written.filter_map(|range| range["subnet"].as_str());
    let stale: Vec<String> = subnets.filter(|subnet| !ranges.contains(subnet)).map(str::to_owned).collect();
    if let Some(ipam) = bridge["ipam"].as_object_mut().filter(|_| !stale.is_empty()) {
        ipam.remove("subnet");
        ipam.insert("ranges".to_owned(), ranges.iter().map(|range| json!([{"subnet": range}])).collect());
        // The bridge still has an address in the old range. This setting lets the plugin replace that address.
        bridge["forceAddress"] = true.into();
        files::replace(file, network.to_string().as_bytes(), Access::new(MODE))?;
    }
    Ok(stale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ranges_that_are_not_the_nodes_cause_a_change() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("conflist");
        let replace = |ranges: &[&str]| replace_stale(&file, ranges).unwrap();
        assert!(replace(&["10.244.2.0/24"]).is_empty());
        let ranges = json!([[{"subnet": "10.244.1.0/24"}], [{"subnet": "10.244.2.0/24"}]]);
        let bridge = json!({"type": "bridge", "mtu": 1300, "ipam": {"type": "host-local", "ranges": ranges}});
        fs::write(&file, json!({"plugins": [bridge, {"type": "portmap"}]}).to_string()).unwrap();
        assert!(replace(&[]).is_empty(), "the node has no range yet");
        assert_eq!(replace(&["10.244.2.0/24"]), ["10.244.1.0/24"]);
        assert!(replace(&["10.244.2.0/24"]).is_empty());
        let written: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        let ipam = json!({"type": "host-local", "ranges": [[{"subnet": "10.244.2.0/24"}]]});
        assert_eq!(
            written["plugins"][0],
            json!({"type": "bridge", "mtu": 1300, "forceAddress": true, "ipam": ipam})
        );
    }

    #[test]
    fn an_address_is_in_a_range_of_its_family_with_its_prefix() {
        let is_in = |range, address: &str| contains(range, address.parse().unwrap()).unwrap();
        assert!(is_in("10.244.1.0/24", "10.244.1.255") && is_in("fd00::800/117", "fd00::fff"));
        assert!(!is_in("10.244.1.0/24", "10.244.0.1") && !is_in("fd00::/0", "10.244.1.1"));
    }
}
