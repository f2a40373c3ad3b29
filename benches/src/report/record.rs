//! The recorded runs from which the manual's figures are made, and their file `performance.csv`.
//!
//! The file has one block for each run, the oldest first: lines `# name: value` that describe the run, then its samples as
//! [`super::csv`] writes them. An empty line separates the blocks.

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::goals::{self, Metric};
use crate::server::Kind;
use crate::suite::Sample;

/// One run of `benches suite`.
#[derive(Debug, Clone)]
pub struct Run {
    pub date: String,
    /// Number of members of each etcd and of each raft store.
    pub members: usize,
    /// Number and length of the rounds, in words.
    pub rounds: String,
    /// Processor, kernel and load.
    pub machine: String,
    /// Releases of the servers.
    pub programs: String,
    /// Anything else that a reader of the figures must know; may be empty.
    pub note: String,
    pub samples: Vec<Sample>,
}

pub fn write(runs: &[Run]) -> String {
    let block = |Run { date, members, rounds, machine, programs, note, samples }: &Run| {
        let note = if note.is_empty() { String::new() } else { format!("# note: {note}\n") };
        format!(
            "# date: {date}\n# members: {members}\n# rounds: {rounds}\n# machine: {machine}\n# programs: {programs}\n{note}{}",
            super::csv(samples)
        )
    };
    runs.iter().map(block).collect::<Vec<_>>().join("\n")
}

pub fn parse(text: &str) -> Result<Vec<Run>> {
    text.split("\n\n").filter(|block| !block.trim().is_empty()).map(parse_run).collect()
}

fn parse_run(block: &str) -> Result<Run> {
    let field = |name: &str| {
        let prefix = format!("# {name}: ");
        let value = block.lines().find_map(|line| line.strip_prefix(&prefix));
        value.map(str::to_owned).with_context(|| format!("a run has no line `{prefix}...`"))
    };
    // The first line after the description names the columns.
    let samples = block.lines().filter(|line| !line.starts_with('#')).skip(1);
    Ok(Run {
        date: field("date")?,
        members: field("members")?.parse().context("invalid number of members")?,
        rounds: field("rounds")?,
        machine: field("machine")?,
        programs: field("programs")?,
        note: field("note").unwrap_or_default(),
        samples: samples
            .map(|line| parse_sample(line).with_context(|| format!("invalid sample: {line}")))
            .collect::<Result<_>>()?,
    })
}

fn parse_sample(line: &str) -> Option<Sample> {
    let [server, round, metric, value, _unit] = line.split(',').collect::<Vec<_>>()[..] else { return None };
    let is_named = |known: &Metric| format!("{known:?}") == metric;
    Some(Sample {
        server: *Kind::value_variants().iter().find(|kind| kind.name() == server)?,
        round: round.parse().ok()?,
        metric: goals::rows(&[]).map(|row| row.metric).find(is_named)?,
        value: value.parse().ok()?,
    })
}
