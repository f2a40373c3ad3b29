//! `k0s datastore move`. `moving::begin` writes the move's record, the controllers do the work, and this
//! command shows the progress.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use kine_rs::about::MAX_REQUEST_BYTES;
use tokio::time::{Instant, sleep};
use worker::host::progress;

use super::Controller;
use crate::cli::instance::Located;
use crate::cli::print;
use crate::config::{Datastore, Kine, Secret, Source, StorageType, hidden_in};
use crate::datastore::existing;
use crate::datastore::moves::Target;
use crate::moving::begin::{self, Request};
use crate::operation::move_record::{Board, MoveState, Step};

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The command stops waiting after this time without progress. It is longer than the time that controllers wait for each other.
const UNCHANGED_MAX: Duration = Duration::from_secs(90);

#[derive(Debug, Args)]
pub struct Move {
    /// The new storage
    #[arg(long, value_parser = ["raft", "sqlite", "postgres", "mysql"], required_unless_present = "cancel")]
    to: Option<String>,
    /// URL of the database, without a password
    #[arg(long, value_name = "URL")]
    data_source: Option<Secret>,
    /// Read the settings of the new database from this k0s.yaml
    #[arg(long, short, value_name = "FILE", conflicts_with = "data_source")]
    config: Option<PathBuf>,
    /// Check whether the move is possible, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Confirm that only this cluster uses the external etcd
    #[arg(long)]
    no_other_clients: bool,
    /// Temporary port for raft, while upstream's etcd still uses port 2380
    #[arg(long, value_name = "PORT", default_value_t = 2382, value_parser = clap::value_parser!(u16).range(1..))]
    interim_port: u16,
    /// Cancel the move that is in progress
    #[arg(long, conflicts_with_all = ["to", "dry_run"])]
    cancel: bool,
}

impl Move {
    pub(super) async fn run(self, controller: &Controller, located: &Located) -> anyhow::Result<()> {
        let Controller { paths, spec, board } = controller;
        let seen = board.read().await.context(
            "cannot read the state of the move: check that the datastore is running (`k0s status`). If it is an etcd with \
             authentication, also check that k0s has the role root",
        )?;
        let Some(kind) = &self.to else {
            eprintln!("the old datastore stays in use: {}", begin::cancel(board, &seen).await?);
            return print("The move is cancelled.\n");
        };
        let target = self.target(kind.parse()?, located)?;
        let new = target.datastore(&spec.storage, paths)?;
        let is_upstream = existing::runs_etcd(&spec.datastore(&paths.data_dir)?, paths);
        let request = Request {
            paths,
            spec,
            target: &target,
            is_dry_run: self.dry_run,
            is_only_client: self.no_other_clients,
            interim_port: self.interim_port,
        };
        let to = request.name()?;
        let Some(id) = request.begin(board, &seen).await? else {
            if !self.dry_run {
                controller.remove_member_objects(&new).await?;
            }
            return print(&format!("The cluster uses {to} already.\n"));
        };
        watch(board, id).await?;
        if self.dry_run {
            return print(&format!("The cluster can move to {to}.\n"));
        }
        controller.remove_member_objects(&new).await?;
        print(&format!("The cluster uses {to}.\n"))?;
        if !(is_upstream && matches!(new, Datastore::Raft { .. })) {
            print(&format!("On each controller, {}.\n", target.remedy()))?;
        }
        if spec.storage.etcd.request_bytes_max() != MAX_REQUEST_BYTES {
            eprintln!("Keep max-request-bytes in spec.storage.etcd: it also applies to the new storage.");
        }
        print("When `k0s check` passes, remove the old data with `k0s datastore prune` on each controller.\n")
    }

    fn target(&self, kind: StorageType, located: &Located) -> anyhow::Result<Target> {
        if matches!(kind, StorageType::Raft | StorageType::Sqlite) {
            ensure!(
                self.data_source.is_none() && self.config.is_none(),
                "{kind} is kept in the data directory: leave out --data-source and --config"
            );
            return Ok(Target::of(kind, None));
        }
        let kine = match (&self.data_source, &self.config) {
            (Some(url), _) => {
                // This error is safe to print, because the parser's message never contains the password.
                kine_rs::config::parse_endpoint(url.reveal()).context("--data-source is not valid")?;
                ensure!(
                    hidden_in(url.reveal()) == url.reveal(),
                    "--data-source has a password, which other users could see: use its parameter password_file, or --config"
                );
                Kine { data_source: url.clone(), ..Kine::default() }
            }
            (None, Some(file)) => {
                let kine = located.config_of(&Source::from_flag(Some(file)))?.spec.storage.kine;
                kine.with_context(|| format!("{} has no spec.storage.kine.dataSource", file.display()))?
            }
            (None, None) => bail!("name the database with --data-source or --config"),
        };
        Ok(Target::of(kind, Some(&kine)))
    }
}

/// Shows the progress until the move has ended on all controllers.
async fn watch(board: &Board, id: u64) -> anyhow::Result<()> {
    let mut shown = String::new();
    let mut bar = None;
    let mut news = (Vec::new(), Instant::now());
    let mut outstanding = String::new();
    let mut warned = BTreeSet::new();
    while news.1.elapsed() < UNCHANGED_MAX {
        sleep(LOOK_EVERY).await;
        let seen = match board.read().await {
            Ok(seen) => seen,
            Err(error) => {
                outstanding = format!("this controller's datastore does not answer ({error:#})");
                continue;
            }
        };
        let record = seen
            .record
            .filter(|record| record.id == id)
            .context("another move has started in the meantime")?;
        for warning in seen.reports.values().flat_map(|report| &report.warnings) {
            if warned.insert(warning.clone()) {
                eprintln!("Warning: {warning}");
            }
        }
        let late = Vec::from_iter(
            seen.reports
                .iter()
                .filter(|(_, report)| report.step != Step::Done)
                .map(|(name, _)| name.as_str()),
        );
        outstanding = "the controllers are making no progress".to_owned();
        let (work, done, total) = match record.state {
            MoveState::Failed(reason) => bail!("the old datastore stays in use: {reason}"),
            MoveState::Checked => return Ok(()),
            MoveState::Arrived if late.is_empty() => return Ok(()),
            MoveState::Arrived => {
                outstanding = format!(
                    "the cluster uses {}, but {} has not finished the move yet (remove a lost machine with \
                     `k0s etcd leave --peer-address ADDRESS`)",
                    record.to,
                    late.join(", ")
                );
                ("switched to the new datastore; retiring the old datastore".to_owned(), 0, 0)
            }
            _ => seen.reports.get(&record.leader).and_then(|leader| leader.progress.clone()).unwrap_or((
                "checking all controllers".to_owned(),
                0,
                0,
            )),
        };
        let revisions = Vec::from_iter(seen.reports.values().map(|report| report.revision));
        if revisions != news.0 {
            news = (revisions, Instant::now());
        }
        if work != shown {
            drop(bar.take());
            let new = bar.insert(if total > 0 {
                progress::bytes(&work, Some(total))
            } else {
                progress::waiting(&work)
            });
            if new.is_hidden() {
                eprintln!("{work}");
            }
            shown = work;
        }
        bar.iter().for_each(|bar| bar.set_position(done));
    }
    bail!(
        "{outstanding}: see `k0s status` on each controller, and repeat this command when all controllers are running"
    )
}
