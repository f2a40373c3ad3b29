//! `benches replay` and `benches growth`, which start one server and print figures while they run.

use std::path::{PathBuf, absolute};
use std::time::Duration;

use anyhow::{Context, Result};
use benches::server::{Kind, Program};
use clap::Args;
use tempfile::TempDir;

use super::seconds;

#[derive(Args)]
struct Server {
    /// Our kine, or etcd
    #[arg(long)]
    program: PathBuf,
    #[arg(long, default_value = "raft")]
    kind: Kind,
    /// Directory on the disk to be measured
    #[arg(long)]
    work_dir: PathBuf,
}

#[derive(Args)]
pub struct Replay {
    #[command(flatten)]
    server: Server,
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(1..1_000_000))]
    nodes: u64,
    /// Pods on each node
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=250))]
    pods_per_node: u64,
    /// Duration of the load in seconds
    #[arg(long, default_value = "3600", value_parser = seconds)]
    duration: Duration,
    /// Seconds between two lines of figures
    #[arg(long, default_value = "300", value_parser = seconds)]
    report_every: Duration,
    /// Factor by which the simulated cluster's time is sped up
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=60))]
    speed: u32,
}

#[derive(Args)]
pub struct Growth {
    #[command(flatten)]
    server: Server,
    /// Sizes of the store to measure, as numbers of keys in ascending order
    #[arg(long, value_delimiter = ',', default_value = "100000,1000000,10000000")]
    keys: Vec<u64>,
    /// Instead of the usual figures, measure how long a member of a three-member group takes to catch up after being down
    #[arg(long)]
    catch_up: bool,
}

impl Server {
    fn prepare(&self) -> Result<(Program, TempDir)> {
        let work_dir = absolute(&self.work_dir)?;
        let dir = std::fs::create_dir_all(&work_dir).and_then(|()| tempfile::tempdir_in(&work_dir));
        let dir = dir.with_context(|| format!("cannot create a directory in {}", work_dir.display()))?;
        Ok((Program::new(self.kind, absolute(&self.program)?), dir))
    }
}

impl Replay {
    pub async fn run(self) -> Result<()> {
        let Replay { server, nodes, pods_per_node, duration, report_every, speed } = self;
        let (program, dir) = server.prepare()?;
        let replay =
            benches::replay::Replay { nodes, pods: nodes * pods_per_node, duration, report_every, speed };
        replay.run(&program, dir.path()).await
    }
}

impl Growth {
    pub async fn run(self) -> Result<()> {
        let (program, dir) = self.server.prepare()?;
        match self.catch_up {
            true => benches::growth::catch_up(&program, dir.path(), &self.keys).await,
            false => benches::growth::run(&program, dir.path(), &self.keys).await,
        }
    }
}
