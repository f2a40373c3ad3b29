//! The storages of a soak test: where each keeps its data, and the command lines that serve and restore it.
//!
//! Servers sync to disk and have their default limits, except for the quota. No server is started here; `cluster` does that.

use std::fmt;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use testkit::database::{Database, Durable, Engine};
use testkit::ports::free_port;
use testkit::server::{kine_path, upstream_path};
use tokio::time::timeout;

/// This quota is more than any run needs. A history without compactions is several times as large as the data.
pub const QUOTA_BYTES: u64 = 64 << 30;
const RESTORE_MAX: Duration = Duration::from_secs(900);

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Storage {
    Sqlite,
    Raft,
    Postgres,
    Mysql,
    /// The real etcd. A run on it checks that the model is right.
    Etcd,
}

impl Storage {
    pub fn is_replicated(self) -> bool {
        matches!(self, Self::Raft | Self::Etcd)
    }

    /// True if a server saves a copy (image) of its key index in a file.
    pub fn has_image(self) -> bool {
        matches!(self, Self::Sqlite | Self::Raft)
    }
}

impl fmt::Display for Storage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// The directory of a run, and its database server if it has one.
pub struct Files {
    pub storage: Storage,
    dir: TempDir,
    pub database: Option<Database>,
    /// Number of restores so far. Each restore creates a new database or a new cluster.
    generation: usize,
    /// The client port and the peer URL of each member.
    ports: Vec<u16>,
    peers: Vec<String>,
}

impl Files {
    pub fn new(storage: Storage, members: usize) -> Result<Self> {
        let dir =
            tempfile::Builder::new().prefix("k0s-soak-").tempdir().context("a directory for the run")?;
        let database = match storage {
            // The database server is never killed, so it need not sync.
            Storage::Postgres => Some(Database::start(Engine::Postgres, Durable::No)?),
            Storage::Mysql => Some(Database::start(Engine::Mariadb, Durable::No)?),
            Storage::Sqlite | Storage::Raft | Storage::Etcd => None,
        };
        if storage == Storage::Raft {
            symlink(fs::canonicalize(kine_path()?)?, dir.path().join("etcd")).context("a link to kine")?;
        }
        let ports = (0..members).map(|_| free_port()).collect::<Result<_>>()?;
        let peer = |_| Ok(format!("http://127.0.0.1:{}", free_port()?));
        let peers = (0..members).map(peer).collect::<Result<_>>()?;
        Ok(Self { storage, dir, database, generation: 0, ports, peers })
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn log(&self, member: usize) -> PathBuf {
        self.dir().join(format!("m{member}.log"))
    }

    /// Host and port for clients.
    pub fn address(&self, member: usize) -> String {
        format!("127.0.0.1:{}", self.ports[member])
    }

    pub fn server(&self, member: usize) -> Result<Command> {
        let mut command = Command::new(match self.storage {
            Storage::Etcd => upstream_path("etcd")?,
            Storage::Raft => self.dir().join("etcd"),
            Storage::Sqlite | Storage::Postgres | Storage::Mysql => kine_path()?,
        });
        command.arg(format!("--quota-backend-bytes={QUOTA_BYTES}"));
        if self.storage.is_replicated() {
            command
                .args(self.member_flags(member))
                .arg(format!("--listen-client-urls=http://{}", self.address(member)))
                .arg(format!("--advertise-client-urls=http://{}", self.address(member)))
                .arg(format!("--listen-peer-urls={}", self.peers[member]));
        } else {
            command.args(["--endpoint", &self.endpoint()?, "--metrics-bind-address", "0"]);
            command.args(["--listen-address", &self.address(member)]);
        }
        if self.storage == Storage::Etcd {
            // etcd limits its raft log by the number of entries, and by default would keep gigabytes of this test's large entries in memory.
            command.args(["--snapshot-count=50", "--snapshot-catchup-entries=20", "--log-level=warn"]);
        }
        Ok(command)
    }

    /// Restores all members from a snapshot. The members must be stopped. If `bump` is above 0, the restore also
    /// raises the revision and compacts.
    pub async fn restore(&mut self, snapshot: &Path, bump: i64) -> Result<()> {
        if let Some(database) = &self.database {
            let force = if database.engine() == Engine::Postgres { " WITH (FORCE)" } else { "" };
            database.administer(&format!("DROP DATABASE soak{}{force}", self.generation))?;
        }
        self.generation += 1;
        for member in 0..self.ports.len() {
            if self.database.is_none() {
                fs::remove_dir_all(self.data_dir(member)).context("remove the old data")?;
            }
            let program =
                if self.storage == Storage::Etcd { upstream_path("etcdutl")? } else { kine_path()? };
            let mut command = tokio::process::Command::new(program);
            command.args(["snapshot", "restore"]).arg(snapshot).kill_on_drop(true);
            match self.storage {
                Storage::Etcd => command.args(self.member_flags(member)),
                Storage::Raft => command.arg("--data-dir").arg(self.data_dir(member)),
                Storage::Sqlite | Storage::Postgres | Storage::Mysql => {
                    command.args(["--endpoint", &self.endpoint()?])
                }
            };
            if bump > 0 {
                command.args([format!("--bump-revision={bump}"), "--mark-compacted".into()]);
            }
            let output = timeout(RESTORE_MAX, command.output()).await;
            let output =
                output.with_context(|| format!("the restore did not end within {RESTORE_MAX:?}"))??;
            let errors = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "the restore ended with {}: {errors}", output.status);
        }
        Ok(())
    }

    /// Removes the saved copies (images) of a stopped member's key index, and returns how many there were.
    pub fn remove_images(&self, member: usize) -> Result<usize> {
        let names = match self.storage {
            Storage::Raft => ["member/state.rows/index", "member/state.rows/index.next"],
            _ => ["state.db.index", "state.db.index.new"],
        };
        let mut removed = 0;
        for name in names {
            match fs::remove_file(self.data_dir(member).join(name)) {
                Ok(()) => removed += 1,
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error).context("remove the image of the index"),
            }
        }
        Ok(removed)
    }

    /// Keeps the run's directory. The database server's files are copied into it, because that server deletes its own directory.
    pub fn keep(&mut self) -> Result<()> {
        self.dir.disable_cleanup(true);
        let Some(database) = &self.database else { return Ok(()) };
        database.command("stop")?;
        let copied =
            Command::new("cp").arg("-a").arg(database.dir()).arg(self.dir().join("database")).status()?;
        ensure!(copied.success(), "cp ended with {copied}");
        Ok(())
    }

    fn data_dir(&self, member: usize) -> PathBuf {
        self.dir().join(format!("m{member}"))
    }

    /// Returns the value of kine's `--endpoint`. For SQLite, also creates the directory of the database file.
    pub fn endpoint(&self) -> Result<String> {
        if let Some(database) = &self.database {
            return Ok(database.endpoint_of(&format!("soak{}", self.generation)));
        }
        fs::create_dir_all(self.data_dir(0)).context("a directory for the database")?;
        Ok(format!("sqlite://{}", self.data_dir(0).join("state.db").display()))
    }

    /// Flags that etcd and etcdutl share.
    fn member_flags(&self, member: usize) -> [String; 5] {
        let peers = self.peers.iter().enumerate().map(|(member, peer)| format!("m{member}={peer}"));
        [
            format!("--name=m{member}"),
            format!("--data-dir={}", self.data_dir(member).display()),
            format!("--initial-advertise-peer-urls={}", self.peers[member]),
            format!("--initial-cluster={}", peers.collect::<Vec<_>>().join(",")),
            format!("--initial-cluster-token=soak{}", self.generation),
        ]
    }
}
