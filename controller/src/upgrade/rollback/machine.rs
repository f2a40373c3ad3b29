//! Puts this machine's previous binary back, after checking that this binary can run again.

use worker::host::files::FileError;
use worker::host::paths::Paths;

use crate::config::release::{Kubernetes, Release};
use crate::datastore::moves::Moves;
use crate::datastore::skew::Evidence;
use crate::operation::upgrade_record::{UpgradeRecord, UpgradeState};
use crate::plan::programs::Program;
use crate::upgrade::artifacts::examine::{self, ValidationError};
use crate::upgrade::artifacts::expected::{Expected, Older};
use crate::upgrade::{
    Installed, UpgradeError, has_same_content, lock, note_rollback, refuse_own_rotation, remove, rename,
};

/// Ends the trial of a new release, or puts the previous binary back if no trial runs. A running k0s must be restarted
/// afterwards. The call can be repeated after an interruption.
pub fn roll_back(paths: &Paths, installed: &Installed, reason: String) -> Result<(), UpgradeError> {
    let _lock = lock(installed)?;
    let record = UpgradeRecord::read(paths)?;
    if let Some(UpgradeRecord { state: UpgradeState::RolledBack, from, to, .. }) = &record {
        return Err(UpgradeError::Refused(format!(
            "this machine has already rolled back from {to} to {from}"
        )));
    }
    let is_previous_installed = match &record {
        Some(record) => record.state == UpgradeState::Trial || is_put_back(installed)?,
        None => false,
    };
    if !is_previous_installed {
        put_back(installed)?;
    }
    Ok(record.map_or(Ok(()), |record| note_rollback(paths, record, reason))?)
}

fn put_back(installed: &Installed) -> Result<(), UpgradeError> {
    let previous = installed.previous();
    if !previous.is_file() {
        return Err(UpgradeError::Refused(format!(
            "there is no previous binary to roll back to: {} is missing",
            previous.display()
        )));
    }
    remove(&installed.rolled_back())?;
    // Keep the newer binary by a hard link, which needs no space, because the rollback must work on a full disk.
    if let Err(error) = std::fs::hard_link(&installed.0, installed.rolled_back()) {
        tracing::warn!(
            "cannot keep a copy of the newer binary as {}: {error}",
            installed.rolled_back().display()
        );
    }
    Ok(rename(&previous, &installed.0)?)
}

/// True if a rollback has replaced the binary. If the upgrade record shows no rollback, the rollback was interrupted.
fn is_put_back(installed: &Installed) -> Result<bool, FileError> {
    let newer = installed.rolled_back();
    Ok(!installed.previous().exists() && newer.is_file() && !has_same_content(&newer, &installed.0)?)
}

/// The reason why the previous binary, or the Kubernetes in it, would not be able to start on this controller's data.
async fn skew(paths: &Paths) -> Option<String> {
    let UpgradeRecord { from, installed, .. } = UpgradeRecord::read(paths).ok()??;
    if let Some(target) = Moves::in_use(paths) {
        return Some(format!(
            "the previous release {from} might not know that the datastore was moved: {}; then restart k0s",
            target.remedy()
        ));
    }
    if paths.bin_dir.is_some() {
        return None;
    }
    let previous = Program { file: Installed(installed).previous(), release: Kubernetes::parse(&from) };
    Evidence::in_datastore(paths).await.ok()?.refusal(&previous)
}

/// The reason why the previous binary would certainly not start. An operator who rolls back by hand may accept other risks.
pub async fn refusal(paths: &Paths, installed: &Installed) -> Option<String> {
    if let Some(reason) = skew(paths).await {
        return Some(reason);
    }
    let file =
        Some(installed.previous()).filter(|file| file.is_file() && !UpgradeRecord::is_on_trial(paths))?;
    match examine::configuration(&file, paths).await {
        Err(refusal @ ValidationError::Refused(_)) => Some(format!(
            "{} {refusal}; correct the configuration, or run `k0s stop` first to roll back anyway",
            file.display()
        )),
        Ok(()) | Err(ValidationError::NotTried(_)) => None,
    }
}

/// Examines the previous binary as strictly as a new one, because it gets no trial run, and an operator may not be present.
pub async fn examine(paths: &Paths, installed: &Installed) -> Result<(), String> {
    skew(paths).await.map_or(Ok(()), Err)?;
    // A command that bypasses the check for conflicting operations may have begun a rotation. Roll back anyway, unless the
    // previous release cannot finish that rotation.
    let previous = UpgradeRecord::read(paths).ok().flatten().and_then(|record| Release::parse(&record.from));
    if !previous.is_some_and(Release::follows_rotations) {
        refuse_own_rotation(paths).map_err(|error| error.to_string())?;
    }
    let file = installed.previous();
    let any = Expected { releases: Vec::new(), older: Older::Allowed };
    examine::new_file(&file, &any, paths)
        .await
        .map(drop)
        .map_err(|reason| format!("{} {reason}", file.display()))
}
