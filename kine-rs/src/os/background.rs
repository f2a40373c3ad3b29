//! Writes and frees large files in the background, in parts small enough not to delay commits.

use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::fd::AsRawFd;
use std::time::Duration;

/// Bytes that `free` releases in one step, and the pause after each step.
const FREED_BYTES: u64 = 4 << 20;
const PAUSE: Duration = Duration::from_millis(2);

/// Waits until a part of a file, which was just written, is on its way to the disk. A thread that writes a lot calls this after
/// each small part. Otherwise a commit may have to wait until the file system has written all of its buffered data.
pub fn write_out(file: &File, from: u64, len: u64) -> io::Result<()> {
    let flags =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    sync_file_range(file, from, len, flags)
}

/// Makes the disk begin to write a part of a file, and doesn't wait for it.
pub fn begin_write_out(file: &File, from: u64, len: u64) -> io::Result<()> {
    sync_file_range(file, from, len, libc::SYNC_FILE_RANGE_WRITE)
}

/// Waits until the first `bytes` of a file are written, then drops them from the kernel's page cache to make room for later data.
pub fn uncache(file: &File, bytes: u64) -> io::Result<()> {
    let Some(bytes) = NonZeroU64::new(bytes) else { return Ok(()) };
    write_out(file, 0, bytes.get())?;
    // This is only advice to the kernel, so a failure does not matter.
    fadvise(file, 0, Some(bytes), Advice::DontNeed).ok();
    Ok(())
}

fn sync_file_range(file: &File, from: u64, len: u64, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the descriptor is open, and the other arguments are numbers.
    let status = unsafe {
        libc::sync_file_range(file.as_raw_fd(), from as libc::off64_t, len as libc::off64_t, flags)
    };
    match io::Error::last_os_error() {
        _ if status == 0 => Ok(()),
        // This kernel or file system does not support the call, which is only an optimisation.
        error if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EINVAL | libc::ESPIPE)) => Ok(()),
        error => Err(error),
    }
}

/// Frees the space of an unlinked file in small steps. Closing such a file would free all of it at once, which blocks commits for
/// 40 ms per 64 MiB.
pub fn free(file: &File) -> io::Result<()> {
    let mut bytes = file.metadata()?.len();
    while bytes > 0 {
        bytes = bytes.saturating_sub(FREED_BYTES);
        file.set_len(bytes)?;
        std::thread::sleep(PAUSE);
    }
    Ok(())
}
