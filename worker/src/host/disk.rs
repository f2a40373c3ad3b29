//! Reports a problem when a disk that k0s uses is read-only, full or nearly full. The check writes nothing to the disk.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{StatVfsMountFlags, statvfs};

use super::paths::Paths;
use super::problems::{Reporter, Severity};
use super::timed::Deadline;

const LOOK_EVERY: Duration = Duration::from_secs(10);
/// One round of checks exceeds this limit only if a disk does not answer.
const ROUND_WITHIN: Duration = Duration::from_secs(60);
const FULL_BYTES: u64 = 16 << 20;
const FULL_INODES: u64 = 100;
/// A disk is nearly full if its free space is below both this limit and a twentieth of its size.
const LOW_BYTES: u64 = 2 << 30;

pub async fn follow(paths: Paths) {
    let reporter = Reporter::new("disk");
    let directories: [PathBuf; 6] = [
        paths.data_dir.clone(),
        paths.database_dir(),
        paths.etcd_dir(),
        paths.containerd_dir(),
        paths.kubelet_dir(),
        paths.run_dir,
    ];
    loop {
        let _deadline = Deadline::new("the check of the disks", ROUND_WITHIN);
        match directories.iter().filter_map(|directory| Some((fault(directory)?, directory))).min() {
            Some(((severity, state, remedy), directory)) => {
                reporter.report(severity, format!("the disk of {} {state}", directory.display()), remedy)
            }
            None => reporter.resolve(),
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn fault(directory: &Path) -> Option<(Severity, &'static str, &'static str)> {
    let disk = statvfs(directory).ok()?;
    let size = disk.f_blocks * disk.f_frsize;
    let free = disk.f_bavail * disk.f_frsize;
    if disk.f_flag.contains(StatVfsMountFlags::RDONLY) {
        Some((
            Severity::NotReady,
            "is read-only",
            "look for disk errors with `dmesg`, and repair or replace the disk",
        ))
    } else if free < FULL_BYTES.min(size / 20) {
        Some((Severity::Error, "is full", "free some space"))
    } else if disk.f_favail < FULL_INODES.min(disk.f_files) {
        Some((Severity::Error, "has no free inodes", "delete some files"))
    } else {
        (free < LOW_BYTES.min(size / 20)).then_some((Severity::Warning, "is nearly full", "free some space"))
    }
}
