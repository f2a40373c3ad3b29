//! Chooses the `resolv.conf` for pods that use the host's DNS. CoreDNS is one of those pods.
//!
//! Invariant: the file names at least one DNS server, and pods can reach every server in it. CoreDNS exits if it has no server, and
//! would query itself through a server on loopback or at the cluster's DNS address. The cluster's own names would then not
//! resolve either.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::network::Family;
use crate::host::files::{self, Access, FileError};

/// The host's own `resolv.conf`, then the files in which local DNS caches list their upstream servers.
pub const OF_HOST: [&str; 4] = [
    "/etc/resolv.conf",
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
];
/// The address is reserved for documentation (RFC 5737), so no third party gets the queries.
const PLACEHOLDER: &str =
    "# Written by k0s: this machine has no DNS server that pods can reach.\nnameserver 192.0.2.53\n";
const MODE: u32 = 0o644;

/// The properties of the pod network that decide which DNS servers pods can reach.
pub(super) struct Pods<'a> {
    pub families: &'a [Family],
    pub cluster_dns: Option<IpAddr>,
    /// Address at which `dns_relay` accepts queries for the DNS servers on loopback.
    pub relay: Option<IpAddr>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Chosen {
    pub file: PathBuf,
    /// False if the file names only the placeholder instead of a real DNS server.
    pub has_servers: bool,
}

/// Chooses the first file of `candidates` that names a DNS server that pods can reach. If that file also names unreachable
/// servers, a copy without them is written to `run_dir`. If no candidate is usable, the written file names the DNS relay, or else
/// a placeholder.
pub(super) fn for_pods(
    candidates: &[impl AsRef<Path>],
    pods: &Pods<'_>,
    run_dir: &Path,
) -> Result<Chosen, FileError> {
    let written = |text: &str, has_servers| {
        let file = run_dir.join("resolv.conf");
        files::ensure(&file, text.as_bytes(), Access::new(MODE)).map(|()| Chosen { file, has_servers })
    };
    for file in candidates.iter().map(AsRef::as_ref) {
        let bytes = fs::read(file).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let (kept, dropped): (Vec<_>, Vec<_>) =
            text.lines().partition(|line| server(line).is_none_or(|server| pods.reach(server)));
        match (kept.iter().any(|line| server(line).is_some()), dropped.is_empty()) {
            (false, _) => {}
            (true, true) => return Ok(Chosen { file: file.to_owned(), has_servers: true }),
            (true, false) => return written(&(kept.join("\n") + "\n"), true),
        }
    }
    let own = candidates.first().and_then(|file| fs::read(file).ok()).unwrap_or_default();
    let own = String::from_utf8_lossy(&own);
    match pods.relay.filter(|relay| pods.reach(&relay.to_string()) && on_loopback(&own).is_some()) {
        Some(relay) => {
            let settings: String =
                own.lines().filter(|line| server(line).is_none()).flat_map(|line| [line, "\n"]).collect();
            written(&format!("{settings}nameserver {relay}\n"), true)
        }
        None => written(PLACEHOLDER, false),
    }
}

/// Returns the first DNS server with a loopback address in the text of a `resolv.conf`.
pub(super) fn on_loopback(text: &str) -> Option<IpAddr> {
    text.lines().filter_map(|line| server(line)?.parse().ok()).find(IpAddr::is_loopback)
}

fn server(line: &str) -> Option<&str> {
    let mut words = line.split_whitespace();
    (words.next()? == "nameserver").then(|| words.next().unwrap_or_default())
}

impl Pods<'_> {
    /// True if pods can reach the server. An address with an interface (`fe80::1%eth0`) does not parse, and is unreachable
    /// anyway.
    fn reach(&self, server: &str) -> bool {
        server.parse().is_ok_and(|address: IpAddr| {
            let is_on_link = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
            self.families.contains(&Family::of(address))
                && !(address.is_loopback()
                    || address.is_unspecified()
                    || is_on_link
                    || self.cluster_dns == Some(address))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_get_only_dns_servers_that_they_can_reach_and_at_least_one() {
        let dir = tempfile::tempdir().unwrap();
        let candidates = ["host", "cache"].map(|name| dir.path().join(name));
        let [host, cache] = &candidates;
        let pods = Pods { families: &[Family::Ipv4], cluster_dns: "10.96.0.10".parse().ok(), relay: None };
        let chosen = || for_pods(&candidates, &pods, dir.path()).unwrap();
        let text = || fs::read_to_string(chosen().file).unwrap();
        assert_eq!((chosen().has_servers, text().as_str()), (false, PLACEHOLDER));
        for server in
            ["127.0.0.53", "::1", "0.0.0.0", "fe80::1%eth0", "2001:db8::53", "10.96.0.10", "dns.example.com"]
        {
            fs::write(host, format!("# nameserver 192.0.2.1\nnameserver {server}")).unwrap();
            fs::write(cache, "# No DNS servers known.").unwrap();
            assert!(!chosen().has_servers, "{server}");
            fs::write(cache, "nameserver 192.0.2.1").unwrap();
            assert_eq!(chosen().file, *cache, "{server}");
            fs::write(host, format!("search lan\nnameserver {server}\nnameserver\t192.0.2.2 # office"))
                .unwrap();
            assert_eq!(text(), "search lan\nnameserver\t192.0.2.2 # office\n");
        }
        // Clouds have their DNS server at a link-local address.
        fs::write(host, b"# B\xfcro\nnameserver 169.254.169.254\n").unwrap();
        assert_eq!(chosen().file, *host);

        fs::remove_file(cache).unwrap();
        fs::write(host, "nameserver 127.0.0.11\noptions ndots:0").unwrap();
        let relayed =
            for_pods(&candidates, &Pods { relay: "169.254.53.53".parse().ok(), ..pods }, dir.path());
        let text = fs::read_to_string(relayed.unwrap().file).unwrap();
        assert_eq!(text, "options ndots:0\nnameserver 169.254.53.53\n");
    }
}
