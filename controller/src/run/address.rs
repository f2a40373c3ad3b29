//! Notices that a controller has lost the address that it started with, for example after a new DHCP lease.
//!
//! The address is in the controller's certificates, in the service `kubernetes` and in the datastore's member list. k0s updates all
//! three at startup. So the controller restarts if its configuration names no address and the machine has a new address.

use std::ffi::OsString;
use std::io;
use std::net::IpAddr;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use worker::host::causes::with_causes;
use worker::host::logs;
use worker::status::problems::{Reporter, Severity};

use super::ControllerOptions;
use crate::config::{self, ClusterSpec, HostAddresses, Overrides, Source, StorageType};
use crate::os::failure_log::FailureLog;

const LOOK_EVERY: Duration = Duration::from_secs(10);
/// An address counts as lost when it is missing in this many checks in a row. An interface that only restarts gets its address
/// back sooner.
const LOOKS_MISSING_MAX: u32 = 3;

/// Completes with the machine's new address when the old one is lost and a restart would fix that.
pub(super) async fn changed(options: &ControllerOptions) -> IpAddr {
    let reporter = Reporter::new("address");
    // Ignore a configured address that the machine never had. It belongs to a router that does NAT.
    let own = |address: &(_, IpAddr)| options.host.addresses.contains(&address.1);
    let used: Vec<_> = addresses(&options.config.spec).into_iter().filter(own).collect();
    let started_without = options.config.spec.api.address.is_loopback();
    let mut looks_missing = 0;
    let mut detections = FailureLog::new("cannot list this machine's addresses");
    let mut loads = FailureLog::new("cannot restart k0s with this machine's new address");
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let Some(host) = detections.note(HostAddresses::detect().map_err(|error| with_causes(&error))) else {
            continue;
        };
        let lost = used.iter().find(|(_, address)| !host.addresses.contains(address));
        let has_first = started_without && options.host.address.is_loopback() && !host.address.is_loopback();
        if lost.is_none() && !has_first {
            looks_missing = 0;
            reporter.resolve();
            continue;
        }
        looks_missing += 1;
        if looks_missing < LOOKS_MISSING_MAX {
            continue;
        }
        if options.node_address.is_none() && loads.note(a_start_finds_addresses(options, &host)) == Some(true)
        {
            return host.address;
        }
        if let Some((field, address)) = lost {
            let field = if options.node_address == Some(*address) { "--node-ip" } else { field };
            let remedy = format!("restore that address, or set {field} to the new address and restart k0s");
            reporter.report(
                Severity::NotReady,
                format!("this machine no longer has the address {address}"),
                remedy,
            );
        }
    }
}

fn addresses(spec: &ClusterSpec) -> Vec<(&'static str, IpAddr)> {
    let peer = spec.storage.etcd.peer_address.parse().ok().filter(|_| spec.storage.is_managed_etcd());
    let peer = peer.map(|address| ("spec.storage.etcd.peerAddress", address));
    std::iter::once(("spec.api.address", spec.api.address)).chain(peer).collect()
}

fn a_start_finds_addresses(options: &ControllerOptions, host: &HostAddresses) -> Result<bool, String> {
    let Some(file) = options.config_file.as_deref().filter(|_| options.is_repeatable) else {
        return Ok(false);
    };
    let source = Source::from_flag(Some(file).filter(|file| file.as_os_str() != config::DEFAULT_FILE));
    let default_storage =
        if options.config.spec.storage.is_managed_etcd() { StorageType::Etcd } else { StorageType::Kine };
    let overrides = Overrides { storage: None, default_storage, data_dir: &options.paths.data_dir };
    let loaded =
        config::LoadedConfig::load(&source, &overrides, host).map_err(|error| with_causes(&error))?;
    Ok(addresses(&loaded.config.spec).iter().all(|(_, address)| host.addresses.contains(address)))
}

/// Replaces this process by a new start with the same arguments. Returns only if that fails.
pub(super) fn start_again() -> io::Error {
    logs::flush();
    // Prefer the binary's path, because it becomes the name of the process. But an upgrade may have replaced that file.
    let program =
        std::env::current_exe().ok().filter(|file| file.exists()).unwrap_or_else(|| "/proc/self/exe".into());
    let mut arguments = std::env::args_os();
    Command::new(program)
        .arg0(arguments.next().unwrap_or_else(|| OsString::from("k0s")))
        .args(arguments)
        .exec()
}
