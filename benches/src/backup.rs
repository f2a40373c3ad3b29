//! Measures how much continuous backups and the local history slow a busy controller down. It also times a restore and a drill
//! (a test restore).

mod moves;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::stream::{self, StreamExt, TryStreamExt};
use proto::etcdserverpb::{PutRequest, RangeRequest};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::effort::{CLIENTS, CREATE_BYTES, Effort, SETTLE, mb};
use crate::endpoint::{Connection, Endpoint};
use crate::load::{self, Pace, Plan};
use crate::process::Process;
use crate::request::{Create, value};
use crate::running::Running;
use crate::server::free_ports;

/// Together these ConfigMaps have 1 GB of values.
const CONFIG_MAPS: u64 = 100_000;
const CONFIG_MAP_BYTES: usize = 10_000;
const CHANGES: u64 = 100_000;
const WAIT_MAX: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(250);

pub struct Backup {
    pub k0s: PathBuf,
    /// Directory with the Kubernetes programs.
    pub upstream: PathBuf,
}

/// The way in which a controller saves the datastore's changes outside of the datastore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keeping {
    Nothing,
    History,
    Backups,
}

/// A controller on raft, with kube-apiserver as its only component.
struct Controller {
    running: Running,
    connections: Vec<Connection>,
}

impl Backup {
    /// Compares the speed of create requests with and without continuous backup, and prints a line for each round. The backup target
    /// is a directory beside the data directory.
    pub async fn writes(&self, work_dir: &Path, rounds: u32) -> Result<()> {
        self.compare(work_dir, rounds, Keeping::Backups).await
    }

    /// Like [`Backup::writes`], but compares create requests with and without the local history.
    pub async fn writes_with_history(&self, work_dir: &Path, rounds: u32) -> Result<()> {
        self.compare(work_dir, rounds, Keeping::History).await
    }

    async fn compare(&self, work_dir: &Path, rounds: u32, with: Keeping) -> Result<()> {
        println!("| creates/s without | with | memory (peak RSS) without | with |");
        for _ in 0..rounds {
            let mut figures = Vec::new();
            for keeping in [Keeping::Nothing, with] {
                let dir = tempfile::tempdir_in(work_dir)?;
                let controller = self.start(dir.path(), keeping).await?;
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

    /// Measures restores and drills (test restores), and prints a line for each round.
    pub async fn restores(&self, work_dir: &Path, rounds: u32) -> Result<()> {
        let dir = tempfile::tempdir_in(work_dir)?;
        let dir = dir.path();
        let controller = self.start(dir, Keeping::Nothing).await?;
        let store = async |n| controller.connections[0].kv().put(config_map(n)).await.map(drop);
        stream::iter(0..CONFIG_MAPS).map(Ok).try_for_each_concurrent(CLIENTS as usize, store).await?;
        controller.running.stop().await?;
        let controller = self.start(dir, Keeping::Backups).await?;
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

        println!("| restore of the archive | with the changes | drill |");
        for _ in 0..rounds {
            let alone =
                self.time(dir, &["restore", "--config-out=/dev/null", "--at-revision", &archived]).await?;
            let whole = self.time(dir, &["restore", "--config-out=/dev/null"]).await?;
            println!("| {alone} | {whole} | {} |", self.time(dir, &["backup", "drill"]).await?);
        }
        Ok(())
    }

    fn command(&self, dir: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.k0s);
        command.args(arguments).arg("--data-dir").arg(dir.join("data")).arg("--run-dir").arg(dir.join("run"));
        command.stdin(Stdio::null());
        command
    }

    async fn start(&self, dir: &Path, keeping: Keeping) -> Result<Controller> {
        let saves = keeping == Keeping::Backups;
        let [port, join_port] = free_ports(2)?[..] else { unreachable!("two were asked for") };
        let mut spec = json!({
            "api": {"port": port, "k0sApiPort": join_port, "extraArgs": {"watch-cache": "false"}},
            "storage": {"type": "etcd", "etcd": {"peerAddress": "127.0.0.1"}},
            "history": {"enabled": keeping == Keeping::History},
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

    /// Waits until the backup target has this revision. Returns the archive that a restore to this revision would start from.
    async fn wait_for_revision(&self, dir: &Path, revision: i64) -> Result<Value> {
        let found = until(|| {
            let listed = self.command(dir, &["backup", "list", "-o", "json"]).output().ok()?;
            let archive = serde_json::from_slice::<Vec<Value>>(&listed.stdout).ok()?.pop()?;
            (archive["lastRevision"].as_i64()? >= revision).then_some(archive)
        });
        found.await.with_context(|| format!("the target has not got revision {revision}"))
    }

    /// Runs k0s with these arguments, and returns its running time and peak memory as text.
    async fn time(&self, dir: &Path, arguments: &[&str]) -> Result<String> {
        let mut command = self.command(dir, arguments);
        command.arg("--bin-dir").arg(&self.upstream).env("TMPDIR", dir);
        let (begun, mut peak) = (Instant::now(), 0);
        let mut running = Running::start(command.arg(dir.join("target")), &dir.join("restore"))?;
        let status = loop {
            peak = Process { pid: running.child.id() }.peak_rss_bytes().unwrap_or(peak);
            match running.child.try_wait()? {
                Some(status) => break status,
                None => sleep(POLL / 10).await,
            }
        };
        let elapsed = begun.elapsed();
        ensure!(status.success(), "k0s {arguments:?}: {}", fs::read_to_string(&running.log)?);
        // A drill leaves no data directory, so the removal may fail.
        fs::remove_dir_all(dir.join("data")).ok();
        Ok(format!("{elapsed:.1?}, {:.0} MB", mb(peak)))
    }
}

impl Controller {
    async fn create(&self, plan: Plan) -> Result<load::Outcome> {
        let create = |client: u64| Create {
            kv: self.connections[client as usize % self.connections.len()].kv(),
            // The local history records only keys that look like Kubernetes objects. kube-apiserver does not read this resource.
            prefix: "/registry/creations/default/".into(),
            value_bytes: CREATE_BYTES,
            next: client,
            step: CLIENTS,
        };
        Ok(load::run(plan, None, (0..CLIENTS).map(create).collect()).await?.flawless()?)
    }
}

/// Returns a put of a ConfigMap with random `binaryData`, encoded as kube-apiserver stores it.
fn config_map(n: u64) -> PutRequest {
    let message = |fields: &[(u32, &[u8])]| {
        let mut bytes = Vec::new();
        fields
            .iter()
            .for_each(|(tag, field)| prost::encoding::bytes::encode(*tag, &field.to_vec(), &mut bytes));
        bytes
    };
    let metadata = message(&[(1, n.to_string().as_bytes()), (3, b"default")]);
    let object = message(&[(1, &metadata), (3, &message(&[(1, b"data"), (2, &value(CONFIG_MAP_BYTES, n))]))]);
    let typed = message(&[(1, &message(&[(1, b"v1"), (2, b"ConfigMap")])), (2, &object)]);
    let (key, value) =
        (format!("/registry/configmaps/default/{n}").into(), [b"k8s\0", &typed[..]].concat().into());
    PutRequest { key, value, ..PutRequest::default() }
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
