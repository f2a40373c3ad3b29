//! Runs the programs under test. Each has its own directory, its log is read as it is written, and it is killed when dropped.

use serde_json::Value;
use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use testkit::http;
use testkit::ports::free_port;
use testkit::process::Process;
use testkit::server::{kine_path, upstream_path};

/// Time limit for the next output of a program, and for its end.
pub const DEADLINE: Duration = Duration::from_secs(60);
pub const READY: &str = "ready to serve client requests";
const KINE_READY: &str = "Kine available at";
const KINE_READY_OURS: &str = "listening on";

/// A program with the directory it runs in.
pub struct Program {
    pub name: &'static str,
    program: PathBuf,
    dir: TempDir,
}

/// Returns a real etcd, and our server under the name `etcd`.
pub fn etcds() -> [Program; 2] {
    let ours = Program::new("ours", kine_path().expect("built"));
    let link = ours.file("etcd");
    std::os::unix::fs::symlink(&ours.program, &link).expect("a link");
    [Program::new("etcd", upstream_path("etcd").expect("built")), Program { program: link, ..ours }]
}

/// A real kine, and ours.
pub fn kines() -> [Program; 2] {
    [
        Program::new("kine", upstream_path("kine").expect("built")),
        Program::new("ours", kine_path().expect("built")),
    ]
}

/// Calls `ask` for both programs, asserts that the answers are equal, and returns the answer.
pub fn same<T: PartialEq + std::fmt::Debug>(programs: &[Program; 2], ask: impl Fn(&Program) -> T) -> T {
    let [theirs, ours] = [ask(&programs[0]), ask(&programs[1])];
    assert_eq!(theirs, ours, "left: {}, right: ours", programs[0].name);
    ours
}

/// Output of a program that ended by itself.
#[derive(Debug)]
pub struct Ended {
    pub status: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Program {
    fn new(name: &'static str, program: PathBuf) -> Program {
        let dir = tempfile::Builder::new().prefix("k0s-command-line-").tempdir().expect("a directory");
        Program { name, program, dir }
    }

    pub fn is_ours(&self) -> bool {
        self.name == "ours"
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The program with these flags.
    pub fn command(&self, flags: &[impl AsRef<str>]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(flags.iter().map(AsRef::as_ref))
            .current_dir(self.dir.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        for (name, _) in
            std::env::vars().filter(|(name, _)| name.starts_with("ETCD_") || name.starts_with("KINE_"))
        {
            command.env_remove(name);
        }
        command
    }

    /// Runs a program that is expected to exit by itself. If it becomes ready instead, it is stopped and has no exit code.
    pub fn run(&self, flags: &[impl AsRef<str>]) -> Ended {
        self.run_command(self.command(flags))
    }

    pub fn run_command(&self, mut command: Command) -> Ended {
        let mut child = Process::spawn(&mut command).expect("it starts");
        let mut stdout = child.stdout.take().expect("a pipe");
        let stdout = std::thread::spawn(move || {
            let mut text = String::new();
            stdout.read_to_string(&mut text).map(|_| text)
        });
        let running = Running::new(self.name, child);
        running
            .wait_for(|line| [READY, KINE_READY, KINE_READY_OURS].iter().any(|ready| line.contains(ready)));
        let (status, stderr) = running.end();
        Ended { status: status.code(), stdout: stdout.join().expect("read").expect("text"), stderr }
    }

    /// Starts an etcd on free ports of this machine, and waits until it is ready.
    pub fn start(&self, ports: Ports, flags: &[&str]) -> Running {
        let mut all = ports.flags();
        all.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self.start_as(&all, READY)
    }

    /// Starts a kine with these flags, and waits until clients can connect.
    pub fn start_kine(&self, flags: &[impl AsRef<str>]) -> Running {
        self.start_as(flags, if self.is_ours() { KINE_READY_OURS } else { KINE_READY })
    }

    /// Starts the program with exactly these flags, and waits until a log line contains `ready`.
    pub fn start_as(&self, flags: &[impl AsRef<str>], ready: &str) -> Running {
        let mut command = self.command(flags);
        command.stdout(Stdio::null());
        let running = Running::new(self.name, Process::spawn(&mut command).expect("it starts"));
        assert!(running.wait_for(|line| line.contains(ready)), "{} ended: {}", self.name, running.log());
        running
    }
}

/// Ports of one etcd. The two compared servers use the same ports in turn, because their ids are derived from their addresses.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    pub client: u16,
    pub peer: u16,
}

impl Ports {
    pub fn new() -> Ports {
        Ports { client: free_port().expect("a port"), peer: free_port().expect("a port") }
    }

    pub fn client(&self) -> SocketAddr {
        ([127, 0, 0, 1], self.client).into()
    }

    pub fn peer(&self) -> SocketAddr {
        ([127, 0, 0, 1], self.peer).into()
    }

    fn flags(&self) -> Vec<String> {
        let (client, peer) = (format!("http://{}", self.client()), format!("http://{}", self.peer()));
        vec![
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster=default={peer}"),
            "--data-dir=data".to_owned(),
            "--unsafe-no-fsync".to_owned(),
        ]
    }
}

/// A program that runs, and what it has written to its standard error.
pub struct Running {
    name: &'static str,
    child: Process,
    log: Arc<(Mutex<Log>, Condvar)>,
}

#[derive(Default)]
struct Log {
    lines: Vec<String>,
    ended: bool,
}

impl Running {
    fn new(name: &'static str, mut child: Process) -> Running {
        let stderr = BufReader::new(child.stderr.take().expect("a pipe"));
        let log = Arc::<(Mutex<Log>, Condvar)>::default();
        let shared = log.clone();
        std::thread::spawn(move || {
            let (log, changed) = &*shared;
            for line in stderr.lines().map_while(Result::ok) {
                log.lock().expect("no reader panics").lines.push(line);
                changed.notify_all();
            }
            log.lock().expect("no reader panics").ended = true;
            changed.notify_all();
        });
        Running { name, child, log }
    }

    /// Waits for a log line that `wanted` accepts. Returns false if the program exits first.
    pub fn wait_for(&self, wanted: impl Fn(&str) -> bool) -> bool {
        let (log, changed) = &*self.log;
        let mut log = log.lock().expect("no reader panics");
        let deadline = Instant::now() + DEADLINE;
        loop {
            if log.lines.iter().any(|line| wanted(line)) {
                return true;
            }
            if log.ended {
                return false;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            assert!(!left.is_zero(), "{} says nothing: {:#?}", self.name, log.lines);
            log = changed.wait_timeout(log, left).expect("no reader panics").0;
        }
    }

    pub fn log(&self) -> String {
        self.log.0.lock().expect("no reader panics").lines.join("\n")
    }

    /// Returns the log lines that are JSON.
    pub fn lines(&self) -> Vec<Value> {
        let log = self.log.0.lock().expect("no reader panics");
        log.lines.iter().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Stops the program unless it has exited, and returns its exit status and its log.
    pub fn end(mut self) -> (ExitStatus, String) {
        let status = self.wait_if_over().unwrap_or_else(|| self.child.stop());
        self.wait_for(|_| false);
        (status, self.log())
    }

    /// A process that has closed its output is exiting by itself. In that case, waits for its exit status.
    fn wait_if_over(&mut self) -> Option<ExitStatus> {
        let over = self.log.0.lock().expect("no reader panics").ended;
        over.then(|| self.child.wait_for_exit())
    }
}

/// Posts to the JSON gateway and returns the parsed answer.
pub fn post(address: SocketAddr, path: &str, body: &str) -> Value {
    let answer = http::post(address, path, body);
    serde_json::from_str(&answer.body).unwrap_or_else(|error| panic!("{error}: {answer:?}"))
}

/// Runs etcdctl in `dir` and returns its output.
pub fn etcdctl(dir: &Path, flags: &[&str]) -> Ended {
    let mut command = Command::new(upstream_path("etcdctl").expect("built"));
    let output = command.args(flags).current_dir(dir).stdin(Stdio::null()).output().expect("it runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    Ended { status: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
}
