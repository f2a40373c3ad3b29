//! Finds out whether this machine's previous file can run again.

use worker::host::paths::Paths;

use super::expected::{Expected, Older};
use super::{Installed, Record, examine};
use crate::programs::Program;
use crate::release::Kubernetes;
use crate::skew::Evidence;

/// The reason why the previous Kubernetes would not start on the data of the controller that runs here.
pub async fn skew(paths: &Paths) -> Option<String> {
    let Record { from, installed, .. } = Record::read(paths).ok()?.filter(|_| paths.bin_dir.is_none())?;
    let previous = Program { file: Installed(installed).previous(), release: Kubernetes::parse(&from) };
    Evidence::in_datastore(paths).await.ok()?.refusal(&previous)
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
