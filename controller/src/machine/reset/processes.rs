//! Kills every process that a node has left behind: components, containerd shims, and their containers.
//!
//! Invariant: a process is killed only if it was started with this node's environment, has its root file system in a container
//! of this node, or descends from such a process. Processes of another k0s on the same machine are left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use procfs::FromRead;
use procfs::process::Stat;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use worker::host::paths::{self, Paths};
use worker::supervise::MANAGED;

/// Time that the kernel is given to end killed processes.
const GONE_WITHIN: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    #[error("cannot list the processes of this machine")]
    List(#[source] io::Error),
    #[error("processes did not exit after SIGKILL: {}", .0.join(", "))]
    Unkillable(Vec<String>),
}

/// Kills the node's processes repeatedly until none is left, because a process may fork while it is being killed.
///
/// The root file systems of the node's containers are mounted below `run_trees`.
pub fn end_all(paths: &Paths, run_trees: &[PathBuf]) -> Result<(), ProcessError> {
    let deadline = Instant::now() + GONE_WITHIN;
    loop {
        let left = of_node(paths, run_trees).map_err(ProcessError::List)?;
        if left.is_empty() {
            return Ok(());
        }
        if Instant::now() > deadline {
            let name = |pid| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            let shown = |pid| format!("{} (pid {pid})", name(pid).trim());
            return Err(ProcessError::Unkillable(
                left.into_iter().map(|process| shown(process.pid)).collect(),
            ));
        }
        left.into_iter().for_each(Process::kill);
        std::thread::sleep(POLL);
    }
}

/// Returns true if [`end_all`] may have something to kill.
pub fn any_runs(paths: &Paths, run_trees: &[PathBuf]) -> bool {
    !of_node(paths, run_trees).is_ok_and(|processes| processes.is_empty())
}

/// Identifies a process without holding a pidfd, because a machine can have more processes than k0s may have open files.
#[derive(Debug, Clone, Copy)]
struct Process {
    pid: i32,
    parent: i32,
    start_ticks: u64,
}

impl Process {
    /// Returns `None` for a process that has exited, including a zombie.
    fn read(pid: i32) -> Option<Process> {
        let stat = Stat::from_file(format!("/proc/{pid}/stat")).ok()?;
        (!matches!(stat.state, 'Z' | 'X')).then_some(Process {
            pid,
            parent: stat.ppid,
            start_ticks: stat.starttime,
        })
    }

    /// Kills the process. The process's start time is checked while the pidfd is open, so the signal cannot hit a later process
    /// with the same pid.
    fn kill(self) {
        if let Some(Ok(pidfd)) = Pid::from_raw(self.pid).map(|pid| pidfd_open(pid, PidfdFlags::empty()))
            && Process::read(self.pid).is_some_and(|now| now.start_ticks == self.start_ticks)
        {
            // The process may have exited in the meantime.
            pidfd_send_signal(pidfd, Signal::KILL).ok();
        }
    }
}

fn of_node(paths: &Paths, run_trees: &[PathBuf]) -> io::Result<Vec<Process>> {
    let own = rustix::process::getpid().as_raw_pid();
    let mut all = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let pid = entry?.file_name().to_str().and_then(|name| name.parse().ok());
        all.extend(pid.filter(|pid| *pid != own).and_then(Process::read));
    }
    let parents: BTreeMap<i32, i32> = all.iter().map(|process| (process.pid, process.parent)).collect();
    let containers = container_devices(run_trees)?;
    let started_here = parents.keys().copied().filter(|pid| is_of_node(*pid, paths, &containers)).collect();
    let members = with_descendants(started_here, &parents);
    Ok(all.into_iter().filter(|process| members.contains(&process.pid)).collect())
}

fn is_of_node(pid: i32, paths: &Paths, containers: &BTreeSet<u64>) -> bool {
    let proc = format!("/proc/{pid}");
    let environment = fs::read(format!("{proc}/environ")).unwrap_or_default();
    let root = fs::metadata(format!("{proc}/root/")).map(|root| root.dev());
    has_environment(&environment, &paths.staged_bin_dir())
        || root.is_ok_and(|root| containers.contains(&root))
}

/// Returns true if the environment is that of a component or of one of its descendants. They all have `<data>/bin` in PATH.
/// That directory need not be the first entry, because containerd prepends a directory of its own.
fn has_environment(environment: &[u8], bin_dir: &Path) -> bool {
    let managed = format!("{}={}", MANAGED.0, MANAGED.1);
    let variables = || environment.split(|byte| *byte == 0);
    // k0s may have been started with another path to the same directory.
    let is_bin_dir = |path: &Path| path == bin_dir || paths::same_file(path, bin_dir);
    let has_bin_dir = |path: &[u8]| {
        path.split(|byte| *byte == b':').any(|path| is_bin_dir(OsStr::from_bytes(path).as_ref()))
    };
    variables().any(|found| found == managed.as_bytes())
        && variables().filter_map(|found| found.strip_prefix(b"PATH=")).any(has_bin_dir)
}

/// Device numbers of the containers' root file systems, which are mounted below the run directory.
fn container_devices(run_trees: &[PathBuf]) -> io::Result<BTreeSet<u64>> {
    let host = fs::metadata("/")?.dev();
    let mounts = super::mounts::below(&run_trees.iter().map(PathBuf::as_path).collect::<Vec<_>>())?;
    let devices =
        mounts.iter().filter(|mount| mount.ends_with("rootfs")).filter_map(|mount| fs::metadata(mount).ok());
    Ok(devices.map(|root| root.dev()).filter(|device| *device != host).collect())
}

fn with_descendants(mut members: BTreeSet<i32>, parents: &BTreeMap<i32, i32>) -> BTreeSet<i32> {
    loop {
        let children = parents.iter().filter(|(_, parent)| members.contains(parent)).map(|(child, _)| *child);
        let all: BTreeSet<i32> = members.iter().copied().chain(children).collect();
        if all.len() == members.len() {
            return all;
        }
        members = all;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_recognised_by_environment_and_by_descent() {
        let bin = Path::new("/d/bin");
        assert!(has_environment(b"_K0S_MANAGED=yes\0PATH=/d/bin:/bin\0", bin));
        assert!(has_environment(b"PATH=/opt/containerd/bin:/d/bin\0_K0S_MANAGED=yes\0", bin), "a shim");
        assert!(!has_environment(b"_K0S_MANAGED=yes\0PATH=/d/bin2:/bin\0", bin), "another k0s");
        assert!(!has_environment(b"PATH=/d/bin:/bin\0", bin), "a user's shell");

        let parents = [(1, 0), (2, 1), (5, 9), (9, 2), (7, 1)];
        assert_eq!(with_descendants([2].into(), &parents.into()), [2, 5, 9].into());
    }
}
