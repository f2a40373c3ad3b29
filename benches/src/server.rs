//! Starts a server in a directory of its own, waits until it answers, and ends it.
//!
//! Each kind of server runs with the durability settings that its makers ship. Its log goes to a file beside its data. The
//! child process inherits its CPU affinity. A [`Server`] is killed when it is dropped.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use proto::etcdserverpb::{RangeRequest, StatusRequest};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::endpoint::{Connection, Endpoint};
use crate::process::Process;

/// After a kill, a server may have to load 1 M keys, which takes the Go kine and etcd several seconds.
const START_MAX: Duration = Duration::from_secs(120);
const STOP_MAX: Duration = Duration::from_secs(30);
const LOG: &str = "log";
const POLL: Duration = Duration::from_micros(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Kind {
    /// Our kine with SQLite.
    Ours,
    /// The same program as the only member of a raft group, which is what `k0s controller` starts.
    Raft,
    Etcd,
    /// The Go kine. On SQLite its default is `synchronous=NORMAL`, so unlike the other servers it may lose its last writes at a power cut.
    Kine,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ours => "ours",
            Self::Raft => "ours-raft",
            Self::Etcd => "etcd",
            Self::Kine => "kine",
        }
    }

    /// Returns the SQLite parameters for the endpoint. The Go kine adds its default parameters only if it is given no path, and
    /// without them it does not even use a WAL.
    fn sqlite_parameters(self) -> &'static str {
        match self {
            Self::Kine => {
                "?_journal_mode=WAL&_busy_timeout=30000&_synchronous=NORMAL&_txlock=immediate&_stmt_cache_size=20&cache=shared"
            }
            Self::Ours | Self::Raft | Self::Etcd => "",
        }
    }

    /// Name under which the program is started. Under the name `etcd`, our kine takes etcd's flags and uses raft.
    fn argv0(self, path: &Path) -> &OsStr {
        if self == Self::Raft { OsStr::new("etcd") } else { path.as_os_str() }
    }

    /// Returns the arguments for member `number` of a group whose members listen on `peers`. `Ours` and `Kine` always run alone.
    fn arguments(
        self,
        dir: &Path,
        database: Option<&str>,
        client: u16,
        peers: &[u16],
        number: usize,
    ) -> Vec<String> {
        let (dir, peer) = (dir.display(), peers[number]);
        let file = format!("sqlite://{dir}/state.db{}", self.sqlite_parameters());
        let member = |(number, peer)| format!("bench{number}=http://127.0.0.1:{peer}");
        let group: Vec<_> = peers.iter().enumerate().map(member).collect();
        match self {
            Self::Ours | Self::Kine => vec![
                format!("--endpoint={}", database.unwrap_or(&file)),
                format!("--listen-address=127.0.0.1:{client}"),
                "--metrics-bind-address=0".into(),
            ],
            Self::Etcd | Self::Raft => vec![
                format!("--data-dir={dir}/member"),
                format!("--name=bench{number}"),
                format!("--listen-client-urls=http://127.0.0.1:{client}"),
                format!("--advertise-client-urls=http://127.0.0.1:{client}"),
                format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
                format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer}"),
                format!("--initial-cluster={}", group.join(",")),
                "--log-level=warn".into(),
                // The default of 2 GiB is too little for a large cluster.
                format!("--quota-backend-bytes={}", 8u64 << 30),
            ],
        }
    }
}

#[derive(Debug, Clone)]
pub struct Program {
    pub kind: Kind,
    pub path: PathBuf,
    /// Cores that the server is pinned to. If empty, it may use all cores.
    pub cores: Vec<usize>,
    /// Endpoint of a database server, for the Go kine and our kine. If `None`, the data is in a file in the server's directory.
    pub database: Option<String>,
    /// Number of members that `start` starts. Only etcd and our raft store can have more than one.
    pub members: usize,
}

#[derive(Debug)]
pub struct Server {
    command: Command,
    child: Child,
    /// The other members of a group that `Program::start` has started.
    followers: Vec<Server>,
    pub endpoint: Endpoint,
    exec: Instant,
    /// Time from the exec until the server first answered a linearizable read.
    pub ready_after: Duration,
}

impl Program {
    pub fn new(kind: Kind, path: PathBuf) -> Self {
        Self { kind, path, cores: Vec::new(), database: None, members: 1 }
    }

    pub fn on(&self, cores: &[usize]) -> Self {
        Self { cores: cores.to_vec(), ..self.clone() }
    }

    /// Starts on the data in `dir`, which may be empty, and waits until the server answers. For a group, returns the leader.
    pub async fn start(&self, dir: &Path) -> Result<Server> {
        if self.members > 1 {
            let mut members = self.start_group(dir, self.members).await?;
            let mut leader = take_leader(&mut members).await?;
            leader.followers = members;
            return Ok(leader);
        }
        let [client, peer] = free_ports(2)?[..] else { unreachable!("two were asked for") };
        let mut server = self.spawn(dir, client, &[peer], 0)?;
        server.wait().await?;
        Ok(server)
    }

    /// Kills a server and its followers, starts them again, and waits until the server answers.
    pub async fn restart(&self, server: &mut Server) -> Result<()> {
        let mut followers = std::mem::take(&mut server.followers);
        for member in followers.iter_mut().chain([&mut *server]) {
            member.kill()?;
        }
        let exec = Instant::now();
        for member in followers.iter_mut().chain([&mut *server]) {
            (member.exec, member.child) = (exec, spawn_on(&self.cores, &mut member.command)?);
        }
        server.followers = followers;
        server.wait().await
    }

    /// Starts members of a new group, each in a directory of its own, and waits until all of them answer.
    pub async fn start_group(&self, dir: &Path, members: usize) -> Result<Vec<Server>> {
        let ports = free_ports(2 * members)?;
        let (clients, peers) = ports.split_at(members);
        let dirs: Vec<_> = (0..members).map(|number| dir.join(number.to_string())).collect();
        let mut servers = Vec::new();
        for (number, dir) in dirs.iter().enumerate() {
            std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
            servers.push(self.spawn(dir, clients[number], peers, number)?);
        }
        for server in &mut servers {
            server.wait().await?;
        }
        Ok(servers)
    }

    fn spawn(&self, dir: &Path, client: u16, peers: &[u16], number: usize) -> Result<Server> {
        let log = log_file(&dir.join(LOG))?;
        let mut command = Command::new(&self.path);
        command
            .arg0(self.kind.argv0(&self.path))
            .args(self.kind.arguments(dir, self.database.as_deref(), client, peers, number))
            .current_dir(dir)
            .stdin(Stdio::null());
        command.stdout(log.try_clone()?).stderr(log);
        let exec = Instant::now();
        let child = spawn_on(&self.cores, &mut command)
            .with_context(|| format!("cannot run {}", self.path.display()))?;
        let endpoint = Endpoint::Tcp(format!("127.0.0.1:{client}"));
        Ok(Server { command, child, followers: Vec::new(), endpoint, exec, ready_after: Duration::ZERO })
    }
}

impl Server {
    async fn wait(&mut self) -> Result<()> {
        while !answers(&self.endpoint).await {
            let log = self.dir().join(LOG);
            if let Some(status) = self.child.try_wait()? {
                bail!("the server exited at once ({status}), see {}", log.display());
            }
            if self.exec.elapsed() > START_MAX {
                bail!("the server does not answer after {START_MAX:?}, see {}", log.display());
            }
            tokio::time::sleep(POLL).await;
        }
        self.ready_after = self.exec.elapsed();
        Ok(())
    }

    /// Directory of the server's data and log.
    pub fn dir(&self) -> &Path {
        self.command.get_current_dir().expect("a server is started in its directory")
    }

    pub fn process(&self) -> Process {
        Process { pid: self.child.id() }
    }

    pub async fn connections(&self, count: usize) -> Result<Vec<Connection>> {
        Ok(self.endpoint.connect_many(count).await?)
    }

    pub fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM and waits until the server has exited.
    pub async fn stop(mut self) -> Result<()> {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, Signal::TERM)?;
        let deadline = Instant::now() + STOP_MAX;
        while self.child.try_wait()?.is_none() {
            if Instant::now() > deadline {
                bail!("process {} did not exit within {STOP_MAX:?} of SIGTERM", self.child.id());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Both calls fail only if the process has already been waited for.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// Removes the leader from `members` and returns it.
pub async fn take_leader(members: &mut Vec<Server>) -> Result<Server> {
    for (number, member) in members.iter().enumerate() {
        let status = member.endpoint.connect().await?.maintenance().status(StatusRequest {}).await?;
        let status = status.into_inner();
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Ok(members.swap_remove(number));
        }
    }
    bail!("no member is the leader")
}

pub(crate) fn log_file(path: &Path) -> Result<File> {
    let file = File::options().create(true).append(true).open(path);
    file.with_context(|| format!("cannot create {}", path.display()))
}

async fn answers(endpoint: &Endpoint) -> bool {
    let Ok(connection) = endpoint.connect().await else { return false };
    let request = RangeRequest { key: "ready?".into(), ..RangeRequest::default() };
    connection.kv().range(request).await.is_ok()
}

/// Returns ports that were free a moment ago. etcd has no flag that lets it choose its own ports.
pub(crate) fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    let listeners: Vec<_> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<io::Result<_>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// Spawns a command while this thread's affinity is temporarily set to `cores`. The child inherits the affinity before its first
/// instruction, so a Go runtime sizes itself for the cores that it really has.
fn spawn_on(cores: &[usize], command: &mut Command) -> io::Result<Child> {
    if cores.is_empty() {
        return command.spawn();
    }
    let own = sched_getaffinity(None)?;
    pin(cores)?;
    let spawned = command.spawn();
    sched_setaffinity(None, &own)?;
    spawned
}

/// Pins the calling thread, and the threads and children it starts from now on.
pub fn pin(cores: &[usize]) -> io::Result<()> {
    let mut set = CpuSet::new();
    for &core in cores {
        set.set(core);
    }
    Ok(sched_setaffinity(None, &set)?)
}
