//! Finds the process of the running k0s, for `k0s stop` and `k0s restart`.
//!
//! Invariant: only the process that answers on the status socket is signalled. The signal goes through a pidfd that was opened
//! before the answer, so it never reaches another process that has reused the process ID.

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use worker::status::client::{self, AskError};

use super::instance::Located;

pub struct Process {
    pub pid: Pid,
    handle: OwnedFd,
}

impl Process {
    /// Returns `None` if k0s is not running.
    pub async fn find(located: &Located) -> anyhow::Result<Option<Process>> {
        let socket = &located.paths.status_socket;
        let stream = match client::connect(socket).await {
            Err(AskError::NotRunning { .. }) if located.hidden.is_none() => return Ok(None),
            connected => connected?,
        };
        let peer = stream.peer_cred().context("cannot identify the running k0s")?;
        let pid = peer.pid().and_then(Pid::from_raw).context("cannot identify the running k0s")?;
        // Compare the owners, because another user could have replaced the socket with a symlink to the socket of root's k0s.
        let owner = fs::symlink_metadata(socket).context("cannot inspect the status socket")?.uid();
        if owner != peer.uid() {
            bail!("{} belongs to uid {owner}, but uid {} answers on it", socket.display(), peer.uid());
        }
        let handle =
            pidfd_open(pid, PidfdFlags::empty()).context("cannot watch the process of the running k0s")?;
        // Request `/components`, because `/status` would call the Kubernetes API, which may hang.
        client::ask(stream, socket, "/components?maxCount=0").await?;
        Ok(Some(Process { pid, handle }))
    }

    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        pidfd_send_signal(&self.handle, signal).context("cannot send a signal to the running k0s process")
    }

    /// Blocks for at most `limit`, and returns true if the process has ended.
    pub fn ends_within(&self, limit: Duration) -> anyhow::Result<bool> {
        let mut ends = [PollFd::new(&self.handle, PollFlags::IN)];
        Ok(poll(&mut ends, Some(&Timespec::try_from(limit)?))
            .context("cannot wait for the running k0s to exit")?
            > 0)
    }
}

/// Fails if a k0s uses the data directory although [`Process::find`] has not found it.
pub fn ensure_stopped(located: &Located) -> anyhow::Result<()> {
    ensure!(
        located.is_stopped(),
        "a k0s uses {}, but nothing answers on {}: repeat this command if that k0s has only just started, or add the \
         --run-dir and --status-socket with which it was started",
        located.paths.data_dir.display(),
        located.paths.status_socket.display()
    );
    Ok(())
}
