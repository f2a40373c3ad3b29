//! Chooses the file that pods with the host's DNS get their name servers from. CoreDNS is one of them.
//!
//! Invariant: the file names a server that is not on loopback. CoreDNS exits without any server, and on loopback it would ask itself;
//! then the cluster's own names would not resolve either. Called by `kubelet` at each start.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use crate::host::files::{self, Access, FileError};

/// The host's own file, then those in which caches on loopback list the servers that they ask.
pub const OF_HOST: [&str; 4] = [
    "/etc/resolv.conf",
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
];
/// The address is reserved for documentation (RFC 5737), so no third party gets the queries.
const PLACEHOLDER: &str =
    "# Written by k0s: this machine has no name server that pods can reach.\nnameserver 192.0.2.53\n";
const MODE: u32 = 0o644;

/// The first of `candidates` with a server that pods can reach, or else a placeholder that is written to `run_dir`.
pub fn for_pods(candidates: &[impl AsRef<Path>], run_dir: &Path) -> Result<PathBuf, FileError> {
    let is_usable = |file: &&Path| fs::read_to_string(file).is_ok_and(|text| has_reachable_server(&text));
    if let Some(file) = candidates.iter().map(AsRef::as_ref).find(is_usable) {
        return Ok(file.to_owned());
    }
    tracing::warn!(
        "/etc/resolv.conf contains no name server that pods can reach: they resolve only the names of the cluster"
    );
    let file = run_dir.join("resolv.conf");
    files::ensure(&file, PLACEHOLDER.as_bytes(), Access::new(MODE))?;
    Ok(file)
}

fn has_reachable_server(resolv_conf: &str) -> bool {
    let servers = resolv_conf.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    // An IPv6 address may be followed by its interface: `fe80::1%eth0`.
    let mut addresses = servers.filter_map(|rest| rest.trim().split([' ', '\t', '%']).next()?.parse().ok());
    addresses.any(|address: IpAddr| !address.is_loopback() && !address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_always_get_a_name_server_that_is_not_on_loopback() {
        let dir = tempfile::tempdir().unwrap();
        let candidates = ["host", "cache"].map(|name| dir.path().join(name));
        let [host, cache] = &candidates;
        let chosen = || for_pods(&candidates, dir.path()).unwrap();
        let placeholder = chosen();
        assert!(has_reachable_server(&fs::read_to_string(&placeholder).unwrap()));
        for text in
            ["", "# nameserver 192.0.2.1", "nameserver 127.0.0.53", "nameserver ::1\nnameserver 0.0.0.0"]
        {
            fs::write(host, text).unwrap();
            fs::write(cache, "# No DNS servers known.").unwrap();
            assert_eq!(chosen(), placeholder, "{text}");
            fs::write(cache, "nameserver 192.0.2.1").unwrap();
            assert_eq!(chosen(), *cache, "{text}");
        }
        for text in ["nameserver 127.0.0.53\nnameserver\t192.0.2.1 # office", "nameserver fe80::1%eth0"] {
            fs::write(host, text).unwrap();
            assert_eq!(chosen(), *host, "{text}");
        }
    }
}
