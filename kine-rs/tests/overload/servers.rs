//! Servers for the overload tests. Our server can run in this process, with limits that a test sets. Our server or a real etcd
//! can also run as a separate process, whose memory can be measured.

use kine_rs::backend::{Endpoint, RaftMember, RaftOptions, RaftStart};
use kine_rs::config::{Config, Listen};
use kine_rs::embed::Datastore;
use raftstore::identity::member_id;
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;
use testkit::ports::free_address;
use testkit::wait::until;
use testkit::{http, process, programs};

/// A server in this process. By default it keeps its rows in memory.
pub struct Inside {
    datastore: Datastore,
    _dir: Option<TempDir>,
}

impl Inside {
    pub fn start(config: Config) -> Inside {
        Inside::over(Endpoint::Memory, None, config)
    }

    /// A server in this process with a database file and no cache: every value is read from the file.
    pub fn on_disk(config: Config) -> Inside {
        let dir = tempfile::tempdir().expect("a directory");
        let endpoint = Endpoint::sqlite(dir.path().join("state.db")).without_fsync();
        Inside::over(endpoint, Some(dir), Config { cache_bytes: 0, ..config })
    }

    /// The members of a raft group, which speak to each other through Unix sockets.
    pub fn group(members: usize, config: &Config) -> Vec<Inside> {
        let dirs: Vec<TempDir> = (0..members).map(|_| tempfile::tempdir().expect("a directory")).collect();
        let member = |(at, dir): (usize, &TempDir)| {
            let peer_urls = vec![format!("unix://{}", dir.path().join("member.sock").display())];
            let id = member_id(&peer_urls, "", None);
            RaftMember { id, name: format!("m{at}"), peer_urls, ..RaftMember::default() }
        };
        let members: Vec<RaftMember> = dirs.iter().enumerate().map(member).collect();
        let start = |(dir, member): (TempDir, &RaftMember)| {
            let start = RaftStart::Found { id: member.id, members: members.clone() };
            let options = RaftOptions::new(&dir.path().join("state.db"), dir.path(), start);
            let options = RaftOptions { fsync: false, listen: member.peer_urls.clone(), ..options };
            let config = Config { member_name: member.name.clone(), ..config.clone() };
            Inside::over(Endpoint::Raft(Box::new(options)), Some(dir), config)
        };
        dirs.into_iter().zip(&members).map(start).collect()
    }

    fn over(endpoint: Endpoint, dir: Option<TempDir>, config: Config) -> Inside {
        let listen = vec![Listen::Tcp(([127, 0, 0, 1], 0).into())];
        let datastore = Datastore::start(Config { endpoint, listen, ..config }).expect("the server starts");
        Inside { datastore, _dir: dir }
    }

    pub fn address(&self) -> SocketAddr {
        self.datastore.addresses()[0]
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    /// The value of a metric without labels.
    pub fn metric(&self, name: &str) -> usize {
        http::metric(self.address(), name).expect("the metric exists") as usize
    }

    pub fn stop(self) {
        self.datastore.stop(Duration::from_secs(5));
    }
}

/// A server in a separate process, which is killed when this value is dropped.
pub struct Process {
    child: process::Process,
    address: SocketAddr,
    _dir: TempDir,
}

impl Process {
    /// Starts our server on a database, without a value cache.
    pub fn kine(flags: &[&str]) -> Process {
        Process::start(|address, dir| {
            let mut command = Process::command(address, dir);
            command.args(flags);
            command
        })
    }

    /// Starts our server with a limit of open files, in the syntax of `ulimit -n`.
    pub fn with_open_files(limit: &str) -> Process {
        Process::start(|address, dir| {
            let kine = Process::command(address, dir);
            let mut shell = Command::new("sh");
            shell.args(["-c", &format!("ulimit -n {limit}; exec \"$@\""), "sh"]);
            shell.arg(kine.get_program()).args(kine.get_args());
            shell
        })
    }

    fn command(address: SocketAddr, dir: &TempDir) -> Command {
        let mut command = Command::new(programs::kine());
        command
            .args(["--listen-address", &address.to_string(), "--metrics-bind-address", "0"])
            .args(["--unsafe-no-fsync", "--cache-mib", "0"])
            .arg(format!("--endpoint=sqlite://{}/state.db", dir.path().display()));
        command
    }

    pub fn etcd(flags: &[&str]) -> Process {
        Process::start(|address, dir| {
            let (client, peer) = (format!("http://{address}"), format!("http://{}", free_address()));
            let mut command = Command::new(programs::upstream("etcd"));
            command
                .args(["--data-dir", &dir.path().join("etcd").display().to_string(), "--unsafe-no-fsync"])
                .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
                .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
                .args(["--initial-cluster", &format!("default={peer}"), "--log-level=error"])
                .args(flags);
            command
        })
    }

    fn start(command: impl FnOnce(SocketAddr, &TempDir) -> Command) -> Process {
        let (address, dir) = (free_address(), tempfile::tempdir().expect("a directory"));
        let mut command = command(address, &dir);
        let mut child = process::Process::start(&mut command, &dir.path().join("log"));
        until("the server to listen", || {
            assert!(child.is_running(), "{:?} has exited", command.get_program());
            TcpStream::connect(address).ok()
        });
        Process { child, address, _dir: dir }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Resident memory now.
    pub fn rss_bytes(&self) -> usize {
        process::memory_bytes(self.child.id(), "VmRSS")
    }

    /// Peak resident memory since the last call of `forget_peak`.
    pub fn peak_rss_bytes(&self) -> usize {
        process::memory_bytes(self.child.id(), "VmHWM")
    }

    pub fn forget_peak(&self) {
        /// Resets the high-water mark, see proc(5).
        const RESET_PEAK: &str = "5";
        fs::write(format!("/proc/{}/clear_refs", self.child.id()), RESET_PEAK).expect("our child's");
    }
}
