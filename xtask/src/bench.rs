//! `cargo xtask bench`: builds the programs to compare, then starts the load generator (crate `benches`) with their paths.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::Args;

use crate::cache::Cache;
use crate::versions::Versions;
use crate::{cargo, upstream};

#[derive(Args)]
pub struct Options {
    /// One short round, printed only; otherwise five rounds, which replace the figures of the manual and the README
    #[arg(long)]
    quick: bool,
    /// Rounds [default: 5, quick: 1]
    #[arg(long)]
    rounds: Option<u32>,
    /// Row numbers in the table of performance goals to measure, for example 7,8,9 [default: all]
    #[arg(long)]
    rows: Option<String>,
    /// Number of members of etcd and of our raft store; with more than one member, the other servers are left out
    #[arg(long, default_value_t = 1)]
    members: u32,
}

pub fn run(root: &Path, cache: &Cache, versions: &Versions, options: &Options) -> Result<()> {
    let upstream = upstream::build(cache, versions, &["kubernetes", "etcd", "kine"])?;
    let release = cargo::build_release(root, &["benches", "kine-rs", "controller"])?;
    let mut suite = Command::new(release.join("benches"));
    suite.arg("suite").arg("--kine").arg(release.join("kine")).arg("--k0s").arg(release.join("k0s"));
    suite.arg("--upstream").arg(upstream).arg("--work-dir").arg(cache.scratch("bench"));
    suite.args(["--members", &options.members.to_string()]);
    if options.quick {
        suite.arg("--quick");
    } else {
        suite.arg("--out").arg(cache.scratch("bench-reports")).arg("--manual").arg(root);
    }
    if let Some(rounds) = options.rounds {
        suite.args(["--rounds", &rounds.to_string()]);
    }
    if let Some(rows) = &options.rows {
        suite.args(["--rows", rows]);
    }
    cargo::run(&mut suite)
}
