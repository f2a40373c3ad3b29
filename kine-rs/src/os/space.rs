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
    /// Space on the disk of a directory; `None` if it can't be read: then the next write shows whether there is any.
    pub fn at(dir: &Path) -> Option<Space> {
        let space = statvfs(dir).ok()?;
        // Some file systems keep a part for root.
        let free = if geteuid().is_root() { space.f_bfree } else { space.f_bavail };
        let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
        Some(Space { free: bytes(free), total: bytes(space.f_blocks) })
    }
}
