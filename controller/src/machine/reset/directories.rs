//! Deletes directories, but never the file systems that are mounted in them.
//!
//! Invariant: a directory that is on another mount than its parent is neither entered nor removed, because it may be a volume
//! with data. `mounts` should already have unmounted everything, but this module does not rely on that.

use std::ffi::{CStr, CString, OsStr};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, StatxFlags, openat, statx, unlinkat};
use rustix::io::Errno;
use rustix::path::Arg;

/// Removes a file, or a directory with everything in it. If `path` is a mount point or a symlink to a directory, that directory
/// is emptied and kept.
///
/// # Errors
/// Returns the first error. Everything else is still removed.
pub fn remove(path: &Path) -> io::Result<()> {
    match open(CWD, path, OFlags::empty()) {
        Ok(directory) => empty(directory, path, None)?,
        // The path is a file, or a dangling symlink.
        Err(Errno::NOTDIR | Errno::NOENT) => return done(unlinkat(CWD, path, AtFlags::empty()), path),
        Err(errno) => return Err(failed(errno, path)),
    }
    match unlinkat(CWD, path, AtFlags::REMOVEDIR) {
        Err(Errno::BUSY | Errno::NOTDIR) => Ok(()),
        removed => done(removed, path),
    }
}

/// Like [`remove`] for a directory, but removes the file `last` only after everything else has been removed.
pub fn remove_with_last(path: &Path, last: &Path) -> io::Result<()> {
    let directory = open(CWD, path, OFlags::empty()).map_err(|errno| failed(errno, path))?;
    empty(directory, path, last.file_name())?;
    remove(path)
}

/// True if the path is a directory on another mount than its parent.
pub(super) fn is_mount_point(path: &Path) -> bool {
    let mount = |path: &Path| open(CWD, path, OFlags::empty()).and_then(|directory| mount_of(&directory));
    matches!((mount(path), mount(atomic_file::directory_of(path))), (Ok(own), Ok(parent)) if own != parent)
}

/// Removes everything in a directory except for the entry `kept`.
fn empty(directory: OwnedFd, path: &Path, kept: Option<&OsStr>) -> io::Result<()> {
    let names = names(&directory).map_err(|errno| failed(errno, path))?;
    let mut result = Ok(());
    for name in names.into_iter().filter(|name| Some(OsStr::from_bytes(name.to_bytes())) != kept) {
        let removed = remove_entry(&directory, &name, &path.join(OsStr::from_bytes(name.to_bytes())));
        result = result.and(removed);
    }
    result
}

fn remove_entry(parent: &OwnedFd, name: &CStr, path: &Path) -> io::Result<()> {
    match unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => {}
        removed => return done(removed, path),
    }
    let directory = open(parent, name, OFlags::NOFOLLOW).map_err(|errno| failed(errno, path))?;
    let is_mounted = mount_of(&directory).and_then(|own| Ok(own != mount_of(parent)?));
    if is_mounted.map_err(|errno| failed(errno, path))? {
        let reason = format!("{}: something is mounted there, unmount it first", path.display());
        return Err(io::Error::new(ErrorKind::ResourceBusy, reason));
    }
    empty(directory, path, None)?;
    done(unlinkat(parent, name, AtFlags::REMOVEDIR), path)
}

fn open(parent: impl AsFd, name: impl Arg, more: OFlags) -> Result<OwnedFd, Errno> {
    openat(parent, name, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC | more, Mode::empty())
}

fn names(directory: &OwnedFd) -> Result<Vec<CString>, Errno> {
    let names = Dir::read_from(directory)?.map(|entry| Ok(entry?.file_name().to_owned()));
    names.filter(|name| !name.as_ref().is_ok_and(|name| [c".", c".."].contains(&name.as_c_str()))).collect()
}

/// Identifies the mount that a directory is on. Kernels before 5.8 report only the device.
fn mount_of(directory: &OwnedFd) -> Result<(u64, u32, u32), Errno> {
    let found = statx(directory, c"", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?;
    Ok(match StatxFlags::from_bits_retain(found.stx_mask).contains(StatxFlags::MNT_ID) {
        // Ignore the device here, because a btrfs subvolume has its own device number without being a mount.
        true => (found.stx_mnt_id, 0, 0),
        false => (0, found.stx_dev_major, found.stx_dev_minor),
    })
}

fn done(removed: Result<(), Errno>, path: &Path) -> io::Result<()> {
    match removed {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(errno) => Err(failed(errno, path)),
    }
}

fn failed(errno: Errno, path: &Path) -> io::Error {
    let error = io::Error::from(errno);
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::super::apart;
    use super::*;

    #[test]
    fn linked_directory_is_emptied_and_links_in_it_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        fs::create_dir_all(at("real/a/b")).unwrap();
        fs::create_dir(at("own")).unwrap();
        fs::write(at("own/file"), "").unwrap();
        fs::write(at("real/a/file"), "").unwrap();
        symlink(at("own"), at("real/a/to-own")).unwrap();
        symlink(at("real"), at("link")).unwrap();
        remove(&at("link")).unwrap();
        assert_eq!(fs::read_dir(at("link")).unwrap().count(), 0);
        assert!(at("own/file").exists());
        for path in ["real", "own/file", "own", "link", "missing"] {
            remove(&at(path)).unwrap();
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn mounts_in_a_directory_stay_and_everything_else_is_removed() {
        apart::run("mounts_in_a_directory_stay_and_everything_else_is_removed", || {
            let dir = tempfile::tempdir().unwrap();
            let at = |path: &str| dir.path().join(path);
            for directory in ["volume", "data/a", "data/pods/volume", "data/z"] {
                fs::create_dir_all(at(directory)).unwrap();
            }
            fs::write(at("volume/precious"), "").unwrap();
            // The bind mount is on the same device, as a `hostPath` volume is.
            rustix::mount::mount_bind(at("volume"), at("data/pods/volume")).unwrap();
            let error = remove(&at("data")).unwrap_err().to_string();
            assert!(error.contains("data/pods/volume: something is mounted there"), "{error}");
            assert!(at("volume/precious").exists());
            assert!(!at("data/a").exists() && !at("data/z").exists());

            // If the directory itself is a mount point, it is emptied and kept.
            remove(&at("data/pods/volume")).unwrap();
            assert!(at("volume").exists() && !at("volume/precious").exists());
            rustix::mount::unmount(at("data/pods/volume"), rustix::mount::UnmountFlags::empty()).unwrap();
        });
    }
}
