//! Tracks the pods whose sandboxes the kubelet cannot create. A pod's status does not say why, and a node is not allowed to read
//! events, so this module follows the kubelet's log.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;

use serde_json::Value;

use super::diagnosis::{ROOT_NOT_MOUNTED, items, sandbox_error};
use crate::role::failures::Failures;

/// At most this many bytes of the newest log lines are read at each check.
const READ_BYTES_MAX: u64 = 256 * 1024;
/// Limit on the pods that are tracked, because each costs an API request at every check.
const PODS_MAX: usize = 8;

pub(super) struct Sandboxes {
    log: PathBuf,
    offset: u64,
    read_failures: Failures,
    /// The last error and the number of attempts, keyed by the pod's namespace and name.
    pub failed: BTreeMap<(String, String), (String, u32)>,
}

impl Sandboxes {
    pub fn new(log: PathBuf) -> Sandboxes {
        Sandboxes {
            offset: log.metadata().map_or(0, |file| file.len()),
            log,
            failed: BTreeMap::new(),
            read_failures: Failures::new("read the kubelet's log"),
        }
    }

    pub fn read_log(&mut self) {
        let lines = self.new_lines();
        for line in self.read_failures.note(lines).unwrap_or_default().lines() {
            let pod = || line.rsplit_once(" pod=\"")?.1.strip_suffix('"')?.split_once('/');
            let Some((error, (namespace, name))) = sandbox_error(line).zip(pod()) else { continue };
            let key = (namespace.to_owned(), name.to_owned());
            let attempts = self.failed.remove(&key).map_or(0, |(_, attempts)| attempts);
            if self.failed.len() < PODS_MAX {
                self.failed.insert(key, (error, attempts + 1));
            }
        }
    }

    fn new_lines(&mut self) -> io::Result<String> {
        let mut file = match File::open(&self.log) {
            // An operator may delete the log file at any time, and the next log line creates it again.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
            opened => opened?,
        };
        let mut bytes = Vec::new();
        let length = file.metadata()?.len();
        // If the file is shorter than the offset, it is a new file: read it from the start.
        let start =
            if length < self.offset { 0 } else { self.offset }.max(length.saturating_sub(READ_BYTES_MAX));
        file.seek(SeekFrom::Start(start))?;
        self.offset = start + file.take(READ_BYTES_MAX).read_to_end(&mut bytes)? as u64;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// True if the pod's spec has a setting that can make its own sandbox fail while the sandboxes of other pods work.
pub(super) fn may_be_own_fault(pod: &Value, error: &str) -> bool {
    if error.contains(ROOT_NOT_MOUNTED) {
        return false;
    }
    let spec = &pod["spec"];
    let special = [
        "/runtimeClassName",
        "/hostUsers",
        "/setHostnameAsFQDN",
        "/securityContext/sysctls",
        "/securityContext/seLinuxOptions",
        "/securityContext/seccompProfile/localhostProfile",
    ];
    let annotations = pod["metadata"]["annotations"].as_object().into_iter().flat_map(|all| all.keys());
    let mut annotations = annotations.filter(|name| !name.starts_with("k0s.k0sproject.io/"));
    // With a tiny memory limit such as `128m`, runc is killed while it creates the sandbox.
    let has_limit =
        items(&spec["containers"]).all(|container| container["resources"]["limits"]["memory"].is_string());
    special.iter().any(|field| spec.pointer(field).is_some())
        || annotations.any(|name| name.contains("cni") || name.contains("bandwidth"))
        || has_limit && error.contains("unable to start container process")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_not_blamed_for_the_file_system_or_for_an_annotation_of_k0s() {
        let with = |name: &str| serde_json::json!({"metadata": {"annotations": {name: ""}}});
        assert!(may_be_own_fault(&with("k8s.v1.cni.cncf.io/networks"), "no such network"));
        assert!(!may_be_own_fault(&with("k8s.v1.cni.cncf.io/networks"), "failed to mount rootfs component"));
        assert!(!may_be_own_fault(&with("k0s.k0sproject.io/cni-checksum"), "no such network"));
    }

    #[test]
    fn each_new_attempt_counts_once_also_after_a_rotation() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let line = "E0102 1 x.go:71] \"CreatePodSandbox for pod failed\" err=\"rpc error: desc = no addresses\" pod=\"shop/a\"\n";
        std::fs::write(&log, line).unwrap();
        let mut sandboxes = Sandboxes::new(log.path().into());
        for (lines, expected) in [(3, 2), (3, 2), (1, 3)] {
            std::fs::write(&log, line.repeat(lines)).unwrap();
            sandboxes.read_log();
            assert_eq!(sandboxes.failed[&("shop".into(), "a".into())], ("no addresses".into(), expected));
        }
    }
}
