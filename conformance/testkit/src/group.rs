//! A raft group of our datastore whose members are processes, started under the name `etcd`.
//!
//! Members are counted from 0. Member `N` has its data in `mN` and its log in `mN.log`, both in the group's directory.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{
    HashKvRequest, MemberAddRequest, MemberRemoveRequest, MoveLeaderRequest, RangeRequest, StatusRequest,
    StatusResponse,
};
use rustix::process::Signal;
use tonic::transport::Channel;

use crate::dir::Dir;
use crate::disk::Disk;
use crate::http::{self, Answer};
use crate::ports::free_port;
use crate::process::Process;
use crate::programs::kine_named_etcd;
use crate::server::connect;
use crate::wait::{PATIENCE, until_async};

/// Interval at which members compare their data. It is very short, so that no test has to wait for a comparison.
const COMPARED_EVERY: &str = "100ms";

pub struct Group {
    pub members: Vec<Process>,
    /// The client port and the peer port of each member, including the members that are not running.
    pub ports: Vec<(u16, u16)>,
    /// The scheme of the members' peer URLs.
    pub peer_scheme: &'static str,
    /// Additional flags for every member that is started from now on.
    pub flags: Vec<String>,
    /// Disk of one member. It is dropped after the processes and before the directory.
    pub disk: Option<Disk>,
    dir: Dir,
}

impl Group {
    /// Starts a new group, and waits until every member answers.
    pub async fn start(members: usize) -> Self {
        let mut group = Group::new(members);
        group.found().await;
        group
    }

    /// Allocates ports and a directory for the members, without starting them.
    pub fn new(members: usize) -> Self {
        let ports = (0..members).map(|_| (free_port().unwrap(), free_port().unwrap())).collect();
        // With this flag members can be replaced at once, instead of after five seconds.
        let flags = vec!["--strict-reconfig-check=false".to_owned()];
        Group { disk: None, dir: Dir::new(), ports, members: Vec::new(), peer_scheme: "http", flags }
    }

    /// Starts the members that [`Self::new`] has allocated, and waits until each of them answers.
    pub async fn found(&mut self) {
        for member in 0..self.ports.len() {
            self.members.push(self.spawn(member, "new"));
        }
        for member in 0..self.ports.len() {
            self.ready(member).await;
        }
    }

    /// Adds a member through member 0, and starts it.
    pub async fn grow(&mut self) {
        self.ports.push((free_port().unwrap(), free_port().unwrap()));
        let (member, mut cluster) = (self.members.len(), ClusterClient::new(self.channel(0).await));
        let peer_ur_ls = vec![format!("http://127.0.0.1:{}", self.ports[member].1)];
        cluster.member_add(MemberAddRequest { peer_ur_ls, is_learner: false }).await.unwrap();
        self.members.push(self.spawn(member, "existing"));
        self.ready(member).await;
    }

    /// Removes the newest member, and waits until its process has exited.
    pub async fn shrink(&mut self) {
        let id = self.status(self.members.len() - 1).await.header.unwrap().member_id;
        let mut cluster = ClusterClient::new(self.channel(0).await);
        cluster.member_remove(MemberRemoveRequest { id }).await.unwrap();
        self.ports.pop();
        self.members.pop().expect("there is more than one").wait_for_exit();
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Restarts a member that was killed or stopped. Does not wait until the member answers.
    pub fn start_again(&mut self, member: usize) {
        self.members[member] = self.spawn(member, "new");
    }

    /// Starts the process of a member; `state` is the value of `--initial-cluster-state`.
    pub fn spawn(&self, member: usize, state: &str) -> Process {
        self.spawn_with(member, state, &[])
    }

    pub fn spawn_with(&self, member: usize, state: &str, flags: &[&str]) -> Process {
        Process::start(self.command(member, state).args(flags), &self.dir.join(&format!("m{member}.log")))
    }

    fn command(&self, member: usize, state: &str) -> Command {
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let peer_url = |port: u16| format!("{}://127.0.0.1:{port}", self.peer_scheme);
        let cluster: Vec<String> = self
            .ports
            .iter()
            .enumerate()
            .map(|(at, (_, peer))| format!("m{at}={}", peer_url(*peer)))
            .collect();
        let (client, peer) = self.ports[member];
        let mut command = Command::new(kine_named_etcd(self.dir()).unwrap());
        command
            .args(["--name", &format!("m{member}"), "--initial-cluster", &cluster.join(",")])
            .args(["--initial-cluster-state", state, "--data-dir"])
            .arg(self.dir().join(format!("m{member}")))
            .args(["--listen-client-urls", &url(client), "--advertise-client-urls", &url(client)])
            .args(["--listen-peer-urls", &peer_url(peer), "--initial-advertise-peer-urls", &peer_url(peer)])
            .args(["--corrupt-check-time", COMPARED_EVERY])
            .args(&self.flags);
        command
    }

    /// Address for clients.
    pub fn address(&self, member: usize) -> SocketAddr {
        ([127, 0, 0, 1], self.ports[member].0).into()
    }

    pub fn endpoint(&self, member: usize) -> String {
        format!("http://{}", self.address(member))
    }

    pub async fn channel(&self, member: usize) -> Channel {
        let endpoint = self.endpoint(member);
        until_async(&format!("member {member} to listen"), async move || connect(&endpoint).await.ok()).await
    }

    /// Waits until a member answers a linearizable read.
    pub async fn ready(&self, member: usize) {
        let mut kv = KvClient::new(self.channel(member).await);
        let deadline = Instant::now() + PATIENCE;
        while let Err(status) = kv.range(RangeRequest { key: "k".into(), ..Default::default() }).await {
            assert!(Instant::now() < deadline, "member {member}: {status}");
        }
    }

    pub async fn status(&self, member: usize) -> StatusResponse {
        let mut maintenance = MaintenanceClient::new(self.channel(member).await);
        maintenance.status(StatusRequest {}).await.unwrap().into_inner()
    }

    /// Asserts that every member has the same keys with the same history, up to the current revision.
    pub async fn assert_equal(&self) {
        let revision = self.status(0).await.header.unwrap().revision;
        let mut hashes = Vec::new();
        for member in 0..self.members.len() {
            // A linearizable read waits until the member has applied all writes.
            self.ready(member).await;
            let mut maintenance = MaintenanceClient::new(self.channel(member).await);
            hashes.push(maintenance.hash_kv(HashKvRequest { revision }).await.unwrap().into_inner().hash);
        }
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    }

    /// Kills a member, and returns its id.
    pub async fn kill(&mut self, member: usize) -> u64 {
        let id = self.status(member).await.header.unwrap().member_id;
        self.members[member].kill().and_then(|()| self.members[member].wait()).unwrap();
        id
    }

    pub fn get(&self, member: usize, path: &str) -> Answer {
        http::get(self.address(member), path)
    }

    /// Returns the sum of a metric over its labels, or `None` if the member does not have the metric.
    pub fn metric(&self, member: usize, name: &str) -> Option<f64> {
        http::metric(self.address(member), name)
    }

    /// Sends SIGTERM to a member, as the init system does, and waits until it has exited.
    pub async fn stop(&mut self, member: usize) {
        let process = &mut self.members[member];
        process.signal(Signal::TERM);
        until_async(&format!("member {member} to stop"), async || (!process.is_running()).then_some(()))
            .await;
    }

    /// Moves the leadership to a member.
    pub async fn let_lead(&self, member: usize) {
        let target_id = self.status(member).await.header.unwrap().member_id;
        let deadline = Instant::now() + PATIENCE;
        loop {
            let leader = self.leader().await;
            if leader == member {
                break;
            }
            assert!(Instant::now() < deadline, "member {member} does not become the leader");
            // The request is refused if the leader has changed since it was looked up.
            MaintenanceClient::new(self.channel(leader).await)
                .move_leader(MoveLeaderRequest { target_id })
                .await
                .ok();
        }
    }

    pub async fn leader(&self) -> usize {
        let deadline = Instant::now() + PATIENCE;
        loop {
            for member in 0..self.members.len() {
                let status = self.status(member).await;
                if status.leader == status.header.unwrap().member_id {
                    return member;
                }
            }
            assert!(Instant::now() < deadline, "no member is the leader");
        }
    }
}
