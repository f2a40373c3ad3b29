//! Background threads: they have a lower priority for the processor and the disk than the threads that answer requests.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::time::Duration;

/// Nice value: the thread still gets about a tenth of a core that others want.
const NICE: i32 = 10;
/// Time that the thread runs at a stretch while others wait. A write passes through several threads, and each would wait for the
/// kernel's three milliseconds. Before Linux 6.12 this has no effect.
const SLICE: Duration = Duration::from_micros(100);
/// Best effort, the last of its levels. The idle class would never get to a disk that is always busy.
const IO_PRIORITY: libc::c_int = 2 << 13 | 7;
const IOPRIO_WHO_PROCESS: libc::c_int = 1;
/// Space freed at a time, and the pause after it.
const FREED_BYTES: u64 = 4 << 20;
const PAUSE: Duration = Duration::from_millis(2);

/// Lowers the priority of the calling thread, for good.
pub fn yield_to_others() {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_OTHER as u32,
        sched_flags: 0,
        sched_nice: NICE,
        sched_priority: 0,
        sched_runtime: SLICE.as_nanos() as u64,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the kernel reads as many bytes of the attributes as they say; 0 is the calling thread.
    let refused = unsafe {
        libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) != 0
            || libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, IO_PRIORITY) != 0
    };
    if refused {
        tracing::debug!(error = %io::Error::last_os_error(), "the priority of a thread could not be lowered");
    }
}

/// Waits until a part of a file, which was just written, is on its way to the disk. A thread that writes much calls this after each small
/// part: otherwise a commit may have to wait until the file system has written everything that it has gathered.
pub fn write_out(file: &File, from: u64, len: u64) -> io::Result<()> {
    let flags =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    sync_file_range(file, from, len, flags)
}

/// Makes the disk begin to write a part of a file, and doesn't wait for it.
pub fn begin_write_out(file: &File, from: u64, len: u64) -> io::Result<()> {
    sync_file_range(file, from, len, libc::SYNC_FILE_RANGE_WRITE)
}

fn sync_file_range(file: &File, from: u64, len: u64, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the descriptor is open, and the other arguments are numbers.
    let status = unsafe {
        libc::sync_file_range(file.as_raw_fd(), from as libc::off64_t, len as libc::off64_t, flags)
    };
    match io::Error::last_os_error() {
        _ if status == 0 => Ok(()),
        // This kernel or file system doesn't support it. Nothing depends on it.
        error if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EINVAL | libc::ESPIPE)) => Ok(()),
        error => Err(error),
    }
}

/// Frees the space of a file that has no name any more, part by part. When such a file is closed, the file system frees all of it at once:
/// 64 MiB take 40 ms, for which commits wait.
pub fn free(file: &File) -> io::Result<()> {
    let mut bytes = file.metadata()?.len();
    while bytes > 0 {
        bytes = bytes.saturating_sub(FREED_BYTES);
        file.set_len(bytes)?;
        std::thread::sleep(PAUSE);
    }
    Ok(())
}
