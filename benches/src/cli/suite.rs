//! `benches suite`, which `cargo xtask bench` calls with the paths of everything it has built.

use std::fs;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use benches::controller::Controller;
use benches::effort::Effort;
use benches::goals;
use benches::report::record::Run;
use benches::report::{self, Report, page};
use benches::server::{Kind, Program};
use benches::suite::Suite;
use clap::Args;

#[derive(Args)]
pub struct Options {
    /// Our kine
    #[arg(long)]
    kine: PathBuf,
    /// Our k0s
    #[arg(long)]
    k0s: PathBuf,
    /// Directory with etcd, kine (the Go one) and the Kubernetes binaries
    #[arg(long)]
    upstream: PathBuf,
    /// One short round
    #[arg(long)]
    quick: bool,
    /// Rounds [default: 5, quick: 1]
    #[arg(long)]
    rounds: Option<u32>,
    /// Rows of the table of goals to measure, for example 7,8,9 [default: all rows, and some additional figures]
    #[arg(long, value_delimiter = ',')]
    rows: Vec<u32>,
    /// Servers to measure [default: all]. A row needs both of the servers that it compares
    #[arg(long, value_delimiter = ',')]
    servers: Vec<Kind>,
    /// Number of members of etcd and of our raft store. With more than one member, the other servers are left out
    #[arg(long, default_value = "1")]
    members: NonZeroUsize,
    #[arg(long, default_value_t = 0)]
    server_core: usize,
    #[arg(long, default_value_t = 1)]
    client_core: usize,
    /// Directory for the servers' data while they are measured
    #[arg(long)]
    work_dir: PathBuf,
    /// Directory for <date>.md and <date>.csv [default: print only]
    #[arg(long)]
    out: Option<PathBuf>,
    /// Checkout of the repository whose manual and README get the newly measured figures
    #[arg(long, value_name = "DIR")]
    manual: Option<PathBuf>,
}

impl Options {
    pub async fn run(self) -> Result<()> {
        let effort = if self.quick { Effort::QUICK } else { Effort::FULL };
        let rounds = self.rounds.unwrap_or(if self.quick { 1 } else { 5 });
        ensure!(rounds > 0, "--rounds must be at least 1");
        let program = |kind, path| Program { members: self.members.get(), ..Program::new(kind, path) };
        let mut programs = vec![
            program(Kind::Ours, self.kine.clone()),
            program(Kind::Raft, self.kine.clone()),
            program(Kind::Etcd, self.upstream.join("etcd")),
            program(Kind::Kine, self.upstream.join("kine")),
        ];
        programs.retain(|program| self.servers.is_empty() || self.servers.contains(&program.kind));
        programs.retain(|program| program.members == 1 || matches!(program.kind, Kind::Raft | Kind::Etcd));
        let header = self.header(&programs, rounds)?;
        let run = self.description(&programs, rounds)?;
        let suite = Suite {
            programs,
            controller: Controller {
                k0s: self.k0s.clone(),
                kine: self.kine.clone(),
                upstream: self.upstream.clone(),
            },
            server_core: self.server_core,
            client_core: self.client_core,
            effort,
            rounds,
            rows: self.rows.clone(),
            work_dir: self.work_dir.clone(),
        };
        let samples = suite.run().await?;
        let report = Report::new(&samples);
        let document = format!("{header}\n{}", report.markdown(goals::rows(&self.rows)));
        println!("{document}");
        if let Some(out) = &self.out {
            write_files(out, &document, &report::csv(&samples))?;
        }
        if let Some(root) = &self.manual {
            let saturated =
                "The load generator used its whole core at times, so throughputs are lower bounds.";
            let note = if report.client_saturated() { saturated.to_owned() } else { String::new() };
            page::publish(root, Run { note, samples, ..run })?;
        }
        Ok(())
    }

    /// Describes the run for the manual, without its results.
    fn description(&self, programs: &[Program], rounds: u32) -> Result<Run> {
        let mut releases: Vec<String> =
            programs.iter().map(|program| release(&program.path)).collect::<Result<_>>()?;
        // Our SQLite store and our raft store are the same program.
        releases.dedup();
        Ok(Run {
            date: date()?,
            members: self.members.get(),
            rounds: format!("{rounds} {}", if self.quick { "short" } else { "full" }),
            machine: format!("{}, load {}", machine(), load_average()),
            programs: releases.join(", "),
            note: String::new(),
            samples: Vec::new(),
        })
    }

    /// Description of the run, complete enough to repeat it.
    fn header(&self, programs: &[Program], rounds: u32) -> Result<String> {
        let mut text = format!(
            "# Benchmarks, {}\n\n`cargo xtask bench`: {rounds} round(s) a server, interleaved, fresh directories. Figures are medians of the \
             rounds, ratios medians of the rounds' own ratios: bigger is better for us. Server pinned to core {}, load generator \
             to core {}.\nPeers at their own defaults; kine's on SQLite is \
             `synchronous=NORMAL` (may lose its last writes at a power cut), all others sync every commit.\n\n",
            date()?,
            self.server_core,
            self.client_core,
        );
        text += &format!("- machine: {}\n", machine());
        text += &format!("- load average at the start (0 is best): {}\n", load_average());
        if self.members.get() > 1 {
            text += &format!(
                "- {} members share the server's core and the disk, except in rows 36 and up. Clients use the leader. CPU and memory \
                 are the leader's, written bytes those of all members.\n",
                self.members
            );
        }
        for program in programs {
            text += &format!("- {}: {}\n", program.kind.name(), release(&program.path)?);
        }
        Ok(text)
    }
}

/// Returns the processor model and the kernel release.
fn machine() -> String {
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpu.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or("unknown");
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    format!("{}, Linux {}", model.trim_start_matches([' ', '\t', ':']), kernel.trim())
}

fn load_average() -> String {
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    load.split(' ').next().unwrap_or("unknown").to_owned()
}

fn date() -> Result<String> {
    let output = Command::new("date").args(["--utc", "+%F"]).output().context("cannot run date")?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns the first line of the program's `--version` output.
fn release(program: &Path) -> Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or("unknown").to_owned())
}

fn write_files(dir: &Path, document: &str, csv: &str) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let date = date()?;
    for (extension, content) in [("md", document), ("csv", csv)] {
        let path = dir.join(format!("{date}.{extension}"));
        fs::write(&path, content).with_context(|| format!("cannot write {}", path.display()))?;
        eprintln!("wrote {}", path.display());
    }
    Ok(())
}
