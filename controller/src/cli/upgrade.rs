//! `k0s upgrade`.

mod checks;
mod cluster;

use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use tokio::time::{Instant, sleep};
use worker::host::paths::Paths;
use worker::host::progress;
use worker::status::Status;

use super::instance::{self, Located, Role};
use super::{LogFlags, PathFlags};
use crate::backup;
use crate::config::release::Kubernetes;
use crate::config::{self, GoDuration, HostAddresses, release};
use crate::operation::survey::Surveyor;
use crate::operation::upgrade_record::{BY_HAND, UpgradeRecord, UpgradeState};
use crate::os::fault;
use crate::upgrade::artifacts::bundles::Bundle;
use crate::upgrade::artifacts::expected::Older;
use crate::upgrade::artifacts::fetch::Fetcher;
use crate::upgrade::by_hand::{ByHand, Change};
use crate::upgrade::download::Source;
use crate::upgrade::preflight::Kind;
use crate::upgrade::rollback::machine;
use crate::upgrade::trial::probes::Prober;
use crate::upgrade::{self, Installed, Wanted, guard};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Time for k0s to stop and start again. A failed upgrade restarts k0s twice.
const RESTART_WITHIN: Duration = Duration::from_secs(180);

#[derive(Debug, Args)]
pub struct Upgrade {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    /// The new k0s binary
    #[arg(value_name = "FILE|URL", required_unless_present = "rollback")]
    source: Option<String>,
    /// Checksum of the new k0s binary [default: the one in FILE.sha256 or URL.sha256]
    #[arg(long, value_name = "HEX")]
    sha256: Option<String>,
    /// Time in which the new release must become healthy. Otherwise this machine rolls back to the old release
    #[arg(long, value_name = "DURATION", default_value = "10m")]
    timeout: GoDuration,
    /// Install the new k0s at once, without checks of the cluster, a backup or an automatic rollback
    #[arg(long)]
    no_trial: bool,
    /// Accept the k0s binary of an older release
    #[arg(long)]
    allow_downgrade: bool,
    /// Image bundle of the new release [default: the bundle next to the new k0s binary, if this node uses image bundles]
    #[arg(long, value_name = "FILE|URL")]
    images: Option<String>,
    /// Check the files, this machine and the cluster, and change nothing
    #[arg(long, conflicts_with = "no_trial")]
    dry_run: bool,
    /// Upgrade even if these checks fail
    #[arg(long, value_name = "CHECK,…", value_delimiter = ',')]
    ignore: Vec<Kind>,
    /// Upgrade this controller even if another controller is being upgraded. The datastore may lose its quorum while both restart
    #[arg(long)]
    force: bool,
    /// Roll back to the k0s binary from before the last upgrade
    #[arg(long, conflicts_with_all = ["source", "sha256", "no_trial", "images", "dry_run", "ignore", "force"])]
    rollback: bool,
    /// With --rollback, on a controller: roll back all machines
    #[arg(long, requires = "rollback", conflicts_with = "source")]
    cluster: bool,
}

impl Upgrade {
    pub fn run(self) -> anyhow::Result<()> {
        worker::host::files::use_usual_umask();
        self.logs.install();
        let located = instance::locate(self.paths.clone().choices())?;
        super::runtime()?.block_on(async {
            let running = upgrade::status(&located.paths).await;
            let installed = match &running {
                Some(status) => guard::announced(&located.paths).with_context(|| {
                    format!(
                        "the running k0s ({}) cannot restart by itself: stop it with `k0s stop`, replace the k0s binary, and \
                         start k0s again",
                        status.version
                    )
                })?,
                None => {
                    let last = UpgradeRecord::read(&located.paths)?.filter(|_| self.rollback);
                    last.map_or_else(guard::installed, |last| Ok(Installed(last.installed)))
                        .context("cannot find the path of the k0s binary")?
                }
            };
            match &self.source {
                Some(source) => self.upgrade(source, &located, installed, running).await,
                None if self.cluster => {
                    anyhow::ensure!(running.is_some_and(|status| status.role == "controller"), "--cluster needs a controller that runs on this machine");
                    let within = super::controller::positive("--timeout", self.timeout)?;
                    cluster::roll_back(&checks::prober(&located)?, &installed, within).await
                }
                None => roll_back(&located, &installed, running).await,
            }
        })
    }

    async fn upgrade(
        &self,
        source: &str,
        located: &Located,
        installed: Installed,
        running: Option<Status>,
    ) -> anyhow::Result<()> {
        let paths = &located.paths;
        let within = super::controller::positive("--timeout", self.timeout)?;
        let new =
            wanted(source, self.sha256.as_ref(), "a URL needs a checksum: give it with --sha256").await?;
        let fetcher = Fetcher::direct(paths);
        let older = if self.allow_downgrade { Older::Allowed } else { Older::Refused };
        let upgrade = upgrade::Upgrade::prepare_with(&fetcher, installed.clone(), &new, older).await?;
        let version = upgrade.version.clone();
        let bundle = match &self.images {
            Some(source) => {
                Some(Bundle::get(&fetcher, &wanted(source, None, "--images needs URL.sha256").await?).await?)
            }
            None => upgrade.images(&fetcher, &new.source).await?,
        };
        let change = if self.force { Change::ForcedUpgrade } else { Change::Upgrade };
        let by_hand = by_hand(located, running.as_ref(), change);
        if upgrade.is_installed() {
            return self.repeat(&installed, &version, bundle, &by_hand, running).await;
        }
        by_hand.check().await?;
        let is_checked = running.is_some() && !self.no_trial;
        let is_controller = running.as_ref().is_some_and(|status| status.role == "controller");
        let prober = (is_checked && is_controller).then(|| checks::prober(located)).transpose()?;
        let before =
            if is_checked { self.check(paths, prober.as_ref(), &version).await? } else { Default::default() };
        if self.dry_run {
            let rest = if running.is_some() {
                ""
            } else {
                "; k0s is not running, so its configuration and the cluster were not checked"
            };
            eprintln!("this machine can be upgraded to {version}{rest}. Nothing was changed");
            return Ok(());
        }
        if let Some(bundle) = bundle {
            bundle.install().await?;
        }
        if self.no_trial || !paths.data_dir.exists() {
            let install = async {
                upgrade.install_without_trial()?;
                eprintln!("installed {version} as {}", installed.0.display());
                restart(paths, running).await
            };
            return by_hand.carry_out(install).await?;
        }
        let id = format!("command {:016x}", rand::random::<u64>());
        let begin_trial = async {
            if let Some(prober) = &prober {
                match backup::saved_configuration(&prober.config, &HostAddresses::detect()?, &paths.data_dir)
                {
                    Some(configuration) => upgrade.take_backup(configuration).await?,
                    None => tracing::warn!("no backup is taken of an external etcd"),
                }
            }
            before.write(paths, &id)?;
            upgrade.begin_trial(&id, within)?;
            by_hand.publish_trial().await;
            anyhow::Ok(())
        };
        by_hand.carry_out(begin_trial).await??;
        let Some(running) = running else {
            eprintln!(
                "k0s is not running: at its next start, k0s tries {version}, and installs that release if it is healthy"
            );
            if located.role() == Some(Role::Controller) {
                eprintln!(
                    "Warning: no backup was taken and the cluster was not checked, because both need a running k0s. To get the \
                     backup and the checks, cancel this upgrade with `k0s upgrade --rollback{}`, start k0s, and repeat the upgrade",
                    located.flags()
                );
            }
            return Ok(());
        };
        fault::step("restart k0s for the trial")?;
        upgrade::restart(running.pid).context("cannot restart k0s")?;
        eprintln!(
            "trying {version}; if it is not healthy within {}, {} runs again. Pods keep running",
            self.timeout,
            release::K0S
        );
        wait_for_trial(paths, &id, within).await?;
        by_hand.publish_trial().await;
        let is_new_minor =
            Kubernetes::parse(&version).is_some_and(|new| new.minor > Kubernetes::default().minor);
        match prober.filter(|_| is_new_minor) {
            Some(prober) => {
                wait_for_end_of_emulation(&prober).await;
                eprintln!(
                    "upgraded to {version}; once all controllers run this release, a rollback needs `k0s restore --replace` \
                     with the backup from before the upgrade"
                );
            }
            None => eprintln!("upgraded to {version}; to roll back, run `k0s upgrade --rollback`"),
        }
        Ok(())
    }

    /// Handles an upgrade whose binary is already installed: installs its images, and restarts k0s if it still
    /// runs another release.
    async fn repeat(
        &self,
        installed: &Installed,
        version: &str,
        bundle: Option<Bundle>,
        by_hand: &ByHand<'_>,
        running: Option<Status>,
    ) -> anyhow::Result<()> {
        eprintln!(
            "{version} is already installed as {}, with the same checksum. The previous binary and its backup are unchanged",
            installed.0.display()
        );
        if self.dry_run {
            return Ok(());
        }
        if let Some(bundle) = bundle {
            bundle.install().await?;
            eprintln!("installed the images");
        }
        let Some(outdated) = running.filter(|running| running.version != version) else { return Ok(()) };
        eprintln!("k0s still runs {}, so it must restart", outdated.version);
        by_hand.carry_out(restart(by_hand.paths, Some(outdated))).await?
    }
}

async fn roll_back(located: &Located, installed: &Installed, running: Option<Status>) -> anyhow::Result<()> {
    let paths = &located.paths;
    let by_hand = by_hand(located, running.as_ref(), Change::Rollback);
    if let Some(UpgradeRecord { state: UpgradeState::RolledBack, from, to, .. }) = UpgradeRecord::read(paths)?
        && from != to
        && running.as_ref().is_some_and(|running| running.version == to)
    {
        eprintln!("{from} is already installed again, but k0s still runs {to}, so it must restart");
        return restart(paths, running).await;
    }
    let roll_back = async {
        if let Some(reason) = machine::refusal(paths, installed).await {
            bail!(reason);
        }
        machine::roll_back(paths, installed, BY_HAND.to_owned())?;
        eprintln!(
            "rolled back: {} is now the k0s binary from before the last upgrade",
            installed.0.display()
        );
        if installed.rolled_back().exists() {
            eprintln!(
                "the newer binary is kept as {}: use it for `restore --replace` if the older binary refuses the data",
                installed.rolled_back().display()
            );
        }
        restart(paths, running).await
    };
    // While the new release is still being tested (on trial), a rollback only cancels the running upgrade. It is not a new operation.
    if UpgradeRecord::is_on_trial(paths) {
        return roll_back.await;
    }
    by_hand.carry_out(roll_back).await?
}

fn by_hand<'a>(located: &'a Located, running: Option<&Status>, change: Change) -> ByHand<'a> {
    let controller = running.filter(|status| status.role == "controller");
    let config = controller.and_then(|_| located.config(&config::Source::Default).ok());
    ByHand {
        paths: &located.paths,
        change,
        surveyor: config.map(|config| Surveyor::of(&located.paths, &config.spec)),
    }
}

/// Waits for the end of the trial (the test period of the new release) with this ID, and fails unless the trial passes.
async fn wait_for_trial(paths: &Paths, id: &str, within: Duration) -> anyhow::Result<()> {
    let _bar = progress::waiting("waiting for the end of the new release's trial (test period)");
    let deadline = Instant::now() + within + 2 * RESTART_WITHIN;
    while Instant::now() < deadline {
        sleep(LOOK_EVERY).await;
        let record = UpgradeRecord::read(paths)?.filter(|record| record.id == id);
        match record.context("another upgrade has replaced this upgrade")? {
            UpgradeRecord { state: UpgradeState::Trial, .. } => {}
            UpgradeRecord { state: UpgradeState::Installed, .. } => return Ok(()),
            UpgradeRecord { state: UpgradeState::RolledBack, from, to, reason, .. } => {
                wait_for_answer(paths, None).await?;
                bail!("{to} has failed its trial, and {from} runs again: {reason}");
            }
        }
    }
    bail!(
        "the trial of the new release has not ended: see `k0s status`. If k0s is stopped, the trial continues at its next start"
    )
}

/// Waits until the components stop emulating the old minor release of Kubernetes. They restart for that once all controllers
/// have the new minor release.
async fn wait_for_end_of_emulation(prober: &Prober) {
    prober.await_end_of_emulation(RESTART_WITHIN).await;
    let end = Instant::now() + RESTART_WITHIN;
    while upgrade::status(&prober.paths).await.as_ref().and_then(upgrade::illness).is_some()
        && Instant::now() < end
    {
        sleep(LOOK_EVERY).await;
    }
}

/// Describes the file to fetch. Its checksum is `sha256` if that is given, or else it is read from the file's `.sha256` file.
async fn wanted(source: &str, sha256: Option<&String>, hint: &'static str) -> anyhow::Result<Wanted> {
    let source = Source::parse(source).map_err(anyhow::Error::msg)?;
    let sha256 = match (sha256, &source) {
        (None, Source::Url(_)) => Some(source.published_checksum().await.context(hint)?),
        (None, Source::File(file)) if file.with_added_extension("sha256").exists() => {
            Some(source.published_checksum().await?)
        }
        (given, _) => given.cloned(),
    };
    Ok(Wanted { source, sha256, version: None })
}

/// Restarts k0s if it is running, and waits until it answers again. It tells the user that k0s may not be ready yet.
async fn restart(paths: &Paths, running: Option<Status>) -> anyhow::Result<()> {
    let Some(running) = running else {
        eprintln!("k0s is not running: its next start uses the installed binary");
        return Ok(());
    };
    fault::step("restart k0s")?;
    upgrade::restart(running.pid).context("cannot restart k0s")?;
    let bar = progress::waiting("restarting k0s");
    wait_for_answer(paths, Some(&running.k0s_vars.invocation_id)).await?;
    drop(bar);
    eprintln!(
        "k0s has restarted, and may not be ready yet: wait until `k0s status` says that it is ready before you continue with \
         another machine"
    );
    Ok(())
}

/// Waits until k0s answers with an invocation ID other than `earlier`.
async fn wait_for_answer(paths: &Paths, earlier: Option<&str>) -> anyhow::Result<()> {
    let answers = async {
        while upgrade::status(paths)
            .await
            .is_none_or(|status| Some(status.k0s_vars.invocation_id.as_str()) == earlier)
        {
            sleep(LOOK_EVERY).await;
        }
    };
    tokio::time::timeout(RESTART_WITHIN, answers)
        .await
        .ok()
        .context("k0s has not started again: `k0s logs k0s` may say why")
}
