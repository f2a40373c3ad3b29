//! Reads the state of other processes from `/proc/<pid>/stat`.
//!
//! A pid can pass to another process at any time. To act on what was read, open a `PidFd` first.

use std::{fs, io};

use procfs::FromRead;
use rustix::io::Errno;
use rustix::process::Pid;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Stat {
    /// True if the process has exited and only waits to be reaped.
    pub is_zombie: bool,
    pub group: i32,
    /// In clock ticks since boot.
    pub start_ticks: u64,
}

impl Stat {
    pub fn read(pid: Pid) -> io::Result<Stat> {
        let path = format!("/proc/{}/stat", pid.as_raw_pid());
        let text = fs::read(&path)?;
        Stat::parse(&String::from_utf8_lossy(&text)).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{path} has an unknown format"))
        })
    }

    fn parse(stat: &str) -> Option<Stat> {
        let stat = procfs::process::Stat::from_read(stat.as_bytes()).ok()?;
        Some(Stat {
            is_zombie: matches!(stat.state, 'Z' | 'X'),
            group: stat.pgrp,
            start_ticks: stat.starttime,
        })
    }
}

/// Returns true if the process runs and is in the group that `leader` leads or led.
pub(super) fn is_in_group(pid: Pid, leader: Pid) -> io::Result<bool> {
    match Stat::read(pid) {
        Ok(stat) => Ok(stat.group == leader.as_raw_pid() && !stat.is_zombie),
        Err(error) if is_gone(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the running processes of the group that `leader` leads, without the leader itself.
pub(super) fn followers(leader: Pid) -> io::Result<Vec<Pid>> {
    let mut followers = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let pid = entry?.file_name().to_str().and_then(|name| name.parse().ok()).and_then(Pid::from_raw);
        let Some(pid) = pid.filter(|pid| *pid != leader) else { continue };
        match is_in_group(pid, leader) {
            Ok(true) => followers.push(pid),
            Ok(false) => {}
            // With the mount option `hidepid`, processes of other users are listed but cannot be read. They are not in our group.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            Err(error) => return Err(error),
        }
    }
    Ok(followers)
}

/// True for the two errors that occur if a process exits while its files in `/proc` are being read.
pub(super) fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(Errno::SRCH.raw_os_error())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_read_past_a_hostile_program_name() {
        let stat = "71 (a) S 1 2 (b) R) Z 1 71 70 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 987654 1000 10 \
                    0 0 0 0 0 0 0 0 0 0 0 0 0\n";
        assert_eq!(Stat::parse(stat), Some(Stat { is_zombie: true, group: 71, start_ticks: 987_654 }));
        assert_eq!(Stat::parse("71 (a) S 1"), None);
        assert_eq!(Stat::parse(""), None);
    }
}
