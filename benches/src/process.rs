//! The kernel's figures about a running server: CPU time, memory, bytes written.
//!
//! CPU time comes from the process's CPU clock, in nanoseconds. `/proc/<pid>/stat` counts in ticks of 10 ms, which is too coarse
//! for an idle server. Memory comes from `/proc/<pid>/smaps_rollup` and `status`.
//!
//! Written bytes are counted on the block device that holds the process's working directory. So nothing else may write to that
//! device during a measurement. `write_bytes` of `/proc/<pid>/io` is too high: it counts a whole folio (several pages) whenever
//! a part of the folio is written. For a log, that is up to three times the bytes that the device receives.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub struct Process {
    pub pid: u32,
}

#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    #[error("cannot read {path}")]
    Read { path: String, source: io::Error },
    #[error("cannot write {path}")]
    Write { path: String, source: io::Error },
    #[error("{path} has no {field}")]
    Missing { path: String, field: &'static str },
    #[error("cannot read the CPU clock of process {pid}")]
    Clock { pid: u32, source: io::Error },
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    pub cpu: Duration,
    pub written_bytes: u64,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Memory {
    pub rss_bytes: u64,
    pub anonymous_bytes: u64,
}

impl Process {
    pub fn usage(self) -> Result<Usage, ProcessError> {
        Ok(Usage { cpu: self.cpu()?, written_bytes: self.device_written_bytes()? })
    }

    fn device_written_bytes(self) -> Result<u64, ProcessError> {
        /// Position of the count of written sectors in a block device's `stat` file, from zero. See Linux's Documentation/block/stat.rst.
        const SECTORS_WRITTEN: usize = 6;
        const SECTOR_BYTES: u64 = 512;
        let path = format!("/proc/{}/cwd", self.pid);
        let device = fs::metadata(&path).map_err(|source| ProcessError::Read { path, source })?.dev();
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        if major == 0 {
            // Several file systems, such as btrfs and tmpfs, don't say which block device stores them.
            return self.charged_written_bytes();
        }
        let path = format!("/sys/dev/block/{major}:{minor}/stat");
        let text =
            fs::read_to_string(&path).map_err(|source| ProcessError::Read { path: path.clone(), source })?;
        let sectors =
            text.split_whitespace().nth(SECTORS_WRITTEN).and_then(|number| number.parse::<u64>().ok());
        sectors
            .map(|sectors| sectors * SECTOR_BYTES)
            .ok_or(ProcessError::Missing { path, field: "sectors written" })
    }

    /// Written bytes that the kernel has charged to this process alone. Use this if other processes write to the same device. The
    /// result is an upper bound.
    pub fn charged_written_bytes(self) -> Result<u64, ProcessError> {
        self.field("io", "write_bytes:")
    }

    /// User and system time of all threads, including the threads that have finished.
    pub fn cpu(self) -> Result<Duration, ProcessError> {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        let mut clock = 0;
        // SAFETY: both pointers are to initialised locals that outlive the calls.
        let status = unsafe {
            match libc::clock_getcpuclockid(self.pid as libc::pid_t, &mut clock) {
                0 if libc::clock_gettime(clock, &mut time) == 0 => 0,
                0 => io::Error::last_os_error().raw_os_error().unwrap_or(libc::EINVAL),
                error => error,
            }
        };
        if status != 0 {
            return Err(ProcessError::Clock { pid: self.pid, source: io::Error::from_raw_os_error(status) });
        }
        Ok(Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
    }

    pub fn memory(self) -> Result<Memory, ProcessError> {
        let kib = 1024;
        Ok(Memory {
            rss_bytes: self.field("smaps_rollup", "Rss:")? * kib,
            anonymous_bytes: self.field("status", "RssAnon:")? * kib,
        })
    }

    /// Peak resident memory since the last call of `forget_peak`.
    pub fn peak_rss_bytes(self) -> Result<u64, ProcessError> {
        Ok(self.field("status", "VmHWM:")? * 1024)
    }

    /// Resets the peak to the memory that is resident now. The process must belong to the same user.
    pub fn forget_peak(self) -> Result<(), ProcessError> {
        /// See proc(5).
        const RESET_PEAK: &str = "5";
        let path = format!("/proc/{}/clear_refs", self.pid);
        fs::write(&path, RESET_PEAK).map_err(|source| ProcessError::Write { path, source })
    }

    /// Number after `field` in `/proc/<pid>/<file>`.
    fn field(self, file: &str, field: &'static str) -> Result<u64, ProcessError> {
        let path = format!("/proc/{}/{file}", self.pid);
        let text =
            fs::read_to_string(&path).map_err(|source| ProcessError::Read { path: path.clone(), source })?;
        let line = text.lines().find_map(|line| line.strip_prefix(field));
        let number = line.and_then(|rest| rest.split_whitespace().next()?.parse().ok());
        number.ok_or(ProcessError::Missing { path, field })
    }
}

/// CPU time of all running descendants of a process. This is for servers that have a process for each connection.
pub fn cpu_below(pid: u32) -> Result<Duration, ProcessError> {
    let path = format!("/proc/{pid}/task/{pid}/children");
    let children = fs::read_to_string(&path).map_err(|source| ProcessError::Read { path, source })?;
    let mut cpu = Duration::ZERO;
    for child in children.split_whitespace().filter_map(|child| child.parse().ok()) {
        // A child that has exited since it was listed has used little CPU time, so count it as zero.
        cpu += Process { pid: child }.cpu().unwrap_or_default() + cpu_below(child).unwrap_or_default();
    }
    Ok(cpu)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_usage_grows_with_work() {
        let process = Process { pid: std::process::id() };
        let before = process.usage().unwrap();
        while process.cpu().unwrap() - before.cpu < Duration::from_millis(5) {
            std::hint::spin_loop();
        }
        let memory = process.memory().unwrap();
        assert!(memory.rss_bytes >= memory.anonymous_bytes && memory.anonymous_bytes > 0, "{memory:?}");
    }

    #[test]
    fn a_peak_is_remembered_until_it_is_forgotten() {
        const BYTES: usize = 64 << 20;
        let process = Process { pid: std::process::id() };
        let before = process.memory().unwrap().rss_bytes;
        drop(std::hint::black_box(vec![1u8; BYTES]));
        assert!(process.peak_rss_bytes().unwrap() >= before + BYTES as u64 / 2);
        process.forget_peak().unwrap();
        assert!(process.peak_rss_bytes().unwrap() < before + BYTES as u64 / 2);
    }

    #[test]
    fn a_process_that_is_gone_is_an_error() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        let gone = Process { pid: child.id() };
        assert!(gone.cpu().is_err() && gone.memory().is_err());
    }
}
