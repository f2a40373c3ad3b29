//! `k0s check`, and the command that its pods run.

mod starting;

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use worker::host::progress;

use super::screen::{Page, Row, Screen, Tone};
use super::status::Format;
use super::{LogFlags, PathFlags, instance, output};
use crate::config::{GoDuration, Source};
use crate::health::check::{self, Line, Summary, Verdict, in_pod};
use crate::os::signals::Signals;

const DEFAULT_LIMIT: Duration = Duration::from_secs(60);
/// An error about `--node` names at most this many nodes.
const NODES_SHOWN: usize = 8;
const LIMITS: std::ops::RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(3600);

#[derive(Debug, Args)]
pub struct Check {
    /// Test only these nodes [default: all]
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    node: Vec<String>,
    /// Time limit of the check, and of the wait for a controller that is still starting. Slow machines and hundreds of nodes need more [default: 1m, after a wait of at most 3m]
    #[arg(long, value_name = "DURATION")]
    timeout: Option<GoDuration>,
    /// Output format [default: text]
    #[arg(short, long, alias = "out", value_name = "FORMAT")]
    output: Option<Format>,
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
}

/// The arguments of a test pod. A pod without `targets` is a server, which the other pods probe.
#[derive(Debug, Args)]
pub struct InPod {
    #[arg(long, default_value_t = 0)]
    milliseconds: u32,
    targets: Vec<String>,
}

impl Check {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let valid = |timeout: GoDuration| {
            timeout
                .to_std()
                .filter(|limit| LIMITS.contains(limit))
                .context("--timeout must be between 10s and 1h")
        };
        let limit = self.timeout.map(valid).transpose()?;
        let runtime = super::runtime()?;
        let located = instance::locate(self.paths.clone().choices())?;
        runtime.block_on(starting::wait(&located, limit.unwrap_or(starting::READY_WITHIN)));
        // Locate k0s again, because it publishes its configuration during its start.
        let located = instance::locate(self.paths.choices())?;
        ensure!(
            located.paths.pki("admin.crt").try_exists().unwrap_or(true),
            "{} does not contain the keys of a controller",
            located.paths.data_dir.display()
        );
        let options = check::Options {
            config: located.config(&Source::Default)?,
            paths: located.paths,
            nodes: self.node,
            limit: limit.unwrap_or(DEFAULT_LIMIT),
            counts: std::sync::Arc::new(|_| true),
        };
        let screen = Screen::of(std::io::stdout()).filter(|_| self.output.is_none());
        // Refuse an unknown node only on a terminal. In a script, the check reports that node as a failed probe. If the API does
        // not answer, the check reports why.
        if screen.is_some()
            && !options.nodes.is_empty()
            && let Some(known) = runtime.block_on(check::node_names(&options))
        {
            refuse_unknown(&options.nodes, known)?;
        }
        let summary = runtime.block_on(async {
            let mut signals = Signals::listen()?;
            let _bar = progress::waiting("checking the cluster");
            anyhow::Ok(check::run(&options, signals.stop()).await)
        })?;
        match (self.output, screen) {
            (Some(format), _) => super::print(&format.write(&summary)?),
            (None, Some(screen)) => output::print_page(&page(&summary, screen)),
            (None, None) => super::print(&summary.to_string()),
        }?;
        ensure!(summary.passed, "the check has failed");
        Ok(())
    }
}

/// Fails if a node that was asked for does not exist, and names the nodes with the most similar names.
fn refuse_unknown(asked: &[String], mut known: Vec<String>) -> anyhow::Result<()> {
    let Some(unknown) = asked.iter().find(|name| !known.contains(name)) else { return Ok(()) };
    ensure!(!known.is_empty(), "--node: the cluster has no node {unknown:?}, and no other nodes either");
    known.sort_by_cached_key(|name| strsim::levenshtein(name, unknown));
    let more = known.len().saturating_sub(NODES_SHOWN);
    known.truncate(NODES_SHOWN);
    known.extend((more > 0).then(|| format!("and {more} more")));
    bail!("--node: the cluster has no node {unknown:?}; its nodes are: {}", known.join(", "))
}

fn page(summary: &Summary, screen: Screen) -> Page {
    let row = |Line { verdict, probe, details, remedy }| {
        let tone = match verdict {
            Verdict::Passed => Tone::Good,
            Verdict::Skipped => Tone::Faint,
            Verdict::Warning => Tone::Warning,
            Verdict::Failed => Tone::Bad,
        };
        let remedy = (!remedy.is_empty()).then(|| Tone::Strong.of(format!("Remedy: {remedy}")));
        Row {
            cells: vec![tone.of(verdict.word()), Tone::Plain.of(probe)],
            notes: [Tone::Plain.of(details)].into_iter().chain(remedy).collect(),
        }
    };
    let mut page = Page::new(screen);
    page.table(0, &Vec::from_iter(summary.lines().map(row)));
    page.blank();
    page.sentences(&[if summary.passed { Tone::Good } else { Tone::Bad }.of(summary.counts())]);
    page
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_node_is_refused_with_the_most_similar_name_first() {
        let known = || vec!["worker".to_owned(), "one".to_owned()];
        refuse_unknown(&["one".to_owned()], known()).unwrap();
        let error = refuse_unknown(&["one".to_owned(), "on".to_owned()], known()).unwrap_err();
        assert_eq!(error.to_string(), "--node: the cluster has no node \"on\"; its nodes are: one, worker");
    }
}
