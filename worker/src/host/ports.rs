//! Checks before a start that the ports are free, and names the process that holds a port that is in use.
//!
//! Nothing stays bound, so another process can still take a port after the check. The later attempt to listen then fails, and the
//! name of that process is added to its error.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener};

use procfs::process::{FDTarget, Process};

use super::addresses::ip_address;

/// A port that a component is about to listen on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortClaim {
    pub component: &'static str,
    /// `None` means all addresses of the machine.
    pub address: Option<IpAddr>,
    pub port: u16,
    /// The setting with which the user can choose another port.
    pub configured_by: &'static str,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "port {port} of {component} is in use{holder}: stop that process or choose another port ({configured_by})",
    port = claim.port, component = claim.component, configured_by = claim.configured_by,
    holder = holder.as_ref().map(|h| format!(" by {h}")).unwrap_or_default()
)]
pub struct PortInUse {
    pub claim: PortClaim,
    /// The process that uses the port, as `name (pid 123)`, if `/proc` shows the process to this user.
    pub holder: Option<String>,
}

/// Returns an error for the first port that another process uses.
pub fn check(claims: &[PortClaim]) -> Result<(), PortInUse> {
    for claim in claims {
        if is_taken(claim) {
            return Err(PortInUse { claim: claim.clone(), holder: holder_of(claim.address, claim.port) });
        }
    }
    Ok(())
}

fn is_taken(claim: &PortClaim) -> bool {
    let address = claim.address.unwrap_or(Ipv6Addr::UNSPECIFIED.into());
    match TcpListener::bind(SocketAddr::new(address, claim.port)) {
        Ok(_) => false,
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => true,
        // This machine has no IPv6, so use the IPv4 wildcard address.
        Err(_) if claim.address.is_none() => {
            TcpListener::bind(("0.0.0.0", claim.port)).is_err_and(|e| e.kind() == io::ErrorKind::AddrInUse)
        }
        // The port is privileged or the address is unknown. The component will report that itself.
        Err(_) => false,
    }
}

/// Takes the error of an attempt to listen on a port, and adds the name of the process that uses the port.
#[doc(hidden)]
pub fn name_holder(error: io::Error, address: Option<IpAddr>, port: u16) -> io::Error {
    let holder = (error.kind() == io::ErrorKind::AddrInUse).then(|| holder_of(address, port)).flatten();
    holder.map_or(error, |holder| {
        io::Error::new(io::ErrorKind::AddrInUse, format!("the port is in use by {holder}"))
    })
}

/// If this line of a component's log is Go's error for a port that is in use, describes the port and the process that uses it.
pub(crate) fn conflict_in(line: &str) -> Option<String> {
    let place = line.split_once(": bind: address already in use")?.0.rsplit(' ').next()?;
    let (address, port) = place.rsplit_once(':')?;
    let holder = holder_of(address.trim_matches(['[', ']']).parse().ok(), port.parse().ok()?)?;
    Some(format!("port {port} is in use by {holder}"))
}

fn holder_of(address: Option<IpAddr>, port: u16) -> Option<String> {
    let mut blocking = listeners().into_iter().filter(|listener| listener.blocks(address, port));
    Some(blocking.find_map(|listener| listener.holder())?.to_string())
}

/// A TCP socket that listens in the host's network.
#[derive(Debug)]
pub(crate) struct Listener {
    address: SocketAddr,
    pub inode: u64,
}

/// The process of a [`Listener`].
#[derive(Debug, Clone)]
pub(crate) struct Holder {
    name: String,
    pid: i32,
    pub cgroups: String,
}

/// Lists the listening sockets. The kernel prints them first, so reading stops before the connections, which can be very many.
pub(crate) fn listeners() -> Vec<Listener> {
    let files = ["tcp", "tcp6"].into_iter().filter_map(|table| File::open(format!("/proc/net/{table}")).ok());
    let of_file = |file| BufReader::new(file).lines().skip(1).map_while(|line| Listener::parse(&line.ok()?));
    files.flat_map(of_file).collect()
}

impl Listener {
    /// Parses a line of `/proc/net/tcp`, in which an address is written as 32-bit words in the machine's byte order.
    fn parse(line: &str) -> Option<Listener> {
        const LISTENING: &str = "0A";
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, local, _, LISTENING, _, _, _, _, _, inode, ..] = fields[..] else { return None };
        let (address, port) = local.split_once(':')?;
        let words = hex::decode(address).ok()?;
        let bytes = words.as_chunks().0.iter().flat_map(|word| u32::from_be_bytes(*word).to_ne_bytes());
        let address = ip_address(&Vec::from_iter(bytes))?.to_canonical();
        let port = u16::from_str_radix(port, 16).ok()?;
        Some(Listener { address: SocketAddr::new(address, port), inode: inode.parse().ok()? })
    }

    /// True if this listener keeps another socket from listening on this port and address. `None` means all addresses.
    pub fn blocks(&self, address: Option<IpAddr>, port: u16) -> bool {
        let own = self.address.ip();
        self.address.port() == port
            && (own.is_unspecified()
                || address.is_none_or(|address| address.is_unspecified() || address == own))
    }

    /// `None` if `/proc` does not show the process to this user.
    pub fn holder(&self) -> Option<Holder> {
        let holds = |process: &Process| {
            let is_it = |target| matches!(target, FDTarget::Socket(inode) if inode == self.inode);
            process
                .fd()
                .is_ok_and(|descriptors| descriptors.flatten().any(|descriptor| is_it(descriptor.target)))
        };
        let process = procfs::process::all_processes().ok()?.flatten().find(holds)?;
        let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", process.pid)).ok()?;
        Some(Holder { name: process.stat().ok()?.comm, pid: process.pid, cgroups })
    }
}

impl Holder {
    /// The kubelet's cgroup driver `systemd` writes the dashes of a uid as underscores.
    pub fn is_in_pod(&self, uid: &str) -> bool {
        self.cgroups.replace('_', "-").contains(&format!("pod{uid}"))
    }
}

impl std::fmt::Display for Holder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} (pid {})", self.name, self.pid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(address: Option<&str>, port: u16) -> PortClaim {
        PortClaim {
            component: "kube-apiserver",
            address: address.map(|a| a.parse().unwrap()),
            port,
            configured_by: "spec.api.port",
        }
    }

    #[test]
    fn taken_port_names_its_holder_on_loopback_and_on_every_address() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        for address in [None, Some("127.0.0.1")] {
            let error = check(&[claim(address, port)]).unwrap_err();
            let holder = error.holder.as_deref().unwrap();
            assert!(holder.ends_with(&format!("(pid {})", std::process::id())), "{holder}");
            assert!(error.to_string().ends_with("choose another port (spec.api.port)"), "{error}");
        }
        let own = format!("(pid {})", std::process::id());
        let refused = TcpListener::bind(("127.0.0.1", port)).unwrap_err();
        assert!(name_holder(refused, None, port).to_string().ends_with(&own));
        let line = |host| format!("Error: listen tcp {host}:{port}: bind: address already in use");
        assert!(conflict_in(&line("")).unwrap().ends_with(&own));
        assert_eq!(conflict_in(&line("127.0.0.2")), None);
        drop(listener);
        check(&[claim(None, port), claim(Some("127.0.0.1"), port)]).unwrap();
    }
}
