//! `benches backup`.

use std::path::{PathBuf, absolute};

use anyhow::Result;
use benches::backup::Backup;
use clap::{Args, ValueEnum};

#[derive(Clone, Copy, ValueEnum)]
enum Experiment {
    /// Creates with and without continuous backup
    Writes,
    /// Restores of 1 GB, with and without 100,000 later changes, and drills
    Restores,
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
    /// Existing directory for the cluster's data and the target
    #[arg(long)]
    work_dir: PathBuf,
    #[arg(long, default_value_t = 5)]
    rounds: u32,
}

impl Options {
    pub async fn run(self) -> Result<()> {
        let backup = Backup { k0s: absolute(self.k0s)?, upstream: absolute(self.upstream)? };
        let work_dir = absolute(self.work_dir)?;
        match self.experiment {
            Experiment::Writes => backup.writes(&work_dir, self.rounds).await,
            Experiment::Restores => backup.restores(&work_dir, self.rounds).await,
        }
    }
}
