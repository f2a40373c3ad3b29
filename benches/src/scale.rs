//! Tests a large control plane: `k0s controller` runs with kwok in place of kubelets, and all pods are replaced several times.
//!
//! [`cluster`] runs the processes and [`workload`] changes nodes and pods through [`api`]. Meanwhile [`events`] pages through the events
//! and [`compactions`] follows kube-apiserver's compactions; the first error of any of them ends the run. At the end [`requests`] finds
//! failed requests of the other clients. Speed is reported but not judged, so a busy machine passes too.
//!
//! Events expire after 90 s, and kube-apiserver compacts every minute. At the end the run waits until all events have expired and one more
//! compaction has happened. It also fails if a wait makes no progress for five minutes, if k0s does not stop cleanly, or if the pods after
//! a round are not exactly that round's, all new and running. Errors "not found" in `kwok.log` are harmless: kwok deletes some pods twice.
//!
//! The summary's CPU time, memory and written bytes are those of the k0s process, which contains the datastore. The Kubernetes
//! components are not included. With an external datastore, the figures are the sums over its members. The bytes are
//! `write_bytes` of `/proc/<pid>/io`, so they include the log and are an upper bound of what the device receives.

mod api;
mod cluster;
mod compactions;
mod events;
mod progress;
mod requests;
mod workload;

use std::fmt;
use std::fs;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use self::api::Api;
use self::cluster::{Cluster, Cost};
use self::compactions::Compactions;
use self::events::{EventCounts, Pager};
use self::progress::Progress;
use self::requests::Requests;
use self::workload::{NODES_MAX, PODS_PER_NODE_MAX, Workload};
use crate::effort::mb;
use crate::server::Program;

#[derive(Debug, Clone)]
pub struct Scale {
    pub k0s: PathBuf,
    /// Directory with the Kubernetes programs and kwok.
    pub upstream: PathBuf,
    /// Each run makes a directory below this one, and removes it if the run passes.
    pub work_dir: PathBuf,
    pub storage: Storage,
    /// An external datastore, which runs in its own processes. It is used instead of `storage`.
    pub external: Option<Program>,
    pub nodes: NonZeroU32,
    pub pods: NonZeroU32,
    pub replacements: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Storage {
    Raft,
    Sqlite,
}

impl Scale {
    /// Prints progress to standard error and the summary to standard output. No process outlives the call.
    pub async fn run(&self) -> Result<()> {
        let (nodes, pods) = (self.nodes.get(), self.pods.get());
        ensure!(nodes <= NODES_MAX, "--nodes is {nodes}, but the pod network has room for {NODES_MAX}");
        let needed = pods.div_ceil(PODS_PER_NODE_MAX);
        ensure!(nodes >= needed, "--nodes is {nodes}, but {pods} pods need at least {needed}");
        ensure!(self.k0s.is_file(), "{} is not a file", self.k0s.display());

        let unwritable = || format!("cannot create a directory in {}", self.work_dir.display());
        fs::create_dir_all(&self.work_dir).with_context(unwritable)?;
        let dir = tempfile::Builder::new().prefix("run-").tempdir_in(&self.work_dir);
        let dir = dir.with_context(unwritable)?.keep();
        eprintln!("data and logs: {}", dir.display());
        let outcome = self.run_in(&dir).await;
        outcome.with_context(|| format!("the run failed; data and logs are kept in {}", dir.display()))?;
        println!("passed");
        fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))
    }

    async fn run_in(&self, dir: &Path) -> Result<()> {
        let interrupted = interruption()?;
        let mut cluster = Cluster::start(self, dir).await?;
        let checked = async {
            let outcome = self.exercise(&mut cluster).await;
            // If a process has exited, report that first, because it is the likely cause of any other failure.
            match (outcome, cluster.check().await) {
                (Err(error), Err(cause)) if error.to_string() != cause.to_string() => {
                    Err(error.context(cause))
                }
                (outcome, checked) => outcome.and(checked),
            }
        };
        let outcome = tokio::select! {
            outcome = checked => outcome,
            () = interrupted => Err(anyhow!("interrupted by a signal")),
        };
        let stopped = cluster.stop().await;
        outcome.and(stopped)
    }

    async fn exercise(&self, cluster: &mut Cluster) -> Result<()> {
        let start = Instant::now();
        cluster.wait_until_ready().await?;
        cluster.start_kwok(&self.upstream)?;
        let api = cluster.api();
        let before = Requests::read(&api).await?;
        let pager = Pager::new(&api, self.pods.get());
        let compactions = Compactions::connect(&cluster.datastore()).await?;
        let rounds = tokio::select! {
            rounds = self.work(&api, &pager, &compactions) => rounds?,
            Err(error) = pager.run() => return Err(error.context("paging through the events failed")),
            Err(error) = compactions.follow() => return Err(error),
            Err(error) = cluster.watch() => return Err(error),
        };
        let summary = Summary {
            scale: self,
            elapsed: start.elapsed(),
            rounds,
            events: pager.counts(),
            compactions: compactions.count(),
            revision: compactions.store_revision(),
            requests: Requests::read(&api).await?.since(&before),
            cost: cluster.cost()?,
        };
        print!("{summary}");
        summary.requests.check()?;
        ensure!(summary.events.expired > 0, "no event was seen to expire");
        ensure!(summary.events.continued_pages > 0, "no list of events had a second page");
        Ok(())
    }

    /// Runs the workload, and returns the duration of each round. The first round creates the pods, and later rounds replace them.
    async fn work(&self, api: &Api, pager: &Pager<'_>, compactions: &Compactions) -> Result<Vec<Duration>> {
        let mut workload = Workload::new(api, self.pods.get());
        workload.create_nodes(self.nodes.get()).await?;
        let mut rounds = Vec::new();
        for round in 0..=self.replacements {
            let start = Instant::now();
            workload.roll_out(round).await?;
            rounds.push(start.elapsed());
        }

        // Compacting after a mass deletion empties whole branches of the datastore's index.
        let mut progress = Progress::of("events to expire");
        while progress.wait_for(pager.counts().present).await? {}
        let wanted = compactions.count() + 1;
        let mut progress = Progress::of("compactions");
        while progress.wait_for(wanted.saturating_sub(compactions.count())).await? {}
        workload.check_unchanged().await?;
        Ok(rounds)
    }
}

/// Completes at Ctrl-C, SIGTERM or SIGHUP. The handlers are installed before this function returns.
fn interruption() -> Result<impl Future<Output = ()>> {
    let listen = |kind| signal(kind).context("cannot handle signals");
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut hangup = listen(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}

struct Summary<'a> {
    scale: &'a Scale,
    elapsed: Duration,
    rounds: Vec<Duration>,
    events: EventCounts,
    compactions: u64,
    revision: i64,
    requests: Requests,
    cost: Cost,
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scale, elapsed, rounds, events, compactions, revision, requests, cost } = self;
        let Scale { nodes, pods, replacements, storage, external, .. } = scale;
        let rounds: Vec<_> = rounds.iter().map(|round| format!("{} s", round.as_secs())).collect();
        let storage = match external {
            Some(Program { kind, members, .. }) => format!("{members} x {}", kind.name()),
            None => storage.name().to_owned(),
        };
        writeln!(f, "cluster      {nodes} nodes, {pods} pods, {replacements} replacements, on {storage}")?;
        writeln!(f, "time         {} s; rounds: {}", elapsed.as_secs(), rounds.join(", "))?;
        writeln!(f, "requests     {requests}")?;
        writeln!(f, "datastore    revision {revision}, {compactions} compactions")?;
        writeln!(f, "events       {} expired, at most {} in a list", events.expired, events.present_max)?;
        writeln!(
            f,
            "pages        {} in {} complete lists, {} by a continue token; {} tokens outlived their revision",
            events.pages, events.lists, events.continued_pages, events.expired_tokens
        )?;
        let whose = if external.is_some() { "store" } else { "k0s" };
        writeln!(f, "{:<12} {:.1} s", format!("{whose} CPU"), cost.cpu.as_secs_f64())?;
        writeln!(f, "{:<12} {:.0} MB at the peak", format!("{whose} memory"), mb(cost.peak_rss_bytes))?;
        writeln!(f, "{:<12} {:.0} MB", format!("{whose} wrote"), mb(cost.written_bytes))
    }
}

impl Storage {
    /// The value of `spec.storage.type`.
    fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Sqlite => "sqlite",
        }
    }
}
