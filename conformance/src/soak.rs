//! Soak test: one store at a real size lives through writes, compactions and faults, and every answer is compared with an exact model.
//!
//! Invariant: between two steps no request is in flight, and the `model` holds exactly what the store must hold. If the outcome
//! of a write is unknown, or a lease expires, the test asks the store which change each new revision made. Everything else is
//! predicted.
//!
//! `plan` chooses the steps of a round. `load`, `leases`, `compactions` and `faults` carry them out and change the store through
//! `commit`; `reads` and `watches` compare. `cluster` owns the processes. A seed fixes the steps and their random numbers, but not
//! the timing: which writes a killed server had stored differs from run to run.
//!
//! Called by the `soak` binary and by the test of that name. The power is never cut here, and the network never fails.
//!
//! A round fills the store, with values of up to 1 MiB, and then takes about 40 steps:
//!
//! | steps | content |
//! |---|---|
//! | writes | creates and rewrites in runs of thousands, hot keys, guarded transactions of puts, deletions and reads |
//! | deletions | thousands of neighbours; all keys but a few, followed by regrowth |
//! | leases | leases with many keys that are revoked, or expire while writes go on |
//! | compactions | logical and physical, at the newest revision, near it, anywhere, or inside a rewritten run; none in two rounds of six; defragment |
//! | faults | SIGTERM; SIGKILL, also with writes in flight; a start without the index image; a restore from a snapshot, with or without `--bump-revision` |
//! | with three members | requests go to all members; the leader, a follower or all are killed; one stays down until it needs the leader's snapshot |
//!
//! After each step the test compares three open watchers, and a sample of gets, paged lists and counts at new and old revisions. After each
//! restart and at the end it compares all keys and values, the leases with their keys, a watch from an old revision, and the errors outside
//! the history. A write whose reply was lost must be stored completely or not at all. A server that exits by itself, or a request without
//! an answer in 180 seconds, is a failure; on a machine that is overloaded, the defragmentation of a SQLite file of the full size can take
//! longer. A database server is never killed.

mod cluster;
mod commit;
mod compactions;
mod compare;
mod counts;
mod data;
mod faults;
mod leases;
mod links;
mod load;
mod model;
mod plan;
mod random;
mod reads;
mod storage;
mod watches;
mod write;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use cluster::Cluster;
pub use counts::{Count, Counts};
use data::Data;
use model::Model;
use plan::Step;
use random::Random;
pub use storage::Storage;
use watches::Watcher;

/// The minimum number of keys. The test writes and deletes long sequences of adjacent keys, which would not fit into a smaller store.
const KEYS_MIN: usize = 1000;
/// Shortest time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub struct Config {
    pub storage: Storage,
    /// Number of members: 1, or also 3 for raft and etcd.
    pub members: usize,
    pub seed: u64,
    /// Number of keys in the full store. The store grows to this size repeatedly.
    pub keys: usize,
    /// Approximate total size of the values when the store has `keys` keys.
    pub bytes: u64,
    pub length: Length,
    /// Print every step.
    pub verbose: bool,
}

#[derive(Clone, Copy, Debug)]
pub enum Length {
    /// Run this many rounds. The first round has every kind of step.
    Rounds(u64),
    /// No step begins after this time.
    Time(Duration),
}

/// Runs the test, prints its seed and its progress, and returns the counts of what happened.
///
/// # Errors
/// When an answer differs from the model, a server exits, or a request gets no answer. The data and the logs are kept then, and the
/// message names their directory.
pub async fn run(config: &Config) -> Result<Counts> {
    let Config { storage, members, seed, keys, bytes, .. } = *config;
    let flags =
        format!("--seed {seed} --storage {storage} --members {members} --keys {keys} --bytes {bytes}");
    println!("soak {flags}");
    ensure!(keys >= KEYS_MIN, "--keys must be at least {KEYS_MIN}");
    ensure!(
        members == 1 || (members == 3 && storage.is_replicated()),
        "--members must be 1, or 3 with --storage raft or etcd"
    );
    let data = Data::new(config);
    let mut soak = Soak {
        config: config.clone(),
        cluster: Cluster::new(storage, members)?,
        model: Model::new(data.clone()),
        data,
        random: Random::new(seed),
        watchers: Vec::new(),
        expiring: Vec::new(),
        counts: Counts::default(),
    };
    match soak.live().await {
        Ok(()) => Ok(soak.counts),
        Err(error) => {
            let evidence = soak.cluster.keep().await;
            anyhow::bail!("soak {flags} failed: {error:#}\n{}\n{evidence}", soak.model)
        }
    }
}

/// The state of a soak test run. Each kind of step adds its methods in its own module.
struct Soak {
    config: Config,
    cluster: Cluster,
    data: Data,
    model: Model,
    /// The generator is seeded anew for each step, so that the timing of one step does not change the random numbers of later steps.
    random: Random,
    /// Watchers that stay open from step to step.
    watchers: Vec<Watcher>,
    /// Leases that the store may revoke at any moment. The list is empty between steps.
    expiring: Vec<leases::Expiring>,
    counts: Counts,
}

impl Soak {
    async fn live(&mut self) -> Result<()> {
        let started = Instant::now();
        let mut reported = started;
        self.cluster.start_stopped().await.context("first start")?;
        self.open_watchers().await?;
        let mut seeds = Random::new(self.config.seed);
        'rounds: for round in 0.. {
            if matches!(self.config.length, Length::Rounds(rounds) if round >= rounds) {
                break;
            }
            for (number, step) in plan::round(round, &self.config, &mut seeds).into_iter().enumerate() {
                if matches!(self.config.length, Length::Time(time) if started.elapsed() >= time) {
                    break 'rounds;
                }
                let place = format!("round {round}, step {number} ({step:?})");
                if self.config.verbose || reported.elapsed() >= PROGRESS_INTERVAL {
                    println!("{:7.1} s  {place}: {}", started.elapsed().as_secs_f64(), self.model);
                    reported = Instant::now();
                }
                self.random = Random::new(seeds.next());
                self.take(step).await.with_context(|| place.clone())?;
                self.check().await.with_context(|| format!("after {place}"))?;
            }
            self.counts.add(Count::Rounds, 1);
        }
        self.finish().await.context("at the end")
    }

    async fn take(&mut self, step: Step) -> Result<()> {
        match step {
            Step::Grow => self.grow().await,
            Step::Rewrite => self.rewrite_run().await,
            Step::HotKeys => self.write_hot_keys().await,
            Step::Transactions => self.transact().await,
            Step::DeleteRun => self.delete_run().await,
            Step::DeleteNearlyAll => self.delete_nearly_all().await,
            Step::GrantLease => self.grant_lasting_lease().await,
            Step::RevokeLease => self.revoke_lease().await,
            Step::ExpireLeases => self.expire_leases().await,
            Step::Compact(distance, mode) => self.compact(distance, mode).await,
            Step::CompactInsideRun => self.compact_inside_run().await,
            Step::Defragment => self.defragment().await,
            Step::WatchHistory => self.watch_history().await,
            Step::Terminate => self.terminate().await,
            Step::Kill => self.kill().await,
            Step::KillWriting(role) => self.kill_writing(role).await,
            Step::LoseImage => self.lose_image().await,
            Step::Outage => self.outage().await,
            Step::BadLinks => self.write_over_bad_links().await,
            Step::Stalls => self.expire_lease_through_stalls().await,
            Step::Restore => self.restore().await,
        }
    }

    async fn check(&mut self) -> Result<()> {
        self.drain_watchers().await?;
        self.sample().await?;
        self.counts.raise(Count::KeysMax, self.model.keys);
        self.counts.raise(Count::BytesMax, self.model.bytes as usize);
        self.counts.raise(Count::HistoryMax, self.model.changes_from(0).len());
        self.counts.raise(Count::UnavailableReplies, self.cluster.unavailable_replies);
        self.cluster.check_alive()
    }

    async fn finish(&mut self) -> Result<()> {
        self.close_watchers().await?;
        for member in self.cluster.running() {
            self.compare_all(member).await?;
            self.list(member, self.data.all(), self.model.oldest(), reads::Detail::Values).await?;
        }
        self.cluster.running().into_iter().try_for_each(|member| self.cluster.kill(member))
    }

    fn any_member(&mut self) -> usize {
        self.random.pick(&self.cluster.running())
    }
}
