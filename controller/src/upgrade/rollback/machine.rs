//! Finds out whether this machine's previous file can run again.

use worker::host::paths::Paths;

use crate::config::release::Kubernetes;
use crate::datastore::moves::Moves;
use crate::datastore::skew::Evidence;
use crate::operation::upgrade_record::UpgradeRecord;
use crate::plan::programs::Program;
use crate::upgrade::Installed;
use crate::upgrade::artifacts::examine;
use crate::upgrade::artifacts::expected::{Expected, Older};

/// The reason why the previous file or its Kubernetes would not start on the data of the controller that runs here.
async fn skew(paths: &Paths) -> Option<String> {
    let UpgradeRecord { from, installed, .. } = UpgradeRecord::read(paths).ok()??;
    if let Some(target) = Moves::in_use(paths) {
        return Some(format!(
            "{from} may not follow the move of the datastore: {}; then restart k0s",
            target.remedy()
        ));
    }
    if paths.bin_dir.is_some() {
        return None;
    }
    let previous = Program { file: Installed(installed).previous(), release: Kubernetes::parse(&from) };
    Evidence::in_datastore(paths).await.ok()?.refusal(&previous)
}

/// The reason why it would certainly not start. An operator who rolls back by hand may accept other risks.
pub async fn refusal(paths: &Paths, installed: &Installed) -> Option<String> {
    if let Some(reason) = skew(paths).await {
        return Some(reason);
    }
    let file =
        Some(installed.previous()).filter(|file| file.is_file() && !UpgradeRecord::is_on_trial(paths))?;
    let reason = examine::configuration(&file, paths)
        .await
        .err()
        .filter(|reason| reason.starts_with("refuses") && !reason.contains("cannot unpack"))?;
    Some(format!("{} {reason}; correct that, or go back all the same after `k0s stop`", file.display()))
}

/// Examines the previous file as a new one is: no trial follows, and nobody may be there.
pub async fn examine(paths: &Paths, installed: &Installed) -> Result<(), String> {
    skew(paths).await.map_or(Ok(()), Err)?;
    let (file, any) = (installed.previous(), Expected { releases: Vec::new(), older: Older::Allowed });
    examine::new_file(&file, &any, paths)
        .await
        .map(drop)
        .map_err(|reason| format!("{} {reason}", file.display()))
}
