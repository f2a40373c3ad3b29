//! Removes the cgroups of pods. Also removes k0s's own cgroups, which remain if pods keep running after k0s has stopped.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use procfs::process::MountInfo;
use worker::host::mounts;
use worker::supervise::cgroup_prefix;

/// The cgroups that the kubelet creates for pods, one name for each cgroup driver. They are removed with everything below them.
const OF_PODS: [&str; 2] = ["kubepods", SLICE];
const SLICE: &str = "kubepods.slice";
/// The cgroup that the kubelet moves containerd to, and its parent. With systemd, these cgroups may belong to another containerd,
/// so they are kept if they are in use.
const OF_CONTAINERD: [&str; 2] = ["system.slice/containerd.service", "system.slice"];
/// A killed process stays in its cgroup until the kernel has freed its memory, which can take seconds on a busy machine.
const EMPTY_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Removes the components' cgroups, which remain if k0s is killed. Their names are derived from the state directory
/// `processes_dir`.
pub fn remove_components(processes_dir: &Path) -> io::Result<()> {
    let prefix = cgroup_prefix(processes_dir);
    hierarchies()?.iter().try_for_each(|hierarchy| remove_named(hierarchy, &prefix))
}

pub fn remove_pods() -> io::Result<()> {
    for hierarchy in hierarchies()? {
        for name in OF_PODS {
            remove(&hierarchy.join(name))?;
        }
        for name in OF_CONTAINERD {
            remove_if_unused(&hierarchy.join(name))?;
        }
    }
    stop_slice()
}

/// Stops the pods' systemd slice, which no longer has processes. With the kubelet's `systemd` driver, the cgroups are systemd
/// units. If they were only deleted, systemd would recreate them.
fn stop_slice() -> io::Result<()> {
    if !Path::new("/run/systemd/transient").join(SLICE).exists() {
        return Ok(());
    }
    let status = Command::new("systemctl").args(["stop", SLICE]).status()?;
    status
        .success()
        .then_some(())
        .ok_or_else(|| io::Error::other(format!("`systemctl stop {SLICE}` has failed")))
}

/// Removes the cgroup that OpenRC has made for a service. OpenRC leaves it behind if pods still run when the service stops.
pub fn remove_service(name: &str) -> io::Result<()> {
    hierarchies()?.iter().try_for_each(|hierarchy| remove_service_in(hierarchy, name))
}

fn remove_service_in(hierarchy: &Path, name: &str) -> io::Result<()> {
    // Try both names of the cgroup, because they differ between releases of OpenRC.
    [name, &format!("openrc.{name}")].iter().try_for_each(|name| remove_if_unused(&hierarchy.join(name)))
}

fn remove_if_unused(group: &Path) -> io::Result<()> {
    use ErrorKind::{DirectoryNotEmpty, NotFound, ResourceBusy};
    match fs::remove_dir(group) {
        Err(error) if matches!(error.kind(), NotFound | ResourceBusy | DirectoryNotEmpty) => Ok(()),
        removed => removed,
    }
}

/// Removes all cgroups below `group` whose name begins with `prefix`. It searches at every depth, because the parent of these
/// cgroups depends on where k0s was started.
fn remove_named(group: &Path, prefix: &str) -> io::Result<()> {
    for entry in fs::read_dir(group)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            remove(&entry.path())?;
        } else if entry.file_type()?.is_dir() {
            // The cgroups of other programs may disappear during the search.
            match remove_named(&entry.path(), prefix) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }
    Ok(())
}

/// Removes a cgroup, after the cgroups below it. Its files need no removal, because they disappear with it.
fn remove(group: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(group) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove(&entry.path())?;
        }
    }
    let deadline = Instant::now() + EMPTY_WITHIN;
    loop {
        match fs::remove_dir(group) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::ResourceBusy && Instant::now() < deadline => {
                std::thread::sleep(LOOK_EVERY)
            }
            Err(error) => {
                return Err(io::Error::new(
                    error.kind(),
                    format!("cannot remove {}: {error}", group.display()),
                ));
            }
        }
    }
}

/// Directories that control groups are mounted at.
fn hierarchies() -> io::Result<Vec<PathBuf>> {
    Ok(listed(mounts::read()?))
}

fn listed(mounts: Vec<MountInfo>) -> Vec<PathBuf> {
    let cgroups = mounts.into_iter().filter(|mount| ["cgroup", "cgroup2"].contains(&mount.fs_type.as_str()));
    cgroups.map(|mount| mount.mount_point).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_of_the_service_is_removed_and_others_stay() {
        let hierarchy = tempfile::tempdir().unwrap();
        let groups = ["k0sworker", "openrc.k0sworker", "openrc.sshd"].map(|name| hierarchy.path().join(name));
        groups.iter().try_for_each(fs::create_dir).unwrap();
        remove_service_in(hierarchy.path(), "k0sworker").unwrap();
        assert_eq!(groups.map(|group| group.exists()), [false, false, true]);
        remove_service_in(hierarchy.path(), "k0sworker").unwrap();
    }

    #[test]
    fn hierarchies_of_both_versions_are_found() {
        let mountinfo = "1 0 0:1 / /sys/fs/cgroup rw - tmpfs t rw\n2 1 0:2 / /sys/fs/cgroup/cpu rw - cgroup c rw,cpu\n\
                         3 1 0:3 / /sys/fs/cgroup/unified rw shared:3 - cgroup2 c rw\n";
        assert_eq!(
            listed(mounts::parse(mountinfo).unwrap()),
            ["/sys/fs/cgroup/cpu", "/sys/fs/cgroup/unified"].map(PathBuf::from)
        );
    }
}
