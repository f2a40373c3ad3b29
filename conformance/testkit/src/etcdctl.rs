//! Starts our servers and upstream's servers on files that a test chooses, and queries them with the real etcdctl.
//!
//! This is for tests in which files pass from one program to another. [`crate::server::Server`], in contrast, owns its files
//! and is queried by gRPC.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};

use serde_json::Value;

use crate::ports::free_address;
use crate::process::{Process, run, stderr};
use crate::programs::{kine, upstream};
use crate::wait::until;

pub struct Server {
    process: Process,
    address: String,
    log: PathBuf,
}

impl Server {
    /// Starts our kine on a database, and waits until it is ready.
    pub fn kine(database: &Path) -> Self {
        Server::kine_with(database, |_| {})
    }

    pub fn kine_with(database: &Path, prepare: impl FnOnce(&mut Command)) -> Self {
        let mut command = Command::new(kine());
        prepare(&mut command);
        Server::start_kine(command, database)
    }

    /// Starts the real Go kine on a database, and waits until it is ready.
    pub fn go_kine(database: &Path) -> Self {
        let mut command = Command::new(upstream("kine"));
        command.args(["--compact-min-retain", "0"]);
        Server::start_kine(command, database)
    }

    fn start_kine(mut command: Command, database: &Path) -> Self {
        let address = free_address().to_string();
        command
            .args(["--listen-address", &address, "--metrics-bind-address", "0", "--endpoint"])
            .arg(format!("sqlite://{}?_journal_mode=WAL&cache=shared", database.display()));
        Server::start(command, address, database.with_extension("log"))
    }

    /// Starts a real etcd on a data directory, and waits until it is ready.
    pub fn etcd(data_dir: &Path, peer_url: &str) -> Self {
        let (mut command, address) = etcd_command(&upstream("etcd"), "m1", data_dir, peer_url);
        command.args(["--initial-advertise-peer-urls", peer_url]);
        command.args(["--initial-cluster", &format!("m1={peer_url}")]);
        Server::start(command, address, data_dir.with_extension("log"))
    }

    /// Starts our members on directories that `etcdutl snapshot restore` has made, in the way that etcd's manual describes.
    pub fn our_members(program: &Path, members: &[(String, PathBuf, String)]) -> Vec<Self> {
        Server::members_with(program, members, |_, _| {})
    }

    fn members_with(
        program: &Path,
        members: &[(String, PathBuf, String)],
        flags: impl Fn(&mut Command, &str),
    ) -> Vec<Self> {
        let started = members.iter().map(|(name, data_dir, peer_url)| {
            let (mut command, address) = etcd_command(program, name, data_dir, peer_url);
            flags(&mut command, peer_url);
            Server::spawn(command, address, data_dir.with_extension("log"))
        });
        // Start all members before waiting, because no member answers without a quorum.
        let started: Vec<Self> = started.collect();
        started.into_iter().map(Server::ready).collect()
    }

    /// Starts our members as a new cluster.
    pub fn our_founders(program: &Path, members: &[(String, PathBuf, String)]) -> Vec<Self> {
        let cluster: Vec<String> = members.iter().map(|(name, _, url)| format!("{name}={url}")).collect();
        Server::members_with(program, members, |command, peer_url| {
            command.args([
                "--initial-cluster",
                &cluster.join(","),
                "--initial-advertise-peer-urls",
                peer_url,
            ]);
        })
    }

    fn start(command: Command, address: String, log: PathBuf) -> Self {
        Server::spawn(command, address, log).ready()
    }

    fn spawn(mut command: Command, address: String, log: PathBuf) -> Self {
        Server { process: Process::start(&mut command, &log), address, log }
    }

    fn ready(mut self) -> Self {
        until(&format!("the server with the log {} to answer", self.log.display()), || {
            assert!(self.process.is_running(), "the server has exited: {}", self.log());
            self.answers().then_some(())
        });
        self
    }

    /// True if the server answers a read, even if it refuses the read for lack of a login.
    fn answers(&self) -> bool {
        TcpStream::connect(&self.address).is_ok() && {
            let output = self.try_ctl(&["get", "ready"]);
            output.status.success() || stderr(&output).contains("user name is empty")
        }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(upstream("etcdctl"));
        command.args(["--endpoints", &self.address, "--command-timeout", "30s"]).args(args);
        command
    }

    pub fn try_ctl(&self, args: &[&str]) -> Output {
        self.command(args).output().expect("etcdctl runs")
    }

    pub fn ctl(&self, args: &[&str]) -> String {
        run(&mut self.command(args))
    }

    pub fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.ctl(&[args, &["-w", "json"]].concat())).expect("JSON")
    }

    /// All keys, at the newest revision or an older one.
    pub fn content(&self, revision: i64) -> Value {
        let mut answer = self.json(&["get", "", "--from-key", "--rev", &revision.to_string()]);
        answer["kvs"].take()
    }

    /// Returns the result of HashKV up to a revision, and the compact revision. Revision 0 means the newest.
    pub fn hash(&self, revision: i64) -> (Value, Value) {
        let answer = self.json(&["endpoint", "hashkv", "--rev", &revision.to_string()]);
        let hash = &answer[0]["HashKV"];
        (hash["hash"].clone(), hash["compact_revision"].clone())
    }

    /// Watches keys, starting at the revision `from`. Returns etcdctl's output up to the line that contains `last`, plus one more line.
    pub fn watch(&self, keys: &[&str], from: i64, last: &str) -> String {
        let mut watch = self.command(&[&["watch"], keys, &["--rev", &from.to_string()]].concat());
        let mut child = Process::spawn(watch.stdout(Stdio::piped())).expect("etcdctl runs");
        let mut seen = String::new();
        let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let mut is_last = false;
        while !is_last {
            is_last = seen.contains(last);
            seen += &lines.next().expect("more events").expect("text");
            seen.push('\n');
        }
        seen
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).expect("a log")
    }

    pub fn kill(self) {
        drop(self.process);
    }

    pub fn stop(mut self) {
        self.process.stop();
    }

    pub fn id(&self) -> u32 {
        self.process.id()
    }

    pub fn has_ended(&mut self) -> bool {
        !self.process.is_running()
    }

    /// Waits until the server exits by itself.
    pub fn ended(mut self) -> ExitStatus {
        self.process.wait_for_exit()
    }
}

/// Returns the command for a member, without the flags that describe a new cluster, and the member's client address.
fn etcd_command(program: &Path, name: &str, data_dir: &Path, peer_url: &str) -> (Command, String) {
    let address = free_address().to_string();
    let url = format!("http://{address}");
    let mut command = Command::new(program);
    command.args(["--name", name, "--data-dir"]).arg(data_dir);
    command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    command.args(["--listen-peer-urls", peer_url]);
    (command, address)
}
