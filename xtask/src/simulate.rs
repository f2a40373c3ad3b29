//! `cargo xtask simulate`: runs the raft simulator for hours. `make test` runs only its first 500 seeds.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::Args;

#[derive(Args)]
pub struct Options {
    /// Duration of the run
    #[arg(long, default_value_t = 1.0)]
    hours: f64,
    /// First seed. Repeated runs need different seeds to find anything new
    #[arg(long, default_value_t = 1_000_000)]
    seed: u64,
}

pub fn run(root: &Path, options: &Options) -> Result<()> {
    let mut cargo = Command::new("cargo");
    cargo.current_dir(root).args(["run", "--quiet", "--release", "--package", "raftstore"]);
    cargo.args(["--features", "simulator", "--example", "simulate", "--"]);
    crate::cargo::run(cargo.arg(options.hours.to_string()).arg(options.seed.to_string()))
}
