//! The cost of continuous backups for a busy controller, and the time that a restore needs for the changes after an archive.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use proto::etcdserverpb::RangeRequest;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::effort::{CLIENTS, CREATE_BYTES, Effort, SETTLE, mb};
use crate::endpoint::{Connection, Endpoint};
use crate::load::{self, Pace, Plan};
use crate::process::Process;
use crate::request::{Create, fill};
use crate::running::Running;
use crate::server::free_ports;

/// 1 GB of values.
const RESTORED_KEYS: u64 = 1_000_000;
const CHANGES: u64 = 100_000;
const WAIT_MAX: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(250);

pub struct Backup {
    pub k0s: PathBuf,
    /// Directory with the Kubernetes programs.
    pub upstream: PathBuf,
}

/// A controller on raft, with kube-apiserver as its only component.
struct Controller {
    running: Running,
    connections: Vec<Connection>,
}

impl Backup {
    /// Prints a line for each round. The target is a directory beside the data.
    pub async fn writes(&self, work_dir: &Path, rounds: u32) -> Result<()> {
        println!("| creates/s without | with | memory (peak RSS) without | with |");
        for _ in 0..rounds {
            let mut figures = Vec::new();
            for saves in [false, true] {
                let dir = tempfile::tempdir_in(work_dir)?;
                let controller = self.start(dir.path(), saves).await?;
                let process = Process { pid: controller.running.child.id() };
                let created = controller.create(Effort::FULL.closed()).await?;
                figures.push((created.per_second(), mb(process.peak_rss_bytes()?)));
            }
            let [(rate, memory), (saved_rate, saved_memory)] = figures[..] else {
                unreachable!("two have run")
            };
            println!("| {rate:.0} | {saved_rate:.0} | {memory:.0} MB | {saved_memory:.0} MB |");
        }
        Ok(())
    }

    /// Prints a line for each round.
    pub async fn restores(&self, work_dir: &Path, rounds: u32) -> Result<()> {
        let dir = tempfile::tempdir_in(work_dir)?;
        let dir = dir.path();
        let controller = self.start(dir, false).await?;
        fill(&controller.connections, "/stored/", 0..RESTORED_KEYS, CREATE_BYTES).await?;
        controller.running.stop().await?;
        let controller = self.start(dir, true).await?;
        let archived = self.wait_for_revision(dir, 0).await?["revision"].to_string();
        let per_second = 10_000.0;
        let duration = Duration::from_secs_f64(CHANGES as f64 / per_second);
        controller
            .create(Plan { pace: Pace::Open { per_second }, warm_up: Duration::ZERO, duration })
            .await?;
        let any = RangeRequest { key: "any".into(), ..RangeRequest::default() };
        let header = controller.connections[0].kv().range(any).await?.into_inner().header;
        self.wait_for_revision(dir, header.map_or(0, |header| header.revision)).await?;
        controller.running.stop().await?;
        fs::remove_dir_all(dir.join("data"))?;

        println!("| restore of the archive | with the changes |");
        for _ in 0..rounds {
            let alone = self.restore(dir, &["--at-revision", &archived]).await?;
            println!("| {alone} | {} |", self.restore(dir, &[]).await?);
        }
        Ok(())
    }

    fn command(&self, dir: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.k0s);
        command.args(arguments).arg("--data-dir").arg(dir.join("data")).arg("--run-dir").arg(dir.join("run"));
        command.stdin(Stdio::null());
        command
    }

    async fn start(&self, dir: &Path, saves: bool) -> Result<Controller> {
        let [port, join_port] = free_ports(2)?[..] else { unreachable!("two were asked for") };
        let mut spec = json!({
            "api": {"port": port, "k0sApiPort": join_port},
            "storage": {"type": "etcd", "etcd": {"peerAddress": "127.0.0.1"}},
        });
        if saves {
            spec["backup"] = json!({"target": dir.join("target"), "continuous": true, "schedule": "@yearly"});
        }
        let (config, log) = (dir.join("k0s.yaml"), dir.join(format!("log-{saves}")));
        fs::write(&config, json!({"spec": spec}).to_string())?;
        let disabled = "--disable-components=kube-controller-manager,kube-scheduler,konnectivity-server";
        let mut command = self.command(dir, &["controller", disabled]);
        command.arg("--config").arg(config).arg("--bin-dir").arg(&self.upstream);
        let running = Running::start(&mut command, &log)?;
        let line = if saves { "saved the archive" } else { "all components are ready" };
        let logged = until(|| fs::read_to_string(&log).ok()?.contains(line).then_some(())).await;
        logged.with_context(|| format!("k0s has not logged {line:?}"))?;
        sleep(SETTLE).await;
        let socket = Endpoint::Unix(dir.join("run/kine/kine.sock").display().to_string());
        Ok(Controller { running, connections: socket.connect_many(8).await? })
    }

    /// Returns the archive from which the revision can be restored.
    async fn wait_for_revision(&self, dir: &Path, revision: i64) -> Result<Value> {
        let found = until(|| {
            let listed = self.command(dir, &["backup", "list", "-o", "json"]).output().ok()?;
            let archive = serde_json::from_slice::<Vec<Value>>(&listed.stdout).ok()?.pop()?;
            (archive["lastRevision"].as_i64()? >= revision).then_some(archive)
        });
        found.await.with_context(|| format!("the target has not got revision {revision}"))
    }

    /// Describes the time and the peak of memory.
    async fn restore(&self, dir: &Path, arguments: &[&str]) -> Result<String> {
        let mut command = self.command(dir, &["restore", "--config-out=/dev/null"]);
        let (begun, mut peak) = (Instant::now(), 0);
        let mut running =
            Running::start(command.arg(dir.join("target")).args(arguments), &dir.join("restore"))?;
        let status = loop {
            peak = Process { pid: running.child.id() }.peak_rss_bytes().unwrap_or(peak);
            match running.child.try_wait()? {
                Some(status) => break status,
                None => sleep(POLL / 10).await,
            }
        };
        let elapsed = begun.elapsed();
        ensure!(status.success(), "k0s restore: {}", fs::read_to_string(&running.log)?);
        fs::remove_dir_all(dir.join("data"))?;
        Ok(format!("{elapsed:.1?}, {:.0} MB", mb(peak)))
    }
}

impl Controller {
    async fn create(&self, plan: Plan) -> Result<load::Outcome> {
        let create = |client: u64| Create {
            kv: self.connections[client as usize % self.connections.len()].kv(),
            prefix: "/created/".into(),
            value_bytes: CREATE_BYTES,
            next: client,
            step: CLIENTS,
        };
        Ok(load::run(plan, None, (0..CLIENTS).map(create).collect()).await?.flawless()?)
    }
}

async fn until<T>(mut ask: impl FnMut() -> Option<T>) -> Result<T> {
    let answer = async {
        loop {
            match ask() {
                Some(answer) => return answer,
                None => sleep(POLL).await,
            }
        }
    };
    Ok(timeout(WAIT_MAX, answer).await?)
}
