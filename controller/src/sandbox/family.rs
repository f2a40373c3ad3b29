//! The processes of a sandbox, none of which outlives `k0s sandbox`, even after SIGKILL.
//!
//! ```text
//! k0s sandbox ─► its copy, the keeper ─► kube-apiserver, the controllers, and the user's command with whatever that starts
//! ```
//! A killed process cannot clean up, so `k0s sandbox` forks into two processes, and each kills all descendants when the other
//! exits. Both are subreapers, so the kernel makes them the parent of every orphan below them.

use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};

use anyhow::Context;
use rustix::process::{self, Pid, Signal, WaitOptions};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use super::Sandbox;
use crate::backup::history::scratch;
use crate::os::signals::{Request, Signals};

/// The signal that tells the keeper (the forked process) that its parent has exited. Until the keeper installs a handler, the
/// signal kills the keeper, and the programs that the keeper has started die with it.
const PARENT_ENDED: Signal = Signal::USR1;
/// If a signal has ended a command, the exit status is this number plus the signal's number, as in shells.
const SIGNAL_STATUS: i32 = 128;

/// Forks, and returns only in the child (the keeper). The parent waits for the keeper, and exits with the keeper's status.
///
/// # Safety
/// The process must have only one thread.
pub unsafe fn fork_keeper() -> io::Result<()> {
    let parent = process::getpid();
    process::set_child_subreaper(Some(parent))?;
    // SAFETY: with one thread, the child has a consistent copy of everything.
    let forked = unsafe { libc::fork() };
    if forked < 0 {
        return Err(io::Error::last_os_error());
    }
    if let Some(keeper) = Pid::from_raw(forked) {
        let status = runtime()?.block_on(wait_for(keeper));
        kill_descendants();
        std::process::exit(code(status?));
    }
    process::set_child_subreaper(Some(process::getpid()))?;
    process::set_parent_process_death_signal(Some(PARENT_ENDED))?;
    match process::getppid() == Some(parent) {
        true => Ok(()),
        false => Err(io::Error::other("k0s sandbox was killed")),
    }
}

fn runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

async fn wait_for(keeper: Pid) -> io::Result<ExitStatus> {
    let mut signals = Signals::listen()?;
    let mut exits = signal(SignalKind::child())?;
    loop {
        if let Some((_, status)) = process::waitpid(Some(keeper), WaitOptions::NOHANG)? {
            return Ok(ExitStatus::from_raw(status.as_raw()));
        }
        tokio::select! {
            request = signals.next() => pass_on(request, keeper),
            _ = exits.recv() => {}
        }
    }
}

/// Runs the command. Without a command, calls `announce` and waits for a signal. Returns the exit status for `k0s sandbox`.
pub fn keep(
    mut sandbox: Sandbox,
    command: Option<Command>,
    announce: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<i32> {
    let ended = runtime()?.block_on(supervise(&mut sandbox, command, announce));
    drop(sandbox);
    kill_descendants();
    ended
}

async fn supervise(
    sandbox: &mut Sandbox,
    command: Option<Command>,
    announce: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<i32> {
    let mut signals = Signals::listen()?;
    let mut exits = signal(SignalKind::child())?;
    let mut parent_ended = signal(SignalKind::from_raw(PARENT_ENDED.as_raw()))?;
    scratch::leave_signals_to_caller();
    let mut child = match command {
        Some(mut command) => {
            // SAFETY: the closure makes one system call, and allocates nothing.
            unsafe { command.pre_exec(|| Ok(process::set_parent_process_death_signal(Some(Signal::KILL))?)) };
            Some(command.spawn().with_context(|| format!("cannot run {}", command.get_program().display()))?)
        }
        None => announce().map(|()| None)?,
    };
    loop {
        if let Some(status) = child.as_mut().map(|child| child.try_wait()).transpose()?.flatten() {
            return Ok(code(status));
        }
        let mut known = Vec::from_iter(child.as_ref().map(|child| child.id()));
        for program in sandbox.programs() {
            program.check()?;
            known.push(program.pid());
        }
        for orphan in children().into_iter().filter(|pid| !known.contains(&pid.as_raw_pid().unsigned_abs())) {
            process::waitpid(Some(orphan), WaitOptions::NOHANG)?;
        }
        tokio::select! {
            request = signals.next() => match &child {
                Some(child) => pass_on(request, Pid::from_child(child)),
                None if request == Request::Restart => {}
                None => return Ok(0),
            },
            _ = parent_ended.recv() => return Ok(SIGNAL_STATUS + Signal::KILL.as_raw()),
            _ = exits.recv() => {}
        }
    }
}

fn pass_on(request: Request, child: Pid) {
    let signal = match request {
        // The terminal has sent its Ctrl-C to the child, too.
        Request::Stop("SIGINT") if is_in_foreground() => return,
        Request::Stop("SIGINT") => Signal::INT,
        Request::Stop("SIGHUP") => Signal::HUP,
        Request::Stop(_) => Signal::TERM,
        Request::Restart => return,
    };
    // Ignore an error, because the child may have just exited.
    process::kill_process(child, signal).ok();
}

fn is_in_foreground() -> bool {
    procfs::process::Process::myself().and_then(|own| own.stat()).is_ok_and(|own| own.tpgid == own.pgrp)
}

fn code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| SIGNAL_STATUS + status.signal().unwrap_or_default())
}

fn children() -> Vec<Pid> {
    let own = process::getpid().as_raw_pid();
    let all =
        procfs::process::all_processes().into_iter().flatten().filter_map(|found| found.ok()?.stat().ok());
    all.filter(|found| found.ppid == own).filter_map(|found| Pid::from_raw(found.pid)).collect()
}

/// Kills all descendants. The children of a killed child become children of this process, and are killed in the next round.
fn kill_descendants() {
    loop {
        let mut killed = children();
        // A child that runs as another user cannot be killed, so do not wait for it.
        killed.retain(|child| process::kill_process(*child, Signal::KILL).is_ok());
        if killed.is_empty() {
            return;
        }
        for child in killed {
            process::waitpid(Some(child), WaitOptions::empty()).ok();
        }
    }
}
