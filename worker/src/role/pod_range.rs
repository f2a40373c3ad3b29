//! Keeps the pod network's file on this machine in line with the node's ranges of pod addresses.
//!
//! A node that joins again gets other ranges. kube-router adds them to its file and leaves the old ones, which another node may have by
//! then. Called by `readiness`, which reads the Node object anyway.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::host::files::{self, Access, FileError};

pub(super) const KUBE_ROUTER_FILE: &str = "/etc/cni/net.d/10-kuberouter.conflist";
const MODE: u32 = 0o600;

/// Replaces the ranges in the file if one of them is not the node's. Returns those that were removed.
pub(super) fn replace_stale(file: &Path, ranges: &[&str]) -> Result<Vec<String>, FileError> {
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
        // The bridge still has an address of the old range.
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
}
