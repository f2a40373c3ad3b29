//! One cgroup per component, so that no descendant escapes, even if it changes its session or its parent.
//!
//! Only cgroup v2 with `cgroup.kill` (Linux 5.14) is used: one write kills every process in a group, including processes that are
//! forked during the write. cgroup v1 has no such file. With v1, and where the hierarchy is not writable, the process group
//! is used instead. No cgroup controller is enabled and no limit is set.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::process::MountInfo;
use rustix::process::Pid;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::host::mounts;

/// Pause between checks of a killed group that is not empty yet.
const POLL: Duration = Duration::from_millis(2);
/// A group's name includes this many bytes of the state directory's digest, to keep several nodes on one machine apart.
const NAME_DIGEST_BYTES: usize = 6;

/// The directory in which the cgroups of the components are created. It is below the cgroup of k0s itself.
#[derive(Debug)]
pub(super) struct Cgroups {
    parent: PathBuf,
    /// Prefix of the groups' names. It is derived from the state directory, so that the next start finds a group that was left behind.
    prefix: String,
}

impl Cgroups {
    /// # Errors
    /// A text that explains why cgroups cannot be used on this machine.
    pub fn find(state_dir: &Path) -> Result<Cgroups, String> {
        let own =
            fs::read_to_string("/proc/self/cgroup").map_err(|error| format!("/proc/self/cgroup: {error}"))?;
        let mounts = mounts::read().map_err(|error| format!("{}: {error}", mounts::MOUNTINFO))?;
        let parent = own_cgroup(&own, &mounts).ok_or("no cgroup v2 hierarchy is mounted")?;
        let cgroups = Cgroups { parent, prefix: cgroup_prefix(state_dir) };
        cgroups.probe()?;
        Ok(cgroups)
    }

    pub fn component(&self, name: &str) -> Cgroup {
        Cgroup { dir: self.parent.join(format!("{}-{name}", self.prefix)) }
    }

    fn probe(&self) -> Result<(), String> {
        let probe = Cgroup { dir: self.parent.join(format!("{}.probe", self.prefix)) };
        let usable = probe.open().map(|_procs| probe.dir.join("cgroup.kill").exists());
        // Try to remove the group even after a failed open, because its directory may have been created.
        let removed = probe.remove();
        match usable {
            Ok(true) => removed.map_err(|error| format!("{}: {error}", probe.dir.display())),
            Ok(false) => Err("the kernel has no cgroup.kill (Linux 5.14)".to_owned()),
            Err(error) => Err(format!("{}: {error}", probe.dir.display())),
        }
    }
}

/// First part of the names of a node's cgroups, derived from its state directory.
pub fn cgroup_prefix(state_dir: &Path) -> String {
    let digest = Sha256::digest(state_dir.as_os_str().as_encoded_bytes());
    format!("k0s-{}", hex::encode(&digest[..NAME_DIGEST_BYTES]))
}

/// Finds the directory of this process's own version 2 cgroup.
fn own_cgroup(proc_cgroup: &str, mounts: &[MountInfo]) -> Option<PathBuf> {
    let path = proc_cgroup.lines().find_map(|line| line.strip_prefix("0::"))?;
    mounts.iter().filter(|mount| mount.fs_type == "cgroup2").find_map(|mount| {
        let below = Path::new(path).strip_prefix(&mount.root).ok()?;
        Some(mount.mount_point.join(below))
    })
}

/// The cgroup of one component.
#[derive(Clone, Debug)]
pub(super) struct Cgroup {
    dir: PathBuf,
}

impl Cgroup {
    /// Refers to a group by the path that was recorded when it was created.
    pub fn at(dir: PathBuf) -> Cgroup {
        Cgroup { dir }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Creates the group if needed, and opens its `cgroup.procs`. A process that writes `0` to that file moves itself into the
    /// group.
    pub fn open(&self) -> io::Result<File> {
        match fs::create_dir(&self.dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        File::options().write(true).open(self.dir.join("cgroup.procs"))
    }

    /// Returns true if the process is in this group itself, and not in a child group.
    pub fn holds(&self, pid: Pid) -> io::Result<bool> {
        let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", pid.as_raw_pid()))?;
        let path = cgroups.lines().find_map(|line| line.strip_prefix("0::"));
        Ok(path.is_some_and(|path| Path::new(path).file_name() == self.dir.file_name()))
    }

    /// Sends SIGKILL to everything in the group.
    pub fn kill(&self) -> io::Result<()> {
        fs::write(self.dir.join("cgroup.kill"), "1")
    }

    /// Returns true if the group contains a process that has not ended. A group that does not exist is empty.
    pub fn is_populated(&self) -> io::Result<bool> {
        match fs::read_to_string(self.dir.join("cgroup.events")) {
            Ok(events) => Ok(events.lines().any(|line| line == "populated 1")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Kills everything in the group and waits until the group is empty. Returns false if it is not empty by `deadline`.
    pub async fn clear(&self, deadline: Instant) -> io::Result<bool> {
        while self.is_populated()? {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            self.kill()?;
            tokio::time::sleep(POLL).await;
        }
        Ok(true)
    }

    /// Removes the group if it is empty. If it is not empty, its processes keep running, and the next start uses the group again.
    pub fn discard(&self) {
        if let Err(error) = self.remove() {
            tracing::debug!(cgroup = %self.dir.display(), %error, "a cgroup is left behind");
        }
    }

    /// Removes the group. It is not an error if the group does not exist.
    fn remove(&self) -> io::Result<()> {
        match fs::remove_dir(&self.dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
        24 1 0:22 / /sys rw - sysfs sysfs rw\n\
        30 24 0:26 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
        31 24 0:27 /lxc/a /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw\n";

    fn own_cgroup(proc_cgroup: &str, mountinfo: &str) -> Option<PathBuf> {
        super::own_cgroup(proc_cgroup, &mounts::parse(mountinfo).unwrap())
    }

    #[test]
    fn own_cgroup_is_found_below_the_mounted_root() {
        let found = own_cgroup("4:memory:/x\n0::/lxc/a/system.slice/k0s.service\n", MOUNTS);
        assert_eq!(found, Some(PathBuf::from("/sys/fs/cgroup/system.slice/k0s.service")));
        assert_eq!(own_cgroup("0::/lxc/a\n", MOUNTS), Some(PathBuf::from("/sys/fs/cgroup")));
    }

    #[test]
    fn cgroup_outside_of_the_mount_or_version_1_alone_is_not_usable() {
        assert_eq!(own_cgroup("0::/elsewhere\n", MOUNTS), None);
        assert_eq!(own_cgroup("4:memory:/x\n", MOUNTS), None);
        assert_eq!(own_cgroup("0::/lxc/a\n", "24 1 0:22 / /sys rw - sysfs sysfs rw\n"), None);
    }
}
