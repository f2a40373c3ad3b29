//! Free space on the disk of a store.

use rustix::fs::statvfs;
use rustix::process::geteuid;
use std::path::Path;

#[derive(Clone, Copy, Debug)]
pub struct Space {
    pub free: u64,
    /// Size of the disk.
    pub total: u64,
}

impl Space {
    /// The space on the disk of a directory. Returns `None` if the space cannot be determined. A full disk is then noticed only when
    /// a write fails.
    pub fn at(dir: &Path) -> Option<Space> {
        let space = statvfs(dir).ok()?;
        // Some file systems reserve blocks for root.
        let free = if geteuid().is_root() { space.f_bfree } else { space.f_bavail };
        let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
        Some(Space { free: bytes(free), total: bytes(space.f_blocks) })
    }
}
