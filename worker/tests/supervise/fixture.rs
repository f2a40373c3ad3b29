//! Shared by the tests: a launcher in its own directory, components made of shell scripts, and waiting for conditions.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use worker::supervise::{CgroupUse, ComponentSpec, Launcher, LauncherConfig, Readiness, Supervisor};

/// Far more than anything here takes on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(30);

pub struct Fixture {
    pub dir: tempfile::TempDir,
    pub launcher: Launcher,
}

impl Fixture {
    pub fn new() -> Fixture {
        Fixture::with(CgroupUse::WherePossible)
    }

    pub fn with(cgroups: CgroupUse) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let launcher = Launcher::open(LauncherConfig { state_dir: state_dir(dir.path()), cgroups }).unwrap();
        Fixture { dir, launcher }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub async fn start(&self, spec: ComponentSpec) -> Supervisor {
        Supervisor::start(spec, &self.launcher).await.unwrap()
    }
}

pub fn state_dir(dir: &Path) -> PathBuf {
    dir.join("state")
}

/// A component that is ready as soon as it runs.
pub fn sh(name: &str, script: &str) -> ComponentSpec {
    ComponentSpec {
        args: vec!["-c".to_owned(), script.to_owned()],
        env: vec![("PATH".to_owned(), "/usr/bin:/bin".to_owned())],
        readiness: Readiness::RunningFor(Duration::ZERO),
        ..ComponentSpec::new(name, "/bin/sh")
    }
}

/// Polls until the condition holds.
pub async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < deadline, "waited in vain: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Waits for a line of output and returns what follows `start` in it.
pub async fn line_after(supervisor: &Supervisor, start: &str) -> String {
    let find = || {
        supervisor.status().last_log_lines.iter().find_map(|line| line.strip_prefix(start).map(str::to_owned))
    };
    until(&format!("a line {start}..."), || find().is_some()).await;
    find().unwrap()
}

/// Returns true if the process runs. A zombie does not count as running.
pub fn is_alive(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(')').is_some_and(|(_, rest)| !rest.trim_start().starts_with(['Z', 'X']))
}

pub fn soon() -> tokio::time::Instant {
    tokio::time::Instant::now() + PATIENCE
}
