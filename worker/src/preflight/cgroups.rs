//! Checks of the control groups that containers are put into.

use std::fs;

use procfs::process::MountInfo;

use super::kernel_config::{KernelConfig, Setting};
use super::{Findings, Outcome};
use crate::host::mounts;

const MOUNT_POINT: &str = "/sys/fs/cgroup";
const VERSION_2_MAGIC: u64 = 0x6367_7270;
const NOT_MOUNTED: &str =
    "mount the cgroups at boot; with OpenRC: rc-update add cgroups && rc-service cgroups start";

const REQUIRED: [&str; 7] = ["cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "pids"];
const RECOMMENDED: [&str; 2] = ["hugetlb", "blkio"];

pub(super) fn check(findings: &mut Findings, config: Option<&KernelConfig>) {
    let is_version_2 =
        rustix::fs::statfs(MOUNT_POINT).is_ok_and(|found| found.f_type as u64 == VERSION_2_MAGIC);
    let available = match is_version_2 {
        true => version_2_controllers(&read("/sys/fs/cgroup/cgroup.controllers"), config),
        false => version_1_controllers(mounts::read().unwrap_or_default()),
    };
    let version = match is_version_2 {
        true => Outcome::pass("version 2"),
        false if available.is_empty() => Outcome::rejected("not mounted", NOT_MOUNTED),
        false => Outcome::warning("version 1", "deprecated: containerd and Kubernetes will drop it"),
    };
    findings.add(&["os", "cgroups"], "Control Groups", version);
    if available.is_empty() {
        return;
    }

    for name in REQUIRED.into_iter().chain(RECOMMENDED) {
        let outcome = match available.iter().any(|available| available == name) {
            true => Outcome::pass("available"),
            false if REQUIRED.contains(&name) => Outcome::rejected("unavailable", ""),
            false => Outcome::warning("unavailable", ""),
        };
        findings.add(&["os", "cgroups", name], format!("cgroup controller {name:?}"), outcome);
    }
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Lists the cgroup v2 controllers, and adds their v1 names. Also adds `devices` and `freezer`, which `cgroup.controllers`
/// omits. In v2, `devices` is a kind of eBPF program, and every group has a `freezer`.
fn version_2_controllers(listed: &str, config: Option<&KernelConfig>) -> Vec<String> {
    let mut names: Vec<String> = listed.split_whitespace().map(str::to_owned).collect();
    for (successor, name) in [("cpu", "cpuacct"), ("io", "blkio")] {
        if names.iter().any(|listed| listed == successor) {
            names.push(name.to_owned());
        }
    }
    if config.is_none_or(|config| config.get("CGROUP_BPF") != Setting::LeftOut) {
        names.push("devices".to_owned());
    }
    names.push("freezer".to_owned());
    names
}

/// Returns the mount options of all cgroup v1 mounts, which include the names of their controllers.
fn version_1_controllers(mounts: Vec<MountInfo>) -> Vec<String> {
    let cgroups = mounts.into_iter().filter(|mount| mount.fs_type == "cgroup");
    cgroups.flat_map(|mount| mount.super_options.into_keys()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_of_both_versions_are_known_by_the_names_of_version_1() {
        let found = version_2_controllers("cpuset cpu io memory hugetlb pids rdma\n", None);
        assert!(REQUIRED.iter().chain(&RECOMMENDED).all(|name| found.iter().any(|found| found == name)));

        let sysfs = "24 1 0:22 / /sys rw - sysfs sysfs rw\n";
        let mounts = "30 24 0:26 / /sys/fs/cgroup/cpu rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
                      31 24 0:27 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw,memory\n";
        let controllers = |mountinfo: &str| version_1_controllers(mounts::parse(mountinfo).unwrap());
        let mut found = controllers(&format!("{sysfs}{mounts}"));
        found.sort();
        assert_eq!(found, ["cpu", "cpuacct", "rw"]);
        assert!(controllers(sysfs).is_empty(), "as on Alpine without its service cgroups");
    }
}
