//! `benches backup`.

use std::path::{PathBuf, absolute};

use anyhow::Result;
use benches::backup::Backup;
use clap::{Args, ValueEnum};

#[derive(Clone, Copy, ValueEnum)]
enum Experiment {
    /// Create requests with and without continuous backup
    Writes,
    /// Create requests with and without the local history
    History,
    /// Restores of 1 GB, with and without 100,000 later changes, and test restores (drills)
    Restores,
    /// Moves of 1 GB between storages under 500 writes a second, compared with a snapshot and a restore
    Moves,
}

#[derive(Args)]
pub struct Options {
    experiment: Experiment,
    /// Our k0s
    #[arg(long)]
    k0s: PathBuf,
    /// Directory with the Kubernetes binaries
    #[arg(long)]
    upstream: PathBuf,
    /// Existing directory for the cluster's data and the backup target
    #[arg(long)]
    work_dir: PathBuf,
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Storages to which the data is moved in turn, starting from raft. The default tries every pair of storages in both directions
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "sqlite,raft,postgres,raft,mysql,sqlite,postgres,mysql,postgres,sqlite,mysql,raft"
    )]
    route: Vec<String>,
    /// Objects of 10 kB that are moved
    #[arg(long, default_value_t = 100_000)]
    objects: u64,
}

impl Options {
    pub async fn run(self) -> Result<()> {
        let backup = Backup { k0s: absolute(self.k0s)?, upstream: absolute(self.upstream)? };
        let work_dir = absolute(self.work_dir)?;
        match self.experiment {
            Experiment::Moves => backup.moves(&work_dir, &self.route, self.objects).await,
            Experiment::Writes => backup.writes(&work_dir, self.rounds).await,
            Experiment::History => backup.writes_with_history(&work_dir, self.rounds).await,
            Experiment::Restores => backup.restores(&work_dir, self.rounds).await,
        }
    }
}
