//! The process under test: a real etcd, our `kine` or the Go kine, with its own directory and a free port.
//!
//! When a start returns, the server has answered a linearizable read and has settled (see `has_settled`). The server is killed
//! when the process that started it exits. After a panic its directory is kept, and the path is printed.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use crate::database::{Database, Engine};
use crate::dir::Dir;
use crate::disk::Disk;
use crate::ports::free_port;
use crate::process::Process;
use crate::programs::kine_named_etcd;
pub use crate::programs::{kine_path, upstream_path};
use anyhow::{Context, Result, bail};
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{
    MemberListRequest, MemberListResponse, RangeRequest, StatusRequest, StatusResponse,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

/// Time limit from exec to the first answered read. etcd needs about a second on an idle machine.
const START_DEADLINE: Duration = Duration::from_secs(60);
const STOP_DEADLINE: Duration = Duration::from_secs(30);
const CONNECT_DEADLINE: Duration = Duration::from_secs(5);
/// Time to wait for a process to exit. A dying process closes its sockets a moment before it is gone.
const ENDING_DEADLINE: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(10);
/// Number of members of a raft group.
const MEMBERS: usize = 3;
/// Name of the directory at which a server's own disk is mounted.
const DISK: &str = "disk";
const LOG_LINES_SHOWN: usize = 20;
/// The storage version that etcd reports until it has recorded a version in its storage.
pub const STORAGE_VERSION_UNSETTLED: &str = "3.5.0";
/// etcd's default quota. kine has no default quota, so it gets this value by a flag.
const ETCD_QUOTA_BYTES: u64 = 2 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flavor {
    Etcd,
    KineSqlite,
    KineMemory,
    /// Each server has a database of its own, on a database server that tests share.
    KinePostgres,
    KinePostgres18,
    KineMariadb,
    KineMysql,
    /// Our `kine` under the name and with the flags of `etcd`: a raft group of one member.
    KineAsEtcd,
    /// Member 0 of a raft group of three `KineAsEtcd` members. Tests stop and kill only this member, while the others keep running.
    KineGroup,
    GoKine,
}

impl Flavor {
    /// True if the server keeps its data across a restart.
    pub fn survives_restart(self) -> bool {
        self != Self::KineMemory
    }

    /// The database server that has the data, if there is one.
    pub fn engine(self) -> Option<Engine> {
        Engine::ALL.into_iter().find(|engine| Flavor::from(*engine) == self)
    }
}

impl From<Engine> for Flavor {
    fn from(engine: Engine) -> Self {
        match engine {
            Engine::Postgres => Flavor::KinePostgres,
            Engine::Postgres18 => Flavor::KinePostgres18,
            Engine::Mariadb => Flavor::KineMariadb,
            Engine::Mysql => Flavor::KineMysql,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Options {
    pub progress_interval: Option<Duration>,
    pub quota_bytes: Option<u64>,
    /// Endpoint of a database that other servers use too. With `None`, the server has its own database.
    pub database: Option<String>,
    /// Additional flags for the flavors that take etcd's flags.
    pub etcd_flags: Vec<String>,
    /// Additional flags for our server when it runs under the name `kine`.
    pub kine_flags: Vec<String>,
    /// Number of revisions that the Go kine keeps when it compacts, for releases that have such a flag. With `None` it keeps
    /// 1,000 and compacts by itself.
    pub go_kine_retains: Option<u32>,
    /// Sync commits to disk. This is off unless a test cuts the power or kills the server.
    pub durable: bool,
    /// Keep the data on a disk whose power can be cut. Needs root.
    pub own_disk: bool,
}

pub struct Server {
    flavor: Flavor,
    options: Options,
    port: u16,
    /// Endpoint of the database, if the data is not in the server's directory.
    database: Option<String>,
    child: Option<Process>,
    /// Peer URLs of a group's members; empty until it is started.
    peers: Vec<String>,
    /// The other members of a group.
    others: Vec<Process>,
    /// The separate disk that holds the data, if there is one. It is dropped after the processes and before the directory.
    disk: Option<Disk>,
    dir: Dir,
}

impl Server {
    /// # Errors
    /// When the executable is missing or does not answer in time; the message has the end of its log.
    pub async fn start(flavor: Flavor, options: Options) -> Result<Self> {
        Self::start_on(flavor, options, |_| Ok(())).await
    }

    /// Starts a server on the files that `prepare` puts into its directory. A SQLite database must be named `state.db`.
    ///
    /// # Errors
    /// The errors of [`Self::start`] and of `prepare`.
    pub async fn start_on(
        flavor: Flavor,
        options: Options,
        prepare: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<Self> {
        let dir = Dir::new();
        let disk = if options.own_disk {
            fs::create_dir(dir.path().join(DISK)).context("a directory for the disk")?;
            Some(Disk::mount(&dir.path().join(DISK))?)
        } else {
            None
        };
        prepare(dir.path())?;
        let database = match flavor {
            _ if options.database.is_some() => options.database.clone(),
            _ => flavor.engine().map(|engine| Database::shared(engine).endpoint()),
        };
        let mut server = Self {
            flavor,
            options,
            disk,
            dir,
            port: 0,
            database,
            child: None,
            peers: Vec::new(),
            others: Vec::new(),
        };
        server.port = free_port()?;
        server.launch().await?;
        Ok(server)
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address())
    }

    /// Host and port.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn data_dir(&self) -> PathBuf {
        if self.disk.is_some() { self.dir().join(DISK) } else { self.dir().to_owned() }
    }

    /// Path of the database file, for a server on SQLite.
    pub fn database(&self) -> PathBuf {
        self.data_dir().join("state.db")
    }

    /// The process id, while there is a process.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(|child| child.id())
    }

    /// True if the process has exited by itself. Waits a moment, in case the process is about to exit.
    ///
    /// # Errors
    /// When its state cannot be read.
    pub async fn has_ended(&mut self) -> Result<bool> {
        let deadline = Instant::now() + ENDING_DEADLINE;
        loop {
            let Some(child) = self.child.as_mut() else { return Ok(true) };
            if child.try_wait().context("wait for the server")?.is_some() {
                self.child = None;
                return Ok(true);
            }
            if Instant::now() > deadline {
                return Ok(false);
            }
            sleep(POLL).await;
        }
    }

    /// Stops with SIGTERM and starts again on the same data.
    ///
    /// # Errors
    /// When it does not stop or start in time.
    pub async fn restart(&mut self) -> Result<()> {
        self.terminate().await?;
        self.launch().await
    }

    /// Starts a server that was stopped.
    ///
    /// # Errors
    /// The same as for [`Self::start`].
    pub async fn resume(&mut self) -> Result<()> {
        self.launch().await
    }

    /// Sends SIGKILL, and returns when the process is gone.
    ///
    /// # Errors
    /// When there is no process.
    pub fn kill(&mut self) -> Result<ExitStatus> {
        let mut child = self.child.take().context("the server is not running")?;
        child.kill().context("kill")?;
        child.wait().context("wait for the killed server")
    }

    /// Simulates a power cut on the server's own disk. The server and all other members of its group are killed at once, and their
    /// unsynced data is lost.
    ///
    /// # Errors
    /// When there is no such disk.
    pub fn cut_power(&mut self) -> Result<()> {
        let disk = self.disk.as_ref().context("the server has no disk of its own")?;
        disk.cut_power(self.child.iter().chain(&self.others).map(|process| process.id()))?;
        for mut process in self.child.take().into_iter().chain(self.others.drain(..)) {
            process.kill().context("kill")?;
            process.wait().context("wait for the killed server")?;
        }
        disk.restore_power()
    }

    /// Sends SIGTERM, and waits until the process has exited.
    ///
    /// # Errors
    /// When there is no process or it does not stop in time.
    pub async fn terminate(&mut self) -> Result<ExitStatus> {
        let child = self.child.as_mut().context("the server is not running")?;
        kill_process(Pid::from_child(child), Signal::TERM).context("SIGTERM")?;
        let deadline = Instant::now() + STOP_DEADLINE;
        loop {
            if let Some(status) = child.try_wait().context("wait for the stopped server")? {
                self.child = None;
                return Ok(status);
            }
            if Instant::now() > deadline {
                bail!("{:?} did not stop within {STOP_DEADLINE:?}; {}", self.flavor, self.log());
            }
            sleep(POLL).await;
        }
    }

    async fn launch(&mut self) -> Result<()> {
        if self.flavor == Flavor::KineGroup && self.others.is_empty() {
            self.start_others().await?;
        }
        let mut command = self.command()?;
        let program = command.get_program().to_owned();
        self.child = Some(Process::logging_to(&mut command, &self.log_path())?);
        let deadline = Instant::now() + START_DEADLINE;
        loop {
            if let Some(status) = self.child.as_mut().and_then(|child| child.try_wait().transpose()) {
                self.child = None;
                let status = status.context("wait for the server")?;
                let how = status.signal().map_or(status.to_string(), |signal| format!("signal {signal}"));
                bail!("{} ended with {how} before it answered; {}", program.display(), self.log());
            }
            if answers(&self.endpoint()).await {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!("{} does not answer within {START_DEADLINE:?}; {}", program.display(), self.log());
            }
            sleep(POLL).await;
        }
    }

    /// Starts all members of a group except the first, and waits until one of them is the leader. The first member, which is the
    /// server under test, will then be a follower.
    async fn start_others(&mut self) -> Result<()> {
        if self.peers.is_empty() {
            let peer = |_| Ok(format!("http://127.0.0.1:{}", free_port()?));
            self.peers = (0..MEMBERS).map(peer).collect::<Result<_>>()?;
        }
        let mut client = String::new();
        for member in 1..MEMBERS {
            client = format!("http://127.0.0.1:{}", free_port()?);
            let mut command = self.member(member, &client)?;
            let other = Process::logging_to(&mut command, &self.dir().join(format!("m{member}.log")))?;
            self.others.push(other);
        }
        let deadline = Instant::now() + START_DEADLINE;
        while !answers(&client).await {
            if Instant::now() > deadline {
                bail!(
                    "the other members elect no leader within {START_DEADLINE:?}; {}",
                    self.dir().display()
                );
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    fn command(&self) -> Result<Command> {
        match self.flavor {
            Flavor::Etcd => self.etcd(&upstream_path("etcd")?),
            Flavor::KineAsEtcd => self.etcd(&self.kine_named_etcd()?),
            Flavor::KineGroup => self.member(0, &self.endpoint()),
            Flavor::KineSqlite => self.kine(&format!("sqlite://{}", self.database().display())),
            Flavor::KineMemory => self.kine("memory://"),
            Flavor::KinePostgres | Flavor::KinePostgres18 | Flavor::KineMariadb | Flavor::KineMysql => {
                self.kine(self.database.as_deref().context("a database")?)
            }
            Flavor::GoKine => self.go_kine(),
        }
    }

    fn kine_named_etcd(&self) -> Result<PathBuf> {
        kine_named_etcd(&self.dir().join("bin"))
    }

    fn etcd(&self, program: &Path) -> Result<Command> {
        let peer = format!("http://127.0.0.1:{}", free_port()?);
        let mut command = self.etcd_at(program, "etcd", &self.endpoint(), &peer);
        command.arg(format!("--initial-cluster=default={peer}"));
        Ok(command)
    }

    /// Returns the command for a member of a group, counted from 0. Elections are short, because every test waits for one.
    fn member(&self, member: usize, client: &str) -> Result<Command> {
        let name = format!("m{member}");
        let mut command = self.etcd_at(&self.kine_named_etcd()?, &name, client, &self.peers[member]);
        let cluster: Vec<String> =
            self.peers.iter().enumerate().map(|(member, peer)| format!("m{member}={peer}")).collect();
        command
            .arg(format!("--name={name}"))
            .arg(format!("--initial-cluster={}", cluster.join(",")))
            // With these timeouts, the minimum time to live of a lease is the same as with the defaults.
            .args(["--heartbeat-interval=50", "--election-timeout=700"]);
        Ok(command)
    }

    fn etcd_at(&self, program: &Path, data: &str, client: &str, peer: &str) -> Command {
        let mut command = Command::new(program);
        command
            .arg(format!("--data-dir={}", self.data_dir().join(data).display()))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg("--log-level=warn")
            // Hash passwords cheaply. The hash is not under test, and at the default cost it takes longer than everything else.
            .arg("--bcrypt-cost=4")
            .args(&self.options.etcd_flags);
        if let Some(interval) = self.options.progress_interval {
            command.arg(format!("--watch-progress-notify-interval={}ms", interval.as_millis()));
        }
        if let Some(bytes) = self.options.quota_bytes {
            command.arg(format!("--quota-backend-bytes={bytes}"));
        }
        if !self.options.durable {
            command.arg("--unsafe-no-fsync");
        }
        command
    }

    fn kine(&self, endpoint: &str) -> Result<Command> {
        let mut command = Command::new(kine_path()?);
        command
            .args(["--endpoint", endpoint, "--metrics-bind-address", "0"])
            .args(["--listen-address", &format!("127.0.0.1:{}", self.port)]);
        if let Some(interval) = self.options.progress_interval {
            command.arg(format!("--watch-progress-notify-interval={}ms", interval.as_millis()));
        }
        let quota = self.options.quota_bytes.unwrap_or(ETCD_QUOTA_BYTES);
        command.arg(format!("--quota-backend-bytes={quota}")).args(&self.options.kine_flags);
        if !self.options.durable {
            command.arg("--unsafe-no-fsync");
        }
        Ok(command)
    }

    /// Returns the command for the Go kine, with flags that every release since 0.9 has.
    fn go_kine(&self) -> Result<Command> {
        let mut command = Command::new(upstream_path("kine")?);
        let settings = "_journal=WAL&cache=shared&_busy_timeout=30000";
        command
            .arg(format!("--endpoint=sqlite://{}?{settings}", self.database().display()))
            .arg(format!("--listen-address=127.0.0.1:{}", self.port))
            .arg("--metrics-bind-address=0");
        if let Some(revisions) = self.options.go_kine_retains {
            command.args([format!("--compact-min-retain={revisions}"), "--compact-interval=0".into()]);
        }
        Ok(command)
    }

    /// True if our SQLite server has loaded its index image (the saved copy of the key index) fewer than `starts_min` times. A test
    /// of restarts continues while this is true. The index is saved in the background, so without this check every start in the
    /// test might read all rows instead.
    ///
    /// # Panics
    /// When a saved index could not be used.
    pub fn lacks_starts_from_images(&self, starts_min: usize) -> bool {
        let log = fs::read_to_string(self.log_path()).expect("the server has a log");
        assert!(!log.contains("index cannot be used"), "{}", self.log());
        // Only this flavor logs that it has loaded a saved index. The other flavors log only warnings.
        self.flavor == Flavor::KineSqlite
            && log.matches("read the saved copy of the key index").count() < starts_min
    }

    /// # Panics
    /// If [`Self::lacks_starts_from_images`] is true.
    pub fn assert_images_read(&self, starts_min: usize) {
        assert!(!self.lacks_starts_from_images(starts_min), "too few starts have read an image of the index");
    }

    fn log_path(&self) -> PathBuf {
        self.dir().join("server.log")
    }

    /// The end of the server's log, for messages.
    pub fn log(&self) -> String {
        let path = self.log_path();
        let text = fs::read_to_string(&path).unwrap_or_else(|error| error.to_string());
        let lines: Vec<&str> = text.lines().collect();
        let shown = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
        format!("{} ends with:\n{}", path.display(), shown.join("\n"))
    }
}

/// True if the server at `endpoint` answers a linearizable read, and has settled.
async fn answers(endpoint: &str) -> bool {
    let Ok(channel) = connect(endpoint).await else { return false };
    let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
    let answer = timeout(CONNECT_DEADLINE, KvClient::new(channel.clone()).range(request)).await;
    answer.is_ok_and(|result| result.map_or_else(|status| is_refusal(&status), |_| true))
        && has_settled(channel).await
}

/// True once the storage version equals the cluster version. etcd sets the storage version a moment after its first answer. The
/// reply to Status has both versions.
async fn has_settled(channel: Channel) -> bool {
    let mut members = ClusterClient::new(channel.clone());
    let answer = timeout(CONNECT_DEADLINE, members.member_list(MemberListRequest::default())).await;
    // A member also publishes its client URLs to the other members only a moment after its first answer.
    let has_addresses = |response: Response<MemberListResponse>| {
        let response = response.into_inner();
        let own = response.header.map_or(0, |header| header.member_id);
        !response.members.iter().any(|member| member.id == own && member.client_ur_ls.is_empty())
    };
    let listed = answer.is_ok_and(|result| result.map_or(true, has_addresses));
    let mut maintenance = MaintenanceClient::new(channel);
    let answer = timeout(CONNECT_DEADLINE, maintenance.status(StatusRequest {})).await;
    let has_version = |response: Response<StatusResponse>| {
        response.into_inner().storage_version != STORAGE_VERSION_UNSETTLED
    };
    listed && answer.is_ok_and(|result| result.map_or_else(|status| is_refusal(&status), has_version))
}

/// With authentication enabled, a refusal also shows that the server answers.
fn is_refusal(status: &Status) -> bool {
    status.message().contains("user name is empty")
}

/// # Errors
/// When nothing listens at `endpoint`.
pub async fn connect(endpoint: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(endpoint.to_string()).context("endpoint")?;
    endpoint.connect_timeout(CONNECT_DEADLINE).tcp_nodelay(true).connect().await.context("connect")
}
