//! Child processes of tests.
//!
//! Invariant: a [`Process`] is killed when it is dropped, and when the thread that started it exits. So it also dies when the
//! test runner kills a test.

use std::fs::{self, File};
use std::ops::{Deref, DerefMut};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};

use crate::wait::until;

/// Sends a signal. After SIGSTOP, waits until every thread has stopped: Linux delivers the signal to one thread, and the other
/// threads keep running until that thread is scheduled.
///
/// # Errors
/// When the process does not exist.
pub fn send(process: Pid, signal: Signal) -> rustix::io::Result<()> {
    kill_process(process, signal)?;
    if signal == Signal::STOP {
        until("all threads to stop", || (!has_running_thread(process)).then_some(()));
    }
    Ok(())
}

fn has_running_thread(process: Pid) -> bool {
    let threads = fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())).into_iter().flatten();
    threads
        .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("stat")).ok())
        .any(|stat| stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['R', 'S', 'D'])))
}

pub struct Process(Child);

impl Process {
    /// Starts a command without changing its standard input and output.
    ///
    /// # Errors
    /// When the program can't be run.
    pub fn spawn(command: &mut Command) -> Result<Process> {
        // SAFETY: only async-signal-safe calls happen between fork and exec.
        unsafe {
            command.pre_exec(|| set_parent_process_death_signal(Some(Signal::KILL)).map_err(Into::into));
        }
        command.spawn().map(Process).with_context(|| format!("start {}", command.get_program().display()))
    }

    /// Starts a command whose output is appended to a file.
    ///
    /// # Errors
    /// When the file can't be opened, or the program can't be run.
    pub fn logging_to(command: &mut Command, log: &Path) -> Result<Process> {
        let log = File::options().create(true).append(true).open(log).context("open the log")?;
        Process::spawn(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log))
    }

    /// Like [`Self::logging_to`], but fails the test if the program does not start.
    pub fn start(command: &mut Command, log: &Path) -> Process {
        Process::logging_to(command, log).unwrap_or_else(|error| panic!("{error:#}"))
    }

    pub fn is_running(&mut self) -> bool {
        self.0.try_wait().expect("it is a child of this process").is_none()
    }

    pub fn signal(&self, signal: Signal) {
        send(Pid::from_child(&self.0), signal).expect("the process exists");
    }

    /// Sends SIGTERM, and waits until the process has exited.
    pub fn stop(&mut self) -> ExitStatus {
        if self.is_running() {
            self.signal(Signal::TERM);
        }
        self.wait_for_exit()
    }

    pub fn wait_for_exit(&mut self) -> ExitStatus {
        until("a process to exit", || self.0.try_wait().expect("it is a child of this process"))
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("process {} can't be killed: {error}", self.0.id());
        }
    }
}

/// Standard output of a command that must succeed.
pub fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}\n{}", output.status, stderr(&output));
    String::from_utf8(output.stdout).expect("the output is UTF-8")
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A size in `/proc/PID/status`, such as `VmRSS`.
pub fn memory_bytes(pid: u32, field: &str) -> usize {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).expect(field);
    value.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") << 10
}

/// Makes sure that a test runs alone in its process. Returns true if this process was started only for that test. Otherwise it
/// runs the test (given by its full name) in a new process, and returns false after the test has passed there.
pub fn is_alone(test: &str) -> bool {
    const ALONE: &str = "K0S_TEST_ALONE";
    if std::env::var_os(ALONE).is_some() {
        return true;
    }
    let mut again = Command::new(std::env::current_exe().expect("this test's own path"));
    let report = run(again.args(["--exact", test, "--nocapture"]).env(ALONE, "1"));
    assert!(report.contains(" 1 passed"), "no test is called {test}: {report}");
    false
}
