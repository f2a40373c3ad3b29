//! Replaces the k0s binary on this machine in a way that can be rolled back.
//!
//! ```text
//! download, verify, examine ─► backup ─► record: Trial ─► restart ─► guard runs the new file ─┬─ healthy ─► it replaces the old one
//!                                                                                             └─ not ─► the old one goes on
//! ```
//! Invariant: the installed binary is always one that has worked. The old release stays installed until the new one has passed
//! its *trial*, in which the old release runs and judges it. So even a new binary that does not start leaves the machine working.
//! Every step can be repeated after a power cut. `k0s upgrade` and `agent` call this.
//!
//! | module | job |
//! |---|---|
//! | `artifacts`, `download`, `preflight` | Get and examine the new files, and check the cluster, before anything stops. |
//! | `guard`, `trial` | The old release's side of a trial, and the new release's. |
//! | `by_hand` | Takes `k0s upgrade` through the gate of `operation`. |
//! | `autopilot`, `agent` | The leader's and each machine's side of a Plan. They talk through a `signal`. `plan` has the rules. |
//! | `rollback` | Returns one machine, or the whole cluster, to the previous release. |
//! | `releases`, `fleet` | Keep track of the release of every machine. |

pub mod agent;
pub(crate) mod artifacts;
pub(crate) mod autopilot;
pub(crate) mod by_hand;
pub(crate) mod context;
pub mod download;
pub(crate) mod fleet;
#[doc(hidden)]
pub mod fuzzing;
pub mod guard;
pub(crate) mod plan;
pub(crate) mod preflight;
pub(crate) mod releases;
pub(crate) mod rollback;
pub mod signal;
pub(crate) mod trial;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Pid;
use sha2::{Digest, Sha256};
use worker::host::causes::with_causes;
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;
use worker::status::{Status, client};

use self::artifacts::{bundles, examine, expected};
use crate::backup;
pub use crate::compat::upgrade::*;
use crate::config::release;
use crate::operation::upgrade_record;
use crate::operation::upgrade_record::{UpgradeRecord, UpgradeState};
use crate::os::blocking::blocking;
use crate::os::fault;
pub use crate::os::signals::RESTART;
use artifacts::bundles::Bundle;
use artifacts::expected::{Expected, Older};
use artifacts::fetch::Fetcher;
use download::{DownloadError, Source};

/// The default time in which a new release must become healthy.
pub const HEALTHY_WITHIN: Duration = Duration::from_secs(600);
const BACKUP: &str = "backup.tar.gz";
const SECRET: Access = Access::new(0o600);

#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    #[error(transparent)]
    Download(#[from] DownloadError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("cannot take the backup")]
    Backup(#[from] backup::BackupError),
    #[error("{0}")]
    Refused(String),
}

/// The path of the installed k0s binary. The other binaries of an upgrade are in the same directory, so that a rename can replace
/// one with another atomically.
#[derive(Debug, Clone)]
pub struct Installed(pub PathBuf);

impl Installed {
    fn beside(&self, prefix: &str, suffix: &str) -> PathBuf {
        let name = self.0.file_name().unwrap_or_default().to_string_lossy();
        self.0.with_file_name(format!("{prefix}{name}.{suffix}"))
    }

    fn downloaded(&self) -> PathBuf {
        self.beside(".", "download")
    }

    /// The path of the new binary during its trial. After the trial, the binary also keeps this name until the next start, because
    /// the new k0s reads its embedded programs from this path.
    fn on_trial(&self) -> PathBuf {
        self.beside(".", "trial")
    }

    pub fn previous(&self) -> PathBuf {
        self.beside("", "previous")
    }

    /// The path of the newer binary that the last rollback has removed from use. It may be the only binary that can restore the
    /// backup from before the upgrade with `k0s restore --replace`.
    pub(crate) fn rolled_back(&self) -> PathBuf {
        self.beside("", "rolled-back")
    }

    /// Makes `new` the installed binary, and keeps the old binary as the previous one.
    fn replace_by(&self, new: &Path) -> Result<(), FileError> {
        if worker::host::paths::same_file(new, &self.0) {
            return Ok(());
        }
        let [old_link, new_link] = ["old", "new"].map(|suffix| self.beside(".", suffix));
        for (file, link) in [(self.0.as_path(), &old_link), (new, &new_link)] {
            remove(link)?;
            // Some file systems have no hard links.
            let linked = fs::hard_link(file, link).or_else(|_| fs::copy(file, link).map(drop));
            linked.map_err(FileError::on("write", link))?;
            files::sync(link)?;
        }
        rename(&old_link, &self.previous())?;
        rename(&new_link, &self.0)?;
        remove(&self.rolled_back())?;
        // If both names were links to the same file, the rename has left `old_link` in place.
        remove(&old_link)
    }
}

fn remove(file: &Path) -> Result<(), FileError> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(FileError::on("remove", file)(error)),
        _ => Ok(()),
    }
}

fn rename(from: &Path, to: &Path) -> Result<(), FileError> {
    fault::file_step("rename", from)?;
    fs::rename(from, to).map_err(FileError::on("write", to))?;
    fault::file_step("sync the new name of", from)?;
    files::sync(to)
}

fn has_same_content(first: &Path, second: &Path) -> Result<bool, FileError> {
    let size = |file: &Path| fs::metadata(file).map(|found| found.len()).map_err(FileError::on("read", file));
    let checksum = |file: &Path| {
        let mut hash = Sha256::new();
        File::open(file)
            .and_then(|mut opened| io::copy(&mut opened, &mut hash))
            .map(|_| hash.finalize())
            .map_err(FileError::on("read", file))
    };
    Ok(size(first)? == size(second)? && checksum(first)? == checksum(second)?)
}

/// The source of a new k0s binary or image bundle, with its expected checksum and release.
#[derive(Debug, Clone)]
pub struct Wanted {
    pub source: Source,
    pub sha256: Option<String>,
    /// The expected release. `None` accepts any release that may follow the running one.
    pub version: Option<String>,
}

/// One upgrade of this machine. Only one exists at a time. Dropping it removes a downloaded binary that was not put to use.
pub struct Upgrade {
    paths: Paths,
    installed: Installed,
    /// The release of the new binary.
    pub version: String,
    is_installed: bool,
    _lock: File,
}

impl Upgrade {
    /// Downloads the new binary and examines it. Nothing that runs is changed.
    pub(crate) async fn prepare_with(
        fetcher: &Fetcher<'_>,
        installed: Installed,
        wanted: &Wanted,
        older: Older,
    ) -> Result<Upgrade, UpgradeError> {
        let paths = fetcher.paths;
        let lock = lock(&installed)?;
        if let Some(UpgradeRecord { state: UpgradeState::Trial, starts, .. }) = UpgradeRecord::read(paths)? {
            let remedy = if starts == 0 {
                "start or restart k0s to begin the trial"
            } else {
                "wait until the trial ends"
            };
            return Err(UpgradeError::Refused(format!(
                "another upgrade is on trial: {remedy}, or cancel the upgrade with `k0s upgrade --rollback`"
            )));
        }
        let mut upgrade = Upgrade {
            paths: paths.clone(),
            installed,
            version: String::new(),
            is_installed: false,
            _lock: lock,
        };
        let file = upgrade.installed.downloaded();
        let old = &upgrade.installed.0;
        fetcher.get(&wanted.source, wanted.sha256.as_deref(), &file).await.map_err(DownloadError::from)?;
        let mode = fs::metadata(old).map_err(FileError::on("read", old))?.permissions();
        fs::set_permissions(&file, mode).map_err(FileError::on("write", &file))?;
        let releases = wanted
            .version
            .iter()
            .cloned()
            .chain(expected::named_release(&wanted.source, "k0s", paths))
            .collect();
        fault::file_step("examine", &file)?;
        let examined = examine::new_file(&file, &Expected { releases, older }, paths).await;
        upgrade.version =
            examined.map_err(|reason| UpgradeError::Refused(format!("{} {reason}", wanted.source)))?;
        let old = old.clone();
        upgrade.is_installed = blocking(move || has_same_content(&file, &old)).await?;
        Ok(upgrade)
    }

    /// True if the new binary is identical to the installed one. Such a binary must not go through a trial. The trial would overwrite
    /// the previous binary and the backup from before the last upgrade, and a rollback needs those two files.
    pub(crate) fn is_installed(&self) -> bool {
        self.is_installed
    }

    /// The image bundle that accompanies the new binary from `source`, if this node needs it.
    pub(crate) async fn images(
        &self,
        fetcher: &Fetcher<'_>,
        source: &Source,
    ) -> Result<Option<Bundle>, UpgradeError> {
        Bundle::of_release(fetcher, source, &self.installed.downloaded()).await
    }

    /// Backs up the cluster before the new release touches it. `configuration` is that of the running controller.
    pub async fn take_backup(&self, configuration: String) -> Result<(), UpgradeError> {
        let paths = self.paths.clone();
        upgrade_record::make_directory(&paths)?;
        let file = paths.upgrade_dir().join(BACKUP);
        fault::file_step("write", &file)?;
        let write = move || {
            files::replace_with(&file, SECRET, |out| {
                backup::write_without_images(out, &paths, &configuration).map(drop)
            })
        };
        Ok(blocking(write).await?)
    }

    /// Makes the next start run the new binary on trial. `id` names this upgrade in the [`UpgradeRecord`].
    pub fn begin_trial(self, id: &str, within: Duration) -> Result<(), UpgradeError> {
        rename(&self.installed.downloaded(), &self.installed.on_trial())?;
        let record = UpgradeRecord {
            id: id.to_owned(),
            installed: self.installed.0.clone(),
            from: release::K0S.to_owned(),
            to: self.version.clone(),
            seconds: within.as_secs(),
            starts: 0,
            state: UpgradeState::Trial,
            reason: String::new(),
        };
        Ok(record.write(&self.paths)?)
    }

    pub fn install_without_trial(self) -> Result<(), UpgradeError> {
        self.installed.replace_by(&self.installed.downloaded())?;
        Ok(remove(&upgrade_record::file(&self.paths))?)
    }
}

impl Drop for Upgrade {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.installed.downloaded()) {
            tracing::warn!("{}", with_causes(&error));
        }
    }
}

/// Fails if this machine is in the middle of a rotation of keys. Two kinds of callers need this, because they have not asked
/// `operation::gate`: a program that uses this crate, and a machine in a Plan whose leader runs an earlier release.
pub(crate) fn refuse_own_rotation(paths: &Paths) -> Result<(), UpgradeError> {
    if paths.pki(crate::pki::journal::FILE).exists() {
        return Err(UpgradeError::Refused(
            "a rotation of keys is in flight: finish it first (see `k0s certificate status`)".to_owned(),
        ));
    }
    Ok(())
}

fn lock(installed: &Installed) -> Result<File, UpgradeError> {
    let file = File::open(&installed.0).map_err(FileError::on("open", &installed.0))?;
    file.try_lock().map_err(|_| {
        UpgradeError::Refused(
            "another upgrade of this machine is in flight: wait for it to finish or, if its Plan is paused, delete the Plan"
                .to_owned(),
        )
    })?;
    Ok(file)
}

fn note_rollback(paths: &Paths, record: UpgradeRecord, reason: String) -> Result<(), FileError> {
    let rolled_back = release::Release::parse(&record.to).filter(|_| record.to != record.from);
    UpgradeRecord { state: UpgradeState::RolledBack, reason, ..record }.write(paths)?;
    bundles::remove_of(paths, |release| Some(release) == rolled_back)
}

/// The status of the k0s that runs on this machine. `None` if no k0s answers.
pub async fn status(paths: &Paths) -> Option<Status> {
    serde_json::from_slice(&client::get(&paths.status_socket, "/status").await.ok()?).ok()
}

/// The reason why a machine with this status is not healthy.
pub fn illness(status: &Status) -> Option<String> {
    if status.ready != Some(true) {
        return Some(status.problems.first().map_or("k0s is not ready".to_owned(), ToString::to_string));
    }
    let lag = status.datastore.as_ref().and_then(|datastore| datastore.lag_entries);
    let is_behind = lag.is_some_and(|lag| lag > crate::datastore::condition::LAG_ENTRIES_MAX);
    is_behind.then(|| "this machine's member of the datastore has not caught up".to_owned())
}

pub fn restart(pid: u32) -> io::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(rustix::process::kill_process(pid, RESTART)?)
}
