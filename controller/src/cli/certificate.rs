//! `k0s certificate`. The rotation commands only write the rotation's record and watch it. The controllers do the work.

mod list;
mod offline;
mod report;
mod rotate;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use serde::Serialize;
use tokio::time::{Instant, sleep};
use worker::host::paths::Paths;

use self::report::{Kind, Report};
use super::instance::{self, Located};
use super::status::{self, Format};
use super::witness::Witness;
use super::{LogFlags, PathFlags, print};
use crate::backup::record::BackupRecord;
use crate::config::{ClusterSpec, Source, release};
use crate::datastore::client::Client;
use crate::kubernetes::api_client;
use crate::operation::rotation_record::{Phase, RotationRecord, RotationStore};

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Time without progress after which the command stops waiting. The rotation continues without the command.
const STALLED_AFTER: Duration = Duration::from_secs(600);
/// The command gives up if the datastore or the API server of this controller has not answered for this long.
const SILENT_MAX: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub struct Certificate {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show every certificate of this machine with its expiry date
    List(Output),
    /// Replace the certificates and keys of all machines, a CA, or the service-account key. If that rotation is already in
    /// progress, wait for it
    Rotate(rotate::Rotate),
    /// Show the phase of the rotation, and what still depends on the old keys
    Status(Output),
    /// Cancel a rotation whose new keys have not signed anything yet
    Cancel,
    /// Stop trusting the keys that a rotation has replaced. This cannot be undone
    DropOld {
        /// Drop the old keys even if these kinds of dependents still need them
        #[arg(long, value_name = "KIND,…", value_delimiter = ',')]
        ignore: Vec<Kind>,
    },
    /// Issue this controller's CAs again with the same keys, if they have expired or will expire soon
    RenewCa {
        /// Configuration file with the lifetimes of the CAs [default: the one that k0s runs with]
        #[arg(short, long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
    /// Let this worker trust a replaced CA again, for example after an older backup was restored
    AcceptCa {
        /// File with a join token that contains the CA to trust
        #[arg(long, value_name = "FILE")]
        token_file: PathBuf,
    },
}

#[derive(Debug, Args)]
struct Output {
    /// Output format [default: text]
    #[arg(short, long, alias = "output", value_name = "FORMAT")]
    out: Option<Format>,
}

/// The controller that runs on this machine.
struct Controller {
    paths: Paths,
    spec: ClusterSpec,
    store: RotationStore,
    /// True if the cluster takes scheduled backups.
    has_backups: bool,
}

impl Certificate {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let located = instance::locate(self.paths.choices())?;
        match self.command {
            Command::List(output) => {
                let entries = list::entries(&located)?;
                output.print(&entries, list::table(&entries))
            }
            Command::Rotate(rotate) => Controller::with(&located, async |controller| {
                rotate.begin(controller).await?;
                controller.wait().await
            }),
            Command::Status(output) => Controller::with(&located, async |controller| {
                let report = Report::of(controller, &controller.store.read().await?.0).await?;
                output.print(&report, report.to_string())
            }),
            Command::RenewCa { config } => offline::renew(&located, config),
            Command::AcceptCa { token_file } => offline::accept(&located, token_file),
            Command::Cancel => Controller::with(&located, async |controller| controller.cancel().await),
            Command::DropOld { ignore } => {
                Controller::with(&located, async |controller| controller.drop_old(&ignore).await)
            }
        }
    }
}

impl Output {
    fn print(&self, document: &impl Serialize, text: String) -> anyhow::Result<()> {
        print(&self.out.map_or(Ok(text), |format| format.write(document))?)
    }
}

impl Controller {
    fn with(
        located: &Located,
        work: impl AsyncFnOnce(&Controller) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let running = status::of(located)?;
        ensure!(
            running.role == "controller",
            "run this command on a controller, because a rotation affects all machines"
        );
        ensure!(
            running.version == release::K0S,
            "the running k0s is {}, but this k0s binary is {}: restart k0s first",
            running.version,
            release::K0S
        );
        let paths = located.paths.clone();
        let spec = located.config(&Source::Default)?.spec;
        super::runtime()?.block_on(async {
            // The configuration of a witness may lack the controllers' spec.backup.
            let has_backups = spec.backup.is_some()
                || Witness::of(located).is_some()
                    && !BackupRecord::read(&Client::of(&paths.datastore_socket())?).await?.series.is_empty();
            work(&Controller { store: RotationStore::of(&paths, &spec), paths, spec, has_backups }).await
        })
    }

    fn client(&self) -> anyhow::Result<kube::Client> {
        Ok(api_client::admin(&self.paths, &self.spec.api)?)
    }

    async fn cancel(&self) -> anyhow::Result<()> {
        let (record, _) = self.store.read().await?;
        ensure!(record.phase != Phase::Done, "no rotation is in flight");
        if record.phase == Phase::Trust {
            self.store.update(&record, RotationRecord::cancel).await?;
        }
        let is_cancelled = self.store.read().await?.0.is_cancelled();
        ensure!(
            is_cancelled,
            "the new keys are in use already: finish this rotation with `k0s certificate drop-old`, and then start a new rotation"
        );
        self.wait().await
    }

    async fn drop_old(&self, ignored: &[Kind]) -> anyhow::Result<()> {
        let (record, _) = self.store.read().await?;
        ensure!(record.id.number > 0, "no key was replaced: see `k0s certificate rotate --help`");
        ensure!(
            record.phase >= Phase::Waiting,
            "the new keys are not in use everywhere yet: see `k0s certificate status`"
        );
        if record.phase == Phase::Waiting {
            Report::of(self, &record).await?.check(ignored)?;
            self.store.update(&record, |record| record.enter(Phase::Drop)).await?;
        } else if record.phase == Phase::Done {
            eprintln!("the old keys were dropped already, so nothing was changed");
        }
        self.wait().await
    }

    /// Shows the progress until the rotation is done or waits for the operator, and then prints the rotation's status.
    async fn wait(&self) -> anyhow::Result<()> {
        const GOES_ON: &str = "the rotation continues in the background";
        let mut last = RotationRecord::default();
        let mut moved = Instant::now();
        let mut answered = Instant::now();
        while moved.elapsed() < STALLED_AFTER {
            match self.store.read().await {
                Ok((record, _))
                    if matches!(record.phase, Phase::Waiting | Phase::Done) && record.activity.is_empty() =>
                {
                    return print(&Report::of(self, &record).await?.to_string());
                }
                Ok((record, _)) => {
                    if record.phase != last.phase {
                        eprintln!("{:?}: {}", record.phase, record.phase.meaning());
                    }
                    if record.activity != last.activity && !record.activity.is_empty() {
                        eprintln!("  {}", record.activity);
                        moved = Instant::now();
                    }
                    (last, answered) = (record, Instant::now());
                }
                Err(error) if answered.elapsed() > SILENT_MAX => return Err(error).context(GOES_ON),
                Err(_) => {}
            }
            sleep(LOOK_EVERY).await;
        }
        bail!(
            "no progress for {} minutes: see `k0s status` on the machines; {GOES_ON}",
            STALLED_AFTER.as_secs() / 60
        )
    }
}
