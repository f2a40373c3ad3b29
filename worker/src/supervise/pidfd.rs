//! Refers to a process by a file descriptor (pidfd), which keeps referring to the same process even after its pid is reused.
//!
//! Nothing in this crate waits for or signals a single process by its pid.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::status::Exit;

#[derive(Debug)]
pub(super) struct PidFd(AsyncFd<OwnedFd>);

impl PidFd {
    /// Opens the process that has this pid now, whether or not it is a child. `None` if no process has the pid. Needs a Tokio runtime.
    pub fn open(pid: Pid) -> io::Result<Option<PidFd>> {
        let fd = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(fd) => fd,
            // `INVAL` and `NOENT` mean that the pid is in use, but not by a process. It belongs to a thread, or to the session or
            // group of a process that has ended. Kernels differ in which of the two errors they report.
            Err(Errno::SRCH | Errno::INVAL | Errno::NOENT) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // SAFETY: the `OwnedFd` is open, moves into the `AsyncFd`, is only borrowed from there, and always
        // returns the same descriptor.
        let fd = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?;
        Ok(Some(PidFd(fd)))
    }

    /// Waits until the process has ended, reaped or not.
    pub async fn ended(&self) {
        if self.0.readable().await.is_err() {
            // This fails only when the runtime is shutting down, so this task is about to be dropped.
            std::future::pending::<()>().await;
        }
    }

    /// Sends a signal. It is not an error if the process has ended.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(self.0.get_ref(), signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Reaps a child if it has ended. Must not be called again after it has returned an exit status.
    pub fn reap(&self) -> io::Result<Option<Exit>> {
        let status =
            waitid(WaitId::PidFd(self.0.get_ref().as_fd()), WaitIdOptions::EXITED | WaitIdOptions::NOHANG)?;
        Ok(status.map(|status| match (status.exit_status(), status.terminating_signal()) {
            (Some(code), _) => Exit::Code(code),
            (None, signal) => Exit::Signal(signal.unwrap_or_default()),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_id_does_not_count_as_a_process() {
        let opened = std::thread::spawn(|| PidFd::open(rustix::thread::gettid())).join().unwrap();
        assert!(opened.unwrap().is_none());
    }
}
