//! `k0s check`, and the command that its pods run.

use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use worker::host::progress;

use super::status::Format;
use super::{LogFlags, PathFlags, instance};
use crate::config::{GoDuration, Source};
use crate::health::check::{self, in_pod};
use crate::os::signals::Signals;

const LIMITS: std::ops::RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(3600);

#[derive(Debug, Args)]
pub struct Check {
    /// Probe these nodes only [default: all]
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    node: Vec<String>,
    /// Time after which the check has ended; slow machines and hundreds of nodes need more
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    timeout: GoDuration,
    /// Output format; without it plain text
    #[arg(short, long, alias = "out", value_name = "FORMAT")]
    output: Option<Format>,
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
}

/// Without targets it is the server.
#[derive(Debug, Args)]
pub struct InPod {
    #[arg(long, default_value_t = 0)]
    milliseconds: u32,
    targets: Vec<String>,
}

impl Check {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let limit = self
            .timeout
            .to_std()
            .filter(|limit| LIMITS.contains(limit))
            .context("--timeout must be between 10s and 1h")?;
        let located = instance::locate(self.paths.choices())?;
        ensure!(
            located.paths.pki("admin.crt").try_exists().unwrap_or(true),
            "{} is not the data directory of a controller: run `k0s check` on a controller, and `k0s status` on a worker",
            located.paths.data_dir.display()
        );
        let options = check::Options {
            config: located.config(&Source::Default)?,
            paths: located.paths,
            nodes: self.node,
            limit,
            counts: std::sync::Arc::new(|_| true),
        };
        let summary = super::runtime()?.block_on(async {
            let mut signals = Signals::listen()?;
            let _bar = progress::waiting("checking the cluster");
            anyhow::Ok(check::run(&options, signals.stop()).await)
        })?;
        super::print(&self.output.map_or_else(|| Ok(summary.to_string()), |format| format.write(&summary))?)?;
        ensure!(summary.passed, "the check has failed");
        Ok(())
    }
}

impl InPod {
    pub fn run(self) -> anyhow::Result<()> {
        let work = async {
            if self.targets.is_empty() {
                return in_pod::serve().await;
            }
            let results = in_pod::probe(&self.targets, Duration::from_millis(self.milliseconds.into())).await;
            std::fs::write("/dev/termination-log", results)
        };
        super::runtime()?.block_on(async {
            // The first process of a container ignores signals for which it has no handler.
            let mut signals = Signals::listen()?;
            tokio::select! {
                ended = work => Ok(ended?),
                () = signals.stop() => Ok(()),
            }
        })
    }
}
