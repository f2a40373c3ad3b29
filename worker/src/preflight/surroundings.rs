//! Checks that this machine is suitable for pods: its name, its network, and the file systems for containers and network plugins.
//!
//! Every failure is only a warning, because these checks do not know the flags and settings that may compensate for it.

use std::path::Path;

use super::file_system::{file_system_of, flags, type_name, usable_for_programs};
use super::{Findings, Outcome};
use crate::host::addresses::HostAddresses;
use crate::role::identity;
use crate::role::network::Family;

const NETWORK_PLUGINS: &str = "/opt/cni/bin";

pub(super) fn check(findings: &mut Findings, data_dir: &Path) {
    let name = rustix::system::uname().nodename().to_string_lossy().to_lowercase();
    findings.add(&["hostname"], "Host name", host_name(&name));
    findings.add(&["defaultRoute"], "Default route", default_route());
    let mut add = |directory: &Path, outcome| {
        let shown = directory.display();
        findings.add(&[&format!("filesystem:{shown}")], format!("File system of {shown}"), outcome);
    };
    let containers = data_dir.join("containerd");
    if let Ok(found) = file_system_of(&containers) {
        add(&containers, holds_containers(&type_name(&found)));
    }
    if let Ok(found) = file_system_of(Path::new(NETWORK_PLUGINS)) {
        let outcome = match flags(&found) & libc::ST_RDONLY {
            0 => usable_for_programs(&found),
            _ => Outcome::warning(
                type_name(&found),
                "read-only, so the pod network cannot install its plugins",
            ),
        };
        add(Path::new(NETWORK_PLUGINS), outcome);
    }
}

fn host_name(name: &str) -> Outcome {
    match identity::check_name(name) {
        Err(invalid) => Outcome::warning(name, invalid),
        Ok(()) if name.split('.').next() == Some("localhost") => {
            Outcome::warning(name, "every node of a cluster needs a name of its own")
        }
        Ok(()) => Outcome::pass(name),
    }
}

fn default_route() -> Outcome {
    if let Some(source) = Family::Ipv4.default_source().or_else(|| Family::Ipv6.default_source()) {
        return Outcome::pass(format!("from {source}"));
    }
    match HostAddresses::detect().is_ok_and(|host| !host.address.is_loopback()) {
        true => Outcome::warning(
            "none",
            "pods reach only the networks of this machine, and k0s adds a route to the services",
        ),
        false => Outcome::warning(
            "none",
            "this machine has no address, but a node needs an IP address: an address on a dummy interface is enough",
        ),
    }
}

fn holds_containers(file_system: &str) -> Outcome {
    match file_system {
        "overlay" | "nfs" => Outcome::warning(
            file_system,
            "containerd cannot mount containers on this file system, so no pod starts: put the data directory on a local disk or a volume",
        ),
        _ => Outcome::pass(file_system),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Category;
    use super::*;

    #[test]
    fn names_and_file_systems_that_pods_cannot_use_are_named() {
        assert_eq!([host_name("edge-1").category, holds_containers("xfs").category], [Category::Pass; 2]);
        for outcome in [host_name("edge_1"), host_name("localhost.localdomain"), holds_containers("overlay")]
        {
            assert_eq!(outcome.category, Category::Warning, "{outcome:?}");
        }
    }
}
