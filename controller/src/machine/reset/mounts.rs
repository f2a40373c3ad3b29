//! Unmounts what a node has mounted: volumes, root file systems of containers, network namespaces.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use procfs::process::MountInfo;
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use worker::host::mounts;

#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error("cannot list the mounts of this machine")]
    List(#[source] io::Error),
    #[error("cannot unmount {path}")]
    Unmount { path: PathBuf, source: io::Error },
    #[error("{0} stays mounted: the mount belongs to the host or container in which this machine runs")]
    Locked(PathBuf),
}

/// Unmounts everything below `directories`, but not the directories themselves, which may be the user's mounts.
pub fn remove_below(directories: &[&Path]) -> Result<(), MountError> {
    // Several mounts may be stacked on one path. Each round removes at least one of them.
    let mut before = Vec::new();
    loop {
        let mounts = below(directories).map_err(MountError::List)?;
        let Some(first) = mounts.first() else { return Ok(()) };
        if mounts == before {
            return Err(MountError::Locked(first.clone()));
        }
        for path in &mounts {
            remove(path)?;
        }
        before = mounts;
    }
}

/// Unmounts one path. A mount that is in use is detached now, and the kernel cleans it up later.
pub fn remove(path: &Path) -> Result<(), MountError> {
    let removed = match unmount(path, UnmountFlags::NOFOLLOW) {
        Err(Errno::BUSY) => unmount(path, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH),
        removed => removed,
    };
    match removed {
        // These errors mean that the mount has already disappeared with its parent mount.
        Ok(()) | Err(Errno::INVAL | Errno::NOENT) => Ok(()),
        Err(errno) => Err(MountError::Unmount { path: path.to_owned(), source: errno.into() }),
    }
}

/// Returns the mounts below `directories`, newest first, because a later mount may be inside an earlier one.
pub fn below(directories: &[&Path]) -> io::Result<Vec<PathBuf>> {
    // The kernel lists mounts by their real paths, and a directory's path may contain symlinks.
    let real = directories.iter().map(|path| fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf()));
    Ok(listed_below(mounts::read()?, &real.collect::<Vec<_>>()))
}

fn listed_below(mounts: Vec<MountInfo>, directories: &[PathBuf]) -> Vec<PathBuf> {
    let mounts = mounts.into_iter().map(|mount| mount.mount_point);
    let is_below = |mount: &PathBuf| directories.iter().any(|dir| mount.starts_with(dir) && mount != dir);
    let mut below: Vec<PathBuf> = mounts.filter(is_below).collect();
    below.reverse();
    below
}

#[cfg(test)]
mod tests {
    use super::super::apart;
    use super::*;

    #[test]
    fn mounts_below_a_directory_come_innermost_first() {
        let mountinfo = "1 0 8:1 / / rw - ext4 a rw\n2 1 8:2 / /d rw - ext4 b rw\n3 2 0:5 / /d/a\\040b rw - tmpfs t rw\n\
                         4 3 0:6 / /d/a\\040b/c rw - tmpfs t rw\n5 1 0:7 / /data rw - tmpfs t rw\n";
        let expected = [Path::new("/d/a b/c"), Path::new("/d/a b")];
        assert_eq!(listed_below(mounts::parse(mountinfo).unwrap(), &["/d".into()]), expected);
    }

    #[test]
    fn mounts_are_found_through_a_link() {
        apart::run("mounts_are_found_through_a_link", || {
            let dir = tempfile::tempdir().unwrap();
            let at = |path: &str| dir.path().join(path);
            fs::create_dir_all(at("real/k0s/kubelet/volume")).unwrap();
            std::os::unix::fs::symlink(at("real/k0s"), at("k0s")).unwrap();
            // The first mount is covered by the second.
            for _ in 0..2 {
                rustix::mount::mount_bind(dir.path(), at("real/k0s/kubelet/volume")).unwrap();
            }
            remove_below(&[&at("k0s/kubelet")]).unwrap();
            assert_eq!(fs::read_dir(at("real/k0s/kubelet/volume")).unwrap().count(), 0);
        });
    }
}
