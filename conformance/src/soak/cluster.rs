//! The server processes of a soak test, and the requests to them. Unlike `server::Server`, this module can stop and query every
//! member of a group.
//!
//! Invariant: every wait has a time limit, and it is an error if a process exits by itself. A server is killed when the thread
//! that started it exits. This module does not use the model.

use std::fs::{self};
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RangeResponse, StatusRequest};
use rustix::process::{Pid, Signal, kill_process};
use testkit::server::connect;
use testkit::{http, process};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::compare::revision_of;
use super::storage::{Files, Storage};
use super::write::kv;

/// Time limit for the answer to any request, including a defragmentation of gigabytes on a busy machine.
pub const ANSWER_MAX: Duration = Duration::from_secs(180);
/// Time limit from exec to the first answered read. A start may have to read all rows or fetch the leader's snapshot.
const START_MAX: Duration = Duration::from_secs(600);
const STOP_MAX: Duration = Duration::from_secs(120);
/// Time for one attempt to reach a starting server.
const PROBE_MAX: Duration = Duration::from_secs(5);
/// Time that a failing server gets to finish writing its log and to exit.
const ENDING_MAX: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(20);
const LOG_LINES_SHOWN: usize = 12;
/// A key that is never written.
const ABSENT_KEY: &str = "absent";

pub struct Cluster {
    /// Declared before `files`, so that the processes are killed before their files are removed.
    members: Vec<Option<Process>>,
    pub files: Files,
    /// Number of `Unavailable` replies that [`Self::excuses`] has accepted.
    pub unavailable_replies: usize,
}

struct Process {
    child: process::Process,
    /// `None` until the process has answered.
    channel: Option<Channel>,
}

impl Cluster {
    pub fn new(storage: Storage, members: usize) -> Result<Self> {
        let files = Files::new(storage, members)?;
        Ok(Self { members: (0..members).map(|_| None).collect(), files, unavailable_replies: 0 })
    }

    pub fn running(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|member| self.members[*member].is_some()).collect()
    }

    /// Starts the members that are not running, waits until they answer, and returns them.
    pub async fn start_stopped(&mut self) -> Result<Vec<usize>> {
        let stopped: Vec<usize> =
            (0..self.members.len()).filter(|member| self.members[*member].is_none()).collect();
        for &member in &stopped {
            self.members[member] = Some(Process { child: self.spawn(member)?, channel: None });
        }
        let deadline = Instant::now() + START_MAX;
        for &member in &stopped {
            let channel = loop {
                self.check_alive()?;
                match timeout(PROBE_MAX, probe(&self.files.address(member))).await {
                    Ok(Ok(channel)) => break channel,
                    _ if Instant::now() < deadline => sleep(POLL).await,
                    last => bail!("member {member} does not answer within {START_MAX:?}: {last:?}"),
                }
            };
            self.members[member].as_mut().expect("the member was just started").channel = Some(channel);
        }
        Ok(stopped)
    }

    /// Sends SIGKILL, and returns when the process is gone.
    pub fn kill(&mut self, member: usize) -> Result<()> {
        self.check_alive()?;
        self.members[member] = None;
        Ok(())
    }

    /// Sends SIGTERM, and waits for a clean exit.
    pub async fn terminate(&mut self, member: usize) -> Result<()> {
        self.check_alive()?;
        let mut process = self.members[member].take().context("the member is not running")?;
        kill_process(Pid::from_child(&process.child), Signal::TERM).context("SIGTERM")?;
        let deadline = Instant::now() + STOP_MAX;
        loop {
            if let Some(status) = process.child.try_wait()? {
                // After its shutdown, etcd exits by sending SIGTERM to itself again.
                let is_proper = status.success() || status.signal() == Some(libc::SIGTERM);
                ensure!(is_proper, "member {member} ended with {status} after SIGTERM");
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "member {member} did not stop within {STOP_MAX:?}");
            sleep(POLL).await;
        }
    }

    /// Suspends a member's process with SIGSTOP for the given time.
    pub async fn stall(&self, member: usize, time: Duration) -> Result<()> {
        let pid = Pid::from_child(&self.members[member].as_ref().context("the member is not running")?.child);
        kill_process(pid, Signal::STOP)?;
        sleep(time).await;
        Ok(kill_process(pid, Signal::CONT)?)
    }

    pub fn check_alive(&mut self) -> Result<()> {
        for (member, process) in self.members.iter_mut().enumerate() {
            if let Some(process) = process
                && let Some(status) = process.child.try_wait()?
            {
                bail!("member {member} has ended unexpectedly with {status}");
            }
        }
        Ok(())
    }

    /// Stops all servers after a failure, and keeps their files. Returns a description that includes the last lines of their logs.
    pub async fn keep(&mut self) -> String {
        sleep(ENDING_MAX).await;
        let mut lines: Vec<String> = self.check_alive().err().iter().map(ToString::to_string).collect();
        for member in 0..self.members.len() {
            self.members[member] = None;
            let path = self.files.log(member);
            let log = fs::read_to_string(&path).unwrap_or_else(|error| error.to_string());
            lines.push(format!("{} ends with:", path.display()));
            let skipped = log.lines().count().saturating_sub(LOG_LINES_SHOWN);
            lines.extend(log.lines().skip(skipped).map(|line| format!("  {line}")));
        }
        lines.extend(self.files.keep().err().map(|error| format!("the database was not copied: {error:#}")));
        lines.push(format!("data and logs are kept in {}", self.files.dir().display()));
        lines.join("\n")
    }

    pub fn channel(&self, member: usize) -> Result<Channel> {
        let channel = self.members[member].as_ref().and_then(|process| process.channel.clone());
        channel.with_context(|| format!("member {member} is not running"))
    }

    /// Sends a request once. The inner `Result` has the server's reply or the server's error.
    pub async fn call<T>(
        &self,
        member: usize,
        request: impl AsyncFnOnce(Channel) -> Result<Response<T>, Status>,
    ) -> Result<Result<T, Status>> {
        let reply = timeout(ANSWER_MAX, request(self.channel(member)?)).await;
        let reply = reply.with_context(|| format!("member {member} gave no answer within {ANSWER_MAX:?}"))?;
        Ok(reply.map(Response::into_inner))
    }

    /// True for an error that leaves the outcome of a request unknown, but is not a bug: a raft group may elect a leader at any time,
    /// and etcd times a request out after some seconds. If our server runs as a single member, this is false for every error.
    pub fn excuses(&mut self, status: &Status) -> bool {
        let may_fail = self.members.len() > 1 || self.files.storage == Storage::Etcd;
        let is_excused = may_fail && status.code() == Code::Unavailable;
        self.unavailable_replies += usize::from(is_excused);
        is_excused
    }

    /// Sends a request that is safe to repeat, and retries it as long as [`Self::excuses`] accepts its error.
    pub async fn ask<T>(
        &mut self,
        member: usize,
        request: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<Result<T, Status>> {
        let deadline = Instant::now() + ANSWER_MAX;
        loop {
            match self.call(member, &request).await? {
                Err(status) if self.excuses(&status) => {
                    self.check_alive()?;
                    ensure!(
                        Instant::now() < deadline,
                        "member {member} has failed for {ANSWER_MAX:?}: {status}"
                    );
                    sleep(POLL).await;
                }
                reply => return Ok(reply),
            }
        }
    }

    /// Sends a change, and retries it if necessary. `done` is the error code with which the server refuses a change that was already
    /// made. Returns `None` if an earlier attempt made the change but got no reply.
    pub async fn change<T>(
        &mut self,
        member: usize,
        done: Code,
        request: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<Option<T>> {
        let unavailable_before = self.unavailable_replies;
        match self.ask(member, request).await? {
            Err(status) if status.code() == done && self.unavailable_replies > unavailable_before => Ok(None),
            reply => Ok(Some(reply?)),
        }
    }

    pub async fn range(
        &mut self,
        member: usize,
        request: &RangeRequest,
    ) -> Result<Result<RangeResponse, Status>> {
        self.ask(member, async |channel| kv(channel).range(request.clone()).await).await
    }

    /// Returns the store's revision. This is a linearizable read, so afterwards the member has applied all acknowledged writes.
    pub async fn revision(&mut self, member: usize) -> Result<i64> {
        let request = RangeRequest { key: ABSENT_KEY.into(), ..RangeRequest::default() };
        Ok(revision_of(self.range(member, &request).await??.header))
    }

    /// Sends a no-op write through every member, so that no earlier write is still in flight afterwards. Returns the store's revision.
    pub async fn settle(&mut self) -> Result<i64> {
        let request = DeleteRangeRequest { key: ABSENT_KEY.into(), ..DeleteRangeRequest::default() };
        let mut revision = 0;
        for member in self.running() {
            self.ask(member, async |channel| kv(channel).delete_range(request.clone()).await).await??;
            revision = self.revision(member).await?;
        }
        Ok(revision)
    }

    pub async fn leader(&mut self) -> Result<usize> {
        if self.members.len() == 1 {
            return Ok(0);
        }
        let deadline = Instant::now() + ANSWER_MAX;
        loop {
            for member in self.running() {
                let status = async |channel| MaintenanceClient::new(channel).status(StatusRequest {}).await;
                let status = self.ask(member, status).await??;
                if status.header.is_some_and(|header| header.member_id == status.leader) {
                    return Ok(member);
                }
            }
            ensure!(Instant::now() < deadline, "no member leads within {ANSWER_MAX:?}");
            sleep(POLL).await;
        }
    }

    /// True if the member's metrics count a snapshot that it has received since its start.
    pub async fn has_installed_snapshot(&self, member: usize) -> Result<bool> {
        let metrics = http::metrics(&self.files.address(member)).await?;
        let mut counters =
            metrics.lines().filter(|line| line.starts_with("etcd_network_snapshot_receive_success"));
        Ok(counters.any(|line| !line.ends_with(" 0")))
    }

    fn spawn(&self, member: usize) -> Result<process::Process> {
        process::Process::logging_to(&mut self.files.server(member)?, &self.files.log(member))
    }
}

/// Connects to the server, and returns the connection once the server has answered a linearizable read on it.
async fn probe(address: &str) -> Result<Channel> {
    let channel = connect(&format!("http://{address}")).await?;
    kv(channel.clone()).range(RangeRequest { key: ABSENT_KEY.into(), ..RangeRequest::default() }).await?;
    Ok(channel)
}
