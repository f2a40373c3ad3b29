//! Priorities of threads: those that serve requests come first, and background work comes last.

use std::cell::Cell;
use std::io;
use std::time::Duration;

/// Nice value of background threads. They still get about a tenth of a busy core.
const BACKGROUND_NICE: i32 = 10;
/// Time slice of a background thread while other threads wait for the CPU. It is short because a write passes through several
/// threads, and each of them could otherwise wait for the kernel's default slice of three milliseconds. Before Linux 6.12 this
/// has no effect.
const BACKGROUND_SLICE: Duration = Duration::from_micros(100);
/// I/O priority of background threads: the lowest level of the best-effort class. The idle class would starve on a busy disk.
const BACKGROUND_IO: libc::c_int = 2 << 13 | 7;
const IOPRIO_WHO_PROCESS: libc::c_int = 1;

/// Raises the priority of the calling thread, once. Threads that it starts later do not inherit the priority.
///
/// A serving thread with this priority passes writes on to the driver quickly, even on a busy machine. So reads do not wait
/// behind writes. Raising the priority needs `CAP_SYS_NICE`. If the operator has chosen a priority for the process, it is kept.
pub fn serve_first(serving_nice: i32) {
    thread_local!(static IS_SET: Cell<bool> = const { Cell::new(false) });
    if IS_SET.replace(true) || serving_nice >= 0 {
        return;
    }
    // SAFETY: the argument is a number; 0 is the calling thread.
    let is_default = nice() == Some(0) && unsafe { libc::sched_getscheduler(0) } == libc::SCHED_OTHER;
    if is_default && !schedule(serving_nice, Duration::ZERO) {
        tracing::debug!(error = %io::Error::last_os_error(), "the priority of a thread could not be raised");
    }
}

/// Permanently lowers the CPU and I/O priority of the calling thread.
pub fn yield_to_others() {
    let is_lowered = schedule(BACKGROUND_NICE, BACKGROUND_SLICE)
        // SAFETY: the arguments are numbers; 0 is the calling thread.
        && unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, BACKGROUND_IO) } == 0;
    if !is_lowered {
        tracing::debug!(error = %io::Error::last_os_error(), "the priority of a thread could not be lowered");
    }
}

/// The nice value of the calling thread. On Linux each thread has its own.
fn nice() -> Option<i32> {
    rustix::process::getpriority_process(None).ok()
}

/// Sets the nice value and time slice of the calling thread. A slice of zero means the kernel's default. Returns false if the
/// kernel refuses.
fn schedule(nice: i32, slice: Duration) -> bool {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_OTHER as u32,
        sched_flags: if nice < 0 { libc::SCHED_FLAG_RESET_ON_FORK as u64 } else { 0 },
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: slice.as_nanos() as u64,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the kernel reads only `attributes.size` bytes of `attributes`. The id 0 means the calling thread.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) == 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::SERVING_NICE;
    use std::thread::spawn;

    /// Calls `serve_first` on a thread whose nice value is `before`. Returns the resulting nice values of that thread and of a
    /// thread that it starts.
    fn after_serving(before: i32) -> [Option<i32>; 2] {
        let serve = move || {
            assert!(schedule(before, Duration::ZERO));
            serve_first(SERVING_NICE);
            [nice(), spawn(nice).join().unwrap()]
        };
        spawn(serve).join().unwrap()
    }

    #[test]
    fn only_the_serving_thread_is_raised_and_only_from_the_default() {
        let may_raise = spawn(|| schedule(SERVING_NICE, Duration::ZERO)).join().unwrap();
        if may_raise {
            assert_eq!(after_serving(0), [Some(SERVING_NICE), Some(0)]);
            assert_eq!(after_serving(3), [Some(3); 2]);
        }
    }
}
