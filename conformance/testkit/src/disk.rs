//! A disk whose power can be cut. All unsynced data is then lost, as on a machine that loses its power.
//!
//! The disk is an ext4 file system in an image file. On request, Linux shuts it down without writing anything more. Needs root.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};
use rustix::process::{Pid, Signal};
use tempfile::TempPath;

use crate::dir::Dir;
use crate::process::send;
use crate::requirement;

const BYTES: u64 = 512 << 20;
/// The ioctl `EXT4_IOC_SHUTDOWN`, and its flag for shutting down without flushing the journal.
const SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);
const WITHOUT_JOURNAL: u32 = 2;
/// Time limit for the disk to become unused. Processes that were killed keep their files open for a moment.
const IN_USE_MAX: Duration = Duration::from_secs(30);

pub struct Disk {
    image: TempPath,
    at: PathBuf,
}

/// True if this machine can have a [`Disk`]. Otherwise the test is reported as not run, with the error of the mount.
pub fn is_possible(test: &str) -> bool {
    if !requirement::is_root(test) {
        return false;
    }
    let dir = Dir::new();
    let Err(error) = Disk::mount(dir.path()) else { return true };
    requirement::is_met(false, &format!("ext4 and loop devices: {error:#}"), test)
}

impl Disk {
    /// Mounts an empty disk at a directory. The disk is removed when the returned value is dropped.
    ///
    /// # Errors
    /// When the machine has no ext4 or no free loop device, or the caller may not mount.
    pub fn mount(at: &Path) -> Result<Disk> {
        let image = tempfile::Builder::new().prefix("k0s-disk-").tempfile().context("a file for the disk")?;
        image.as_file().set_len(BYTES).context("the size of the disk")?;
        let image = image.into_temp_path();
        run("mkfs.ext4", [OsStr::new("-q"), OsStr::new("-F"), image.as_os_str()])?;
        plug_in(&image, at)?;
        Ok(Disk { image, at: at.to_owned() })
    }

    /// Cuts the power: no further write reaches the disk, and unsynced data is lost. The processes in `users` are suspended first,
    /// because Linux may report success for a sync whose data is lost. After a real power cut, no process would be running to act on
    /// such a false report.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn cut_power(&self, users: impl IntoIterator<Item = u32>) -> Result<()> {
        let root = File::open(&self.at).context("the disk's directory")?;
        for process in users.into_iter().filter_map(|id| Pid::from_raw(id as i32)) {
            send(process, Signal::STOP).context("SIGSTOP")?;
        }
        // SAFETY: the kernel reads a `u32` for this operation.
        unsafe { ioctl(&root, Setter::<SHUTDOWN, u32>::new(WITHOUT_JOURNAL)) }.context("shut the disk down")
    }

    /// Makes every write to the disk hang, until the returned value is dropped.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn freeze(&self) -> Result<Frozen> {
        run("fsfreeze", [OsStr::new("--freeze"), self.at.as_os_str()]).map(|()| Frozen(self.at.clone()))
    }

    /// Mounts the disk again after its power was cut. All processes that used it must have been killed.
    ///
    /// # Errors
    /// When a process still uses the disk, or it can't be mounted.
    pub fn restore_power(&self) -> Result<()> {
        self.unplug()?;
        // If another test has created a mount namespace while the disk was mounted, that namespace keeps the dead file system alive.
        // Mounting the same disk image would return that dead file system, so mount a copy of the disk image.
        let copy = self.image.with_extension("copy");
        run("cp", [OsStr::new("--sparse=always"), self.image.as_os_str(), copy.as_os_str()])?;
        std::fs::rename(&copy, &self.image).context("replace the disk's file")?;
        plug_in(&self.image, &self.at)
    }

    fn unplug(&self) -> Result<()> {
        let deadline = Instant::now() + IN_USE_MAX;
        while let Err(error) = run("umount", [self.at.as_os_str()]) {
            if Instant::now() > deadline {
                return Err(error);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }
}

/// Keeps a disk frozen. Drop it before the processes that use the disk, which can't be killed while they wait for a write.
pub struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        if let Err(error) = run("fsfreeze", [OsStr::new("--unfreeze"), self.0.as_os_str()]) {
            eprintln!("{}: {error:#}", self.0.display());
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Err(error) = self.unplug() {
            eprintln!("{}: {error:#}", self.at.display());
        }
    }
}

/// Fills the disk that holds `dir` until `left` bytes are free. Removing the returned file frees the space again.
///
/// # Panics
/// When the file can't be made.
pub fn fill(dir: &Path, left: u64) -> PathBuf {
    let path = dir.join("ballast");
    let file = File::options().create(true).append(true).open(&path).expect("a disk has space for a name");
    let free = || statvfs(dir).map(|space| space.f_bfree * space.f_frsize).expect("a mounted disk");
    // The file system keeps some space for itself, so fill the last part in small steps.
    let mut step = free().saturating_sub(left);
    while step >= 4096 {
        let length = file.metadata().expect("an open file").len();
        if fallocate(&file, FallocateFlags::empty(), length, step).is_err() {
            file.set_len(length).expect("a file can shrink");
            step /= 2;
        }
        step = step.min(free().saturating_sub(left));
    }
    path
}

fn plug_in(image: &Path, at: &Path) -> Result<()> {
    run("mount", [OsStr::new("-oloop"), image.as_os_str(), at.as_os_str()])
}

fn run<'a>(program: &str, arguments: impl IntoIterator<Item = &'a OsStr>) -> Result<()> {
    let output = Command::new(program).args(arguments).output().with_context(|| format!("run {program}"))?;
    if !output.status.success() {
        bail!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}
