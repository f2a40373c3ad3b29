//! The processes of a run: `k0s controller` and kwok, on ports of their own and on loopback only.
//!
//! The run fails if either process exits before it is stopped, or if k0s restarts a component.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use conformance::ports::free_port;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::api::Api;
use super::compactions::COMPACTION_INTERVAL;
use super::events::EVENT_TTL;
use super::workload::POD_NETWORK;
use super::{Scale, Storage};
use crate::endpoint::Endpoint;
use crate::process::Process;
use crate::running::Running;
use crate::server::Server;

/// Limit on the time until the control plane works, on a busy machine.
const START_MAX: Duration = Duration::from_secs(300);
const START_POLL: Duration = Duration::from_secs(1);
/// Limit on one call of `k0s status`.
const STATUS_MAX: Duration = Duration::from_secs(60);
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// kwok renews a node's lease four times in this period.
const NODE_LEASE: Duration = Duration::from_secs(120);
/// Components to disable. They would add pods to every node, or make kube-apiserver connect to pods that do not exist.
const DISABLED: &str = "konnectivity-server,coredns,kube-proxy,metrics-server,network-provider";
const STAGES: &str = include_str!("stages.yaml");

pub struct Cluster {
    dir: PathBuf,
    program: PathBuf,
    port: u16,
    k0s: Running,
    kwok: Option<Running>,
    /// Members of a datastore outside of k0s.
    members: Vec<Server>,
}

/// Resource usage of the datastore. This is the k0s process without its components, or the sum over the members of an external
/// datastore.
#[derive(Default)]
pub struct Cost {
    pub cpu: Duration,
    pub peak_rss_bytes: u64,
    pub written_bytes: u64,
}

/// Output of `k0s status components`.
#[derive(Deserialize)]
struct Status {
    components: Vec<Component>,
}

#[derive(Deserialize)]
struct Component {
    name: String,
    restarts: u32,
}

impl Cluster {
    pub async fn start(scale: &Scale, dir: &Path) -> Result<Self> {
        let port = free_port()?;
        let mut config = config(scale.storage, port, dir)?;
        let mut members = Vec::new();
        if let Some(program) = &scale.external {
            members = program.start_group(&dir.join("datastore"), program.members).await?;
            let endpoints: Vec<_> = members.iter().map(|member| member.endpoint.to_string()).collect();
            let external = json!({"endpoints": endpoints, "etcdPrefix": "/registry"});
            config["spec"]["storage"] = json!({"type": "etcd", "etcd": {"externalCluster": external}});
        }
        let config = write(dir.join("k0s.yaml"), &format!("{config:#}\n"))?;
        let mut command = Command::new(&scale.k0s);
        command.args(["controller", "--disable-components", DISABLED, "--config"]).arg(config);
        command.args(directory_flags(dir)).arg("--bin-dir").arg(&scale.upstream);
        let k0s = start(command, &dir.join("k0s.log"))?;
        Ok(Self { dir: dir.to_owned(), program: scale.k0s.clone(), port, k0s, kwok: None, members })
    }

    /// Waits for kube-apiserver, and for kube-controller-manager, which creates the default service account.
    pub async fn wait_until_ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + START_MAX;
        for path in ["/readyz", "/api/v1/namespaces/default/serviceaccounts/default"] {
            while let Err(error) = self.api().get(path).await.and_then(|reply| reply.body().map(drop)) {
                self.check_processes()?;
                if Instant::now() > deadline {
                    return Err(error.context(format!("the control plane is not ready after {START_MAX:?}")));
                }
                sleep(START_POLL).await;
            }
        }
        Ok(())
    }

    pub fn start_kwok(&mut self, upstream: &Path) -> Result<()> {
        let mut command = Command::new(upstream.join("kwok"));
        command.arg("--config").arg(write(self.dir.join("stages.yaml"), STAGES)?);
        command.arg("--kubeconfig").arg(self.api().pki.join("admin.conf"));
        command.args(["--manage-all-nodes", "--v=WARN"]);
        command.arg(format!("--node-lease-duration-seconds={}", NODE_LEASE.as_secs()));
        // Without its own `HOME`, kwok would also read the user's configuration.
        command.env_clear().env("HOME", &self.dir);
        self.kwok = Some(start(command, &self.dir.join("kwok.log"))?);
        Ok(())
    }

    pub fn api(&self) -> Api {
        Api { port: self.port, pki: self.dir.join("data/pki") }
    }

    pub fn datastore(&self) -> Endpoint {
        match self.members.first() {
            Some(member) => member.endpoint.clone(),
            None => Endpoint::Unix(self.dir.join("run/kine/kine.sock").display().to_string()),
        }
    }

    /// Repeats [`Self::check`] until it fails.
    pub async fn watch(&mut self) -> Result<()> {
        loop {
            self.check().await?;
            sleep(CHECK_EVERY).await;
        }
    }

    /// Fails if a process has ended or a component was restarted.
    pub async fn check(&mut self) -> Result<()> {
        self.check_processes()?;
        let mut command = tokio::process::Command::new(&self.program);
        command.args(["status", "components", "--out=json"]).args(directory_flags(&self.dir));
        command.stdin(Stdio::null()).process_group(0).kill_on_drop(true);
        let output = timeout(STATUS_MAX, command.output()).await;
        let output = output.with_context(|| format!("k0s status did not exit within {STATUS_MAX:?}"))?;
        let output = output.context("cannot run k0s status")?;
        ensure!(output.status.success(), "k0s status: {}", String::from_utf8_lossy(&output.stderr).trim());
        let status: Status = serde_json::from_slice(&output.stdout).context("cannot parse k0s status")?;
        match status.components.iter().find(|component| component.restarts > 0) {
            Some(Component { name, .. }) => bail!("k0s restarted {name}, see {}", self.k0s.log.display()),
            None => Ok(()),
        }
    }

    fn check_processes(&mut self) -> Result<()> {
        for (name, running) in [("k0s", Some(&mut self.k0s)), ("kwok", self.kwok.as_mut())] {
            if let Some(Running { child, log }) = running
                && let Some(status) = child.try_wait()?
            {
                bail!("{name} ended ({status}), see {}", log.display());
            }
        }
        Ok(())
    }

    pub fn cost(&self) -> Result<Cost> {
        let k0s = self.members.is_empty().then(|| Process { pid: self.k0s.child.id() });
        let mut cost = Cost::default();
        for process in self.members.iter().map(Server::process).chain(k0s) {
            cost.cpu += process.cpu()?;
            cost.peak_rss_bytes += process.peak_rss_bytes()?;
            cost.written_bytes += process.charged_written_bytes()?;
        }
        Ok(cost)
    }

    /// Kills kwok, which has no state, and stops k0s, which must end cleanly.
    pub async fn stop(self) -> Result<()> {
        drop(self.kwok);
        let status = self.k0s.stop().await?;
        ensure!(status.success(), "k0s did not stop cleanly ({status})");
        Ok(())
    }
}

/// Returns the cluster's configuration. Its time limits are long, so that on a busy machine no leader loses its
/// lease and no node counts as lost.
fn config(storage: Storage, port: u16, dir: &Path) -> Result<Value> {
    let elected = || -> Result<Value> {
        Ok(json!({
            "secure-port": free_port()?.to_string(),
            "leader-elect-lease-duration": "300s",
            "leader-elect-renew-deadline": "240s",
            "leader-elect-retry-period": "10s",
        }))
    };
    let mut manager = elected()?;
    manager["node-monitor-grace-period"] = "10m".into();
    // With the default of 20 requests a second, replacing 5,000 pods takes over eight minutes on any machine.
    manager["kube-api-qps"] = "100".into();
    manager["kube-api-burst"] = "100".into();
    // Otherwise kube-controller-manager would create its default plugin directory, which is below /usr.
    manager["flex-volume-plugin-dir"] = dir.join("volume-plugins").to_string_lossy().into();
    let mut storage_spec = json!({"type": storage.name()});
    if storage == Storage::Raft {
        // The peer port is fixed, so each run needs its own loopback address.
        let [high, low] = port.to_be_bytes();
        storage_spec["etcd"] = json!({"peerAddress": format!("127.1.{high}.{low}")});
    }
    Ok(json!({
        "apiVersion": "k0s.k0sproject.io/v1beta1",
        "kind": "ClusterConfig",
        "spec": {
            "api": {
                "address": "127.0.0.1",
                "onlyBindToAddress": true,
                "port": port,
                "k0sApiPort": free_port()?,
                "extraArgs": {
                    "event-ttl": format!("{}s", EVENT_TTL.as_secs()),
                    "etcd-compaction-interval": format!("{}s", COMPACTION_INTERVAL.as_secs()),
                    "etcd-healthcheck-timeout": "30s",
                    "etcd-readycheck-timeout": "30s",
                    // The endpoints of a service cannot be loopback addresses.
                    "endpoint-reconciler-type": "none",
                },
            },
            "controllerManager": {"extraArgs": manager},
            "scheduler": {"extraArgs": elected()?},
            "network": {"podCIDR": POD_NETWORK},
            "storage": storage_spec,
        },
    }))
}

fn directory_flags(dir: &Path) -> [PathBuf; 4] {
    ["--data-dir".into(), dir.join("data"), "--run-dir".into(), dir.join("run")]
}

/// Starts a process in such a way that Ctrl-C does not reach it, so that `stop` decides the order of shutdown. The child gets
/// SIGTERM if this process is killed.
fn start(mut command: Command, log: &Path) -> Result<Running> {
    // SAFETY: the closure makes one system call and allocates nothing.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::TERM))?)) };
    Running::start(command.process_group(0), log)
}

fn write(path: PathBuf, text: &str) -> Result<PathBuf> {
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}
