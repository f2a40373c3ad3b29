//! Finds faults of the machine that can be detected without the API: in its firewall, its routes, its file system, and the programs that its
//! settings name.

use std::path::PathBuf;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use tower::BoxError;

use super::diagnosis::{LOCAL_DISK, ROOT_NOT_MOUNTED, Reason, failed, waiting};
use crate::host::firewall::{self, Firewall};
use crate::host::routes;
use crate::role::Config;
use crate::role::containerd::named_programs::Settings;
use crate::role::failures::Failures;
use crate::status::problems::{Reporter, Severity};

/// Listing the firewall rules is expensive if there are many, so they are listed only at this interval unless a fault is suspected.
const FIREWALL_EVERY: Duration = Duration::from_secs(300);
const FIREWALL_GAP: Duration = Duration::from_secs(8);
const FIREWALL_WITHIN: Duration = Duration::from_secs(10);
const OVERLAY_MAGIC: u64 = 0x794c_7630;
const NFS_MAGIC: u64 = 0x6969;

pub(super) struct Host<'a> {
    config: &'a Config,
    /// The TCP ports that other machines and pods connect to.
    pub ports: Vec<u16>,
    /// When the firewall was read, and whether it dropped anything.
    last: Option<(Instant, bool)>,
    firewall: Reporter,
    networks: Reporter,
    programs: Reporter,
    firewall_failures: Failures,
}

impl<'a> Host<'a> {
    pub fn new(config: &'a Config) -> Host<'a> {
        Host {
            config,
            ports: Vec::new(),
            last: None,
            firewall: Reporter::new("firewall"),
            networks: Reporter::new("networks"),
            programs: Reporter::new("programs"),
            firewall_failures: Failures::new("read the rules of the firewall"),
        }
    }

    pub fn compare_routes(&self, pods: &[String], services: &[String]) {
        self.networks.show(Severity::Warning, routes::overlap(pods, services), routes::REMEDY);
    }

    pub async fn read_firewall(&mut self, has_reason: bool) {
        if self.last.is_some_and(|(at, dropped)| {
            at.elapsed() < if has_reason || dropped { FIREWALL_GAP } else { FIREWALL_EVERY }
        }) {
            return;
        }
        let data_dir = self.config.paths.data_dir.clone();
        let read = async {
            Ok::<_, BoxError>(
                timeout(FIREWALL_WITHIN, spawn_blocking(move || Firewall::read(&data_dir))).await??,
            )
        };
        let Some(rules) = self.firewall_failures.note(read.await) else { return };
        let dropped = rules.drops(&self.ports, true);
        self.last = Some((Instant::now(), dropped.is_some()));
        self.firewall.show(Severity::Warning, dropped, firewall::REMEDY);
    }

    /// Fails if this sandbox error is caused by the file system of the data directory. The type of the file system alone is not a
    /// fault, because containerd can use any file system if another snapshotter is configured.
    pub fn check_file_system(&self, sandbox_error: &str) -> Result<(), Reason> {
        if self.config.own_runtime.is_some() || !sandbox_error.contains(ROOT_NOT_MOUNTED) {
            return Ok(());
        }
        let directory = self.config.paths.containerd_dir();
        let kind = match rustix::fs::statfs(&directory).map(|found| found.f_type as u64) {
            Ok(OVERLAY_MAGIC) => "overlay",
            Ok(NFS_MAGIC) => "NFS",
            _ => return Ok(()),
        };
        Err(failed(
            format!("no pod can start: {} is on an {kind} file system", directory.display()),
            LOCAL_DISK,
        ))
    }

    /// Checks for missing programs, and fails if every pod needs one of them. `search_path` is containerd's PATH.
    pub fn find_programs(&self, search_path: &[PathBuf]) -> Result<(), Reason> {
        const REMEDY: &str = "install the missing program, or correct the file that names it";
        if self.config.own_runtime.is_some() {
            return Ok(());
        }
        let settings = Settings::read();
        let (mut of_all, mut of_some): (Vec<_>, Vec<_>) =
            settings.missing_runtimes(search_path).into_iter().partition(|missing| missing.stops_all_pods);
        self.programs.show(Severity::Warning, of_some.pop().map(|missing| missing.message), REMEDY);
        let plugin = |message| {
            waiting(
                format!("no pod can start: {message}"),
                "delete the network provider's pod on this node, so that the CNI plugins are installed again",
            )
        };
        let runtime =
            of_all.pop().map(|missing| failed(format!("no pod can start: {}", missing.message), REMEDY));
        runtime.or_else(|| settings.missing_plugin().map(plugin)).map_or(Ok(()), Err)
    }
}
