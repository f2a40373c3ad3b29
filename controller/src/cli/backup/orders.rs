//! The commands that change a backup target: `k0s backup now`, `adopt`, `pin` and `unpin`.
//!
//! `now` and `adopt` record their request in the datastore, and wait for the controller that takes the backups.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clap::{Args, Subcommand};
use tokio::time::{Instant, sleep};
use worker::status::problems::Severity;

use crate::backup::catalog::{Choice, Detail};
use crate::backup::names::PINS;
use crate::backup::record::BackupRecord;
use crate::cli::instance::Located;
use crate::cli::target::TargetFlags;
use crate::cli::witness::Witness;
use crate::cli::{print, runtime, status};
use crate::config::{Location, Source};
use crate::datastore::client::Client;

const LOOK_EVERY: Duration = Duration::from_millis(250);
const SAVED_WITHIN: Duration = Duration::from_secs(3600);
/// The command fails once an error has lasted this long. The delay gives the controller time to retry.
const FAILS_AFTER: Duration = Duration::from_secs(20);

#[derive(Debug, Subcommand)]
pub enum Order {
    /// Save an archive to spec.backup.target, and print its name
    Now {
        /// Protect the archive from automatic deletion until you run `k0s backup unpin`
        #[arg(long)]
        pin: bool,
    },
    /// Make this cluster the owner of spec.backup.target. Any other copy of the cluster stops writing backups there
    Adopt,
    /// Protect an archive from automatic deletion, regardless of spec.backup.keep
    Pin(Pin),
    /// Let a pinned archive expire
    Unpin(Pin),
}

#[derive(Debug, Args)]
pub struct Pin {
    /// Name of the archive, as `k0s backup list` shows it
    archive: String,
    #[command(flatten)]
    flags: TargetFlags,
}

impl Order {
    pub fn run(self, located: &Located) -> anyhow::Result<()> {
        match self {
            Order::Now { pin } => {
                let archive = save(located, false)?;
                print(&format!("{archive}\n"))?;
                if pin { Pin { archive, flags: TargetFlags::default() }.set(true, located) } else { Ok(()) }
            }
            Order::Adopt => print(&format!(
                "the target is this cluster's, and has the new archive {}\n",
                save(located, true)?
            )),
            Order::Pin(pin) => pin.set(true, located),
            Order::Unpin(pin) => pin.set(false, located),
        }
    }
}

/// Runs `k0s backup --save-path s3://...`, which accepts only the bucket of `spec.backup.target`.
pub fn save_to(bucket: &str, located: &Located) -> anyhow::Result<()> {
    Witness::of(located).map(|witness| witness.check_target(located)).transpose()?;
    let target = configured(located)?;
    ensure!(
        bucket.parse::<Location>() == target.parse(),
        "--save-path takes a directory, or the bucket of spec.backup.target, which is {target}"
    );
    Order::Now { pin: false }.run(located)
}

fn configured(located: &Located) -> anyhow::Result<String> {
    // Fail if k0s is not running, because the target must come from the configuration of the running k0s.
    status::of(located)?;
    let backup = located.config(&Source::Default)?.spec.backup;
    Ok(backup
        .context(
            "this controller has no spec.backup: set it and restart k0s, or use `k0s backup --save-path DIR`",
        )?
        .target)
}

/// Requests an archive, waits until it is saved, and returns its name.
fn save(located: &Located, adopts: bool) -> anyhow::Result<String> {
    let target = configured(located)?;
    let archive = runtime()?.block_on(async {
        let datastore = Client::of(&located.paths.datastore_socket())?;
        // The request that is written below gets this revision, or a later one.
        let revision = datastore.revision().await? + 1;
        BackupRecord::update(&datastore, |record| {
            record.wanted_revision = record.wanted_revision.max(revision);
            record.wants_adoption |= adopts;
        })
        .await?;
        let saved = until_saved(&datastore, revision).await;
        if saved.is_err() && adopts {
            // Cancel the adoption. By the time the backup target answers, it may no longer be the target that the user meant to adopt.
            BackupRecord::update(&datastore, |record| record.wants_adoption = false).await?;
        }
        saved
    })?;
    ensure!(
        !matches!(target.parse(), Ok(Location::Directory(path)) if !path.join(&archive).exists()),
        "another controller (see `k0s status`) has saved {archive} to its own {target}, which this machine does not see: all \
         controllers must share that directory"
    );
    Ok(archive)
}

async fn until_saved(datastore: &Client, revision: i64) -> anyhow::Result<String> {
    let _bar = worker::host::progress::waiting("saving an archive");
    let begun = Instant::now();
    let mut last_sound = begun;
    while begun.elapsed() < SAVED_WITHIN {
        let record = BackupRecord::read(datastore).await?;
        if record.saved.revision >= revision && !record.wants_adoption {
            return Ok(record.saved.name);
        }
        match record.report.problems.iter().find(|problem| problem.severity == Severity::Error) {
            Some(problem) if last_sound.elapsed() > FAILS_AFTER => {
                bail!("the archive is not saved yet: {problem}")
            }
            Some(_) => {}
            None => last_sound = Instant::now(),
        }
        sleep(LOOK_EVERY).await;
    }
    bail!("the archive is not saved yet: see `k0s status`")
}

impl Pin {
    fn set(&self, is_pinned: bool, located: &Located) -> anyhow::Result<()> {
        let (reader, catalog) = self.flags.open(None, located, Detail::Outline)?;
        let archive = &self.archive;
        let name = format!("{PINS}{archive}");
        if !is_pinned {
            ensure!(catalog.pins.contains(archive), "{archive} is not pinned: see `k0s backup list`");
            return reader.runtime.block_on(reader.target.delete(&name)).context("cannot unpin the archive");
        }
        if catalog.pins.contains(archive) {
            eprintln!("{archive} is pinned already");
        }
        catalog
            .lineage(Choice { archive: Some(archive), series: None })
            .map_err(anyhow::Error::msg)
            .context("cannot use the backup target")?;
        reader
            .runtime
            .block_on(reader.target.put_bytes(&name, Bytes::new()))
            .context("cannot pin the archive")
    }
}
