//! Measures a whole controller: the time from the exec of `k0s` to a ready API, and its memory.
//!
//! The baseline is the minimum that any k0s on etcd has to start: a real etcd, then kube-apiserver. That kube-apiserver gets the
//! same arguments as ours (read from `/proc`), except for the datastore's address. The baseline's certificates and keys already
//! exist when it starts. So our k0s is measured twice: with existing keys (after `--init-only`), and on its very first start.
//! The API is ready when `/readyz` answers ok to curl with the administrator's certificate.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::time::{Instant, sleep};

use crate::effort::{Figures, mb, ms};
use crate::endpoint::Endpoint;
use crate::goals::Metric;
use crate::objects::Api;
use crate::process::Process;
use crate::running::Running;
use crate::server::{Kind, Program, free_ports};

const READY_MAX: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(20);
const API_SERVER: &str = "kube-apiserver";
const CONFIG: &str = "k0s.yaml";

#[derive(Debug, Clone)]
pub struct Controller {
    pub k0s: PathBuf,
    pub kine: PathBuf,
    /// Directory with the Kubernetes binaries, etcd and kine.
    pub upstream: PathBuf,
}

impl Controller {
    pub fn measures(metric: Metric) -> bool {
        matches!(
            metric,
            Metric::ControllerRss
                | Metric::BinarySize
                | Metric::ReadyzAfter
                | Metric::FirstReadyzAfter
                | Metric::ObjectsCpu
                | Metric::ObjectsWritten
        )
    }

    /// Runs one round in `dir`: first our k0s, then etcd with kube-apiserver for comparison. The cluster idles for
    /// `settle` before its memory is read.
    pub async fn run(&self, dir: &Path, settle: Duration) -> Result<Vec<(Kind, Figures)>> {
        let cluster = Cluster::new(self, dir)?;
        let first = cluster.start(&dir.join("first")).await?;
        let first_ready_after = first.ready_after;
        sleep(settle).await;
        let memory = Process { pid: first.k0s.child.id() }.memory()?;
        first.k0s.stop().await?;

        let data = dir.join("second");
        let prepared = cluster.command(&data).arg("--init-only").output().context("cannot run k0s")?;
        if !prepared.status.success() {
            bail!("k0s controller --init-only failed: {}", String::from_utf8_lossy(&prepared.stderr));
        }
        let second = cluster.start(&data).await?;
        let ready_after = second.ready_after;
        let arguments = descendant_arguments(second.k0s.child.id(), API_SERVER)?;
        second.k0s.stop().await?;
        let (on_etcd, mut peer) = self.on(Kind::Etcd, dir, &arguments, &second.readyz).await?;
        let (_, mut ours) = self.on(Kind::Ours, dir, &arguments, &second.readyz).await?;
        let (_, raft) = self.on(Kind::Raft, dir, &arguments, &second.readyz).await?;

        ours.extend([
            (Metric::FirstReadyzAfter, ms(first_ready_after)),
            (Metric::ControllerRss, mb(memory.rss_bytes)),
            (Metric::ReadyzAfter, ms(ready_after)),
            (Metric::BinarySize, mb(size(&self.k0s)?)),
        ]);
        let peers = size(&self.upstream.join("etcd"))? + size(&self.upstream.join("kine"))?;
        peer.extend([(Metric::ReadyzAfter, ms(on_etcd)), (Metric::BinarySize, mb(peers))]);
        Ok(vec![(Kind::Ours, ours), (Kind::Raft, raft), (Kind::Etcd, peer)])
    }

    /// Runs a datastore with only kube-apiserver. Measures the time from the datastore's exec to a ready API, and the datastore's
    /// resource usage while it serves many objects.
    async fn on(
        &self,
        kind: Kind,
        dir: &Path,
        arguments: &[String],
        readyz: &Readyz,
    ) -> Result<(Duration, Figures)> {
        let dir = dir.join(kind.name());
        fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let path = if kind == Kind::Etcd { self.upstream.join("etcd") } else { self.kine.clone() };
        let exec = Instant::now();
        let store = Program::new(kind, path).start(&dir).await?;
        let Endpoint::Tcp(address) = &store.endpoint else { bail!("the datastore was not started on TCP") };
        let mut command = Command::new(self.upstream.join(API_SERVER));
        let kept = arguments.iter().filter(|argument| !argument.starts_with("--etcd-servers="));
        command.args(kept).arg(format!("--etcd-servers=http://{address}"));
        let mut running = Running::start(&mut command, &dir.join("kube-apiserver.log"))?;
        readyz.wait(&mut running).await?;
        let ready_after = exec.elapsed();
        let before = store.process().usage()?;
        Api { port: readyz.port, pki: &readyz.pki }.work(&dir)?;
        let after = store.process().usage()?;
        running.stop().await?;
        store.stop().await?;
        let figures = vec![
            (Metric::ObjectsCpu, ms(after.cpu - before.cpu)),
            (Metric::ObjectsWritten, mb(after.written_bytes - before.written_bytes)),
        ];
        Ok((ready_after, figures))
    }
}

/// Our k0s, on ports of its own so that it can run beside another k0s.
struct Cluster<'a> {
    controller: &'a Controller,
    dir: &'a Path,
    port: u16,
}

/// A cluster whose API has become ready.
struct Ready {
    k0s: Running,
    readyz: Readyz,
    ready_after: Duration,
}

impl<'a> Cluster<'a> {
    fn new(controller: &'a Controller, dir: &'a Path) -> Result<Self> {
        let [port, manager, scheduler] = free_ports(3)?[..] else { unreachable!("three were asked for") };
        let text = format!(
            "apiVersion: k0s.k0sproject.io/v1beta1\nkind: ClusterConfig\nspec:\n  api:\n    port: {port}\n  \
             controllerManager:\n    extraArgs:\n      secure-port: \"{manager}\"\n  \
             scheduler:\n    extraArgs:\n      secure-port: \"{scheduler}\"\n"
        );
        let config = dir.join(CONFIG);
        fs::write(&config, text).with_context(|| format!("cannot write {}", config.display()))?;
        Ok(Self { controller, dir, port })
    }

    fn command(&self, data: &Path) -> Command {
        let mut command = Command::new(&self.controller.k0s);
        command.args(["controller", "--storage=sqlite", "--config"]).arg(self.dir.join(CONFIG));
        command.arg("--data-dir").arg(data).arg("--run-dir").arg(data.join("run"));
        command.arg("--bin-dir").arg(&self.controller.upstream);
        command
    }

    async fn start(&self, data: &Path) -> Result<Ready> {
        let readyz = Readyz { port: self.port, pki: data.join("pki") };
        let mut command = self.command(data);
        let exec = Instant::now();
        let mut k0s = Running::start(&mut command, &data.with_extension("log"))?;
        readyz.wait(&mut k0s).await?;
        Ok(Ready { k0s, readyz, ready_after: exec.elapsed() })
    }
}

/// Address and credentials of the readiness probe.
struct Readyz {
    port: u16,
    pki: PathBuf,
}

impl Readyz {
    async fn wait(&self, running: &mut Running) -> Result<()> {
        let deadline = Instant::now() + READY_MAX;
        while !self.is_ok()? {
            if let Some(status) = running.child.try_wait()? {
                bail!("exited before the API was ready ({status}), see {}", running.log.display());
            }
            if Instant::now() > deadline {
                bail!("the API is not ready after {READY_MAX:?}, see {}", running.log.display());
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    fn is_ok(&self) -> Result<bool> {
        let output = Command::new("curl")
            .args(["--silent", "--max-time", "5", "--cacert"])
            .arg(self.pki.join("ca.crt"))
            .arg("--cert")
            .arg(self.pki.join("admin.crt"))
            .arg("--key")
            .arg(self.pki.join("admin.key"))
            .arg(format!("https://127.0.0.1:{}/readyz", self.port))
            .output()
            .context("cannot run curl")?;
        Ok(output.stdout == b"ok")
    }
}

/// Returns the arguments of the descendant of `ancestor` whose executable is called `name`.
fn descendant_arguments(ancestor: u32, name: &str) -> Result<Vec<String>> {
    for entry in fs::read_dir("/proc")? {
        let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        // A process that exits during the search cannot be the wanted process, so skip it.
        let Ok(command_line) = fs::read_to_string(format!("/proc/{pid}/cmdline")) else { continue };
        let mut words = command_line.split_terminator('\0').map(str::to_owned);
        let called = words.next().unwrap_or_default();
        if Path::new(&called).file_name().is_some_and(|file| file == name) && descends(pid, ancestor) {
            return Ok(words.collect());
        }
    }
    bail!("no {name} runs below process {ancestor}")
}

fn descends(mut pid: u32, ancestor: u32) -> bool {
    while pid > 1 {
        if pid == ancestor {
            return true;
        }
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"));
        pid = parent.and_then(|parent| parent.trim().parse().ok()).unwrap_or(0);
    }
    false
}

fn size(file: &Path) -> Result<u64> {
    Ok(fs::metadata(file).with_context(|| format!("cannot read {}", file.display()))?.len())
}
