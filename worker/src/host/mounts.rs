//! Mount table of this machine, from `mountinfo`.
//!
//! `procfs` parses the lines. Invariant: every mount point is a real, unescaped path. Used alone, `procfs` would leave the
//! kernel's escapes in the path, and would reject the whole file if one path is not UTF-8.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::{fs, io};

use procfs::process::MountInfo;

/// The mount table of the calling thread, which may have a mount namespace of its own.
pub const MOUNTINFO: &str = "/proc/thread-self/mountinfo";

/// Returns all mounts in the kernel's order. If several mounts are on one path, the last is the visible one.
pub fn read() -> io::Result<Vec<MountInfo>> {
    parse(&String::from_utf8_lossy(&fs::read(MOUNTINFO)?))
}

pub fn parse(mountinfo: &str) -> io::Result<Vec<MountInfo>> {
    let mount = |line| {
        let mut mount = MountInfo::from_line(line).map_err(io::Error::other)?;
        mount.mount_point = unescaped(&mount.mount_point.to_string_lossy());
        Ok(mount)
    };
    mountinfo.lines().map(mount).collect()
}

/// The kernel writes blanks and backslashes as a backslash and three octal digits.
fn unescaped(field: &str) -> PathBuf {
    let mut bytes = Vec::new();
    let mut rest = field.as_bytes();
    while let [first, tail @ ..] = rest {
        let code =
            tail.get(..3).and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
        match code.filter(|_| *first == b'\\') {
            Some(byte) => {
                bytes.push(byte);
                rest = &tail[3..];
            }
            None => {
                bytes.push(*first);
                rest = tail;
            }
        }
    }
    OsString::from_vec(bytes).into()
}
