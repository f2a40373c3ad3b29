//! Runs the soak test on one storage, and prints its counts; exits 1 on a failure.
//!
//! `cargo xtask soak --storage raft --duration 1h`

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use conformance::soak::{self, Config, Length, Storage};

#[derive(Parser)]
#[command(about = "Writes, compactions and faults on a large store, with every answer compared with a model")]
struct Arguments {
    #[arg(long, value_enum, default_value = "raft")]
    storage: Storage,
    /// Number of members: 1, or 3 with raft or etcd
    #[arg(long, default_value_t = 1)]
    members: usize,
    /// Seed of the steps and the data [default: a random one]
    #[arg(long)]
    seed: Option<u64>,
    /// Do not begin a new step after this time, such as 90s, 10m or 1h
    #[arg(long, default_value = "10m", value_parser = duration)]
    duration: Duration,
    /// Run this many rounds instead of a fixed time. The first round has every kind of step
    #[arg(long, conflicts_with = "duration")]
    rounds: Option<u64>,
    /// Number of keys of the full store
    #[arg(long, default_value_t = 200_000)]
    keys: usize,
    /// Total size of the values when the store is full, such as 500k, 20M or 1G
    #[arg(long, default_value = "1G", value_parser = bytes)]
    bytes: u64,
    /// Print every step
    #[arg(long)]
    verbose: bool,
}

fn duration(text: &str) -> Result<Duration> {
    with_unit(text, [('s', 1), ('m', 60), ('h', 3600)]).map(Duration::from_secs)
}

fn bytes(text: &str) -> Result<u64> {
    with_unit(text, [('k', 1_000), ('M', 1_000_000), ('G', 1_000_000_000)])
}

fn with_unit(text: &str, units: [(char, u64); 3]) -> Result<u64> {
    let split = units.iter().find_map(|(unit, factor)| Some((text.strip_suffix(*unit)?, *factor)));
    let (digits, factor) = split.unwrap_or((text, 1));
    let number = digits.parse::<u64>().ok().and_then(|number| number.checked_mul(factor));
    let [first, second, third] = units.map(|(unit, _)| unit);
    number.with_context(|| {
        format!("expected a whole number, alone or followed by {first}, {second} or {third}")
    })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let Arguments { storage, members, seed, duration, rounds, keys, bytes, verbose } = Arguments::parse();
    let seed = seed.unwrap_or_else(|| rand::random::<u32>().into());
    let length = rounds.map_or(Length::Time(duration), Length::Rounds);
    match soak::run(&Config { storage, members, seed, keys, bytes, length, verbose }).await {
        Ok(counts) => {
            println!("{counts}seed {seed}: no difference from the model");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
