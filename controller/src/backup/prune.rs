//! Deletes the files that have expired according to `retention`.
//!
//! Invariant: it deletes only files that belong to this cluster and are named like scheduled backups.

use std::io;
use std::time::Duration;

use jiff::Timestamp;

use super::catalog::Catalog;
use super::names::{CHANGES, Changes, Stored};
use super::record::Saved;
use super::retention::Retention;
use super::scheduled::Job;
use super::target::Target;

/// Pruning stops after this many failed deletions in a row. One failure is not enough, because a single file may be locked.
const REFUSALS_MAX: usize = 10;

/// Returns true if it has deleted anything.
pub async fn run(
    job: &Job,
    target: &Target,
    catalog: &Catalog,
    cluster: &str,
    (saved, uptime): (&Saved, Duration),
) -> io::Result<bool> {
    let Some(lineage) = catalog.clusters.get(cluster).filter(|_| !job.settings.append_only) else {
        return Ok(false);
    };
    let retention = Retention { settings: &job.settings, pins: &catalog.pins, now: Timestamp::now(), uptime };
    let expired = retention.expired(lineage, &saved.name);
    let mut changes = Vec::new();
    let note = |name, size| {
        changes.extend(
            Changes::parse(&Stored { name, size })
                .filter(|file| expired.has(file))
                .map(|file| file.file.name),
        );
    };
    target.list(CHANGES, note).await?;
    changes.sort();
    let unfinished = catalog.others.iter().filter(|file| file.is_unfinished() && file.name.contains(cluster));
    let mut outcome = Ok(false);
    let mut refusals = 0;
    for name in unfinished.map(|file| &file.name).chain(&expired.names).chain(&changes) {
        let deleted = target.delete(name).await;
        refusals = if deleted.is_ok() { 0 } else { refusals + 1 };
        outcome = outcome.and(deleted).map(|()| true);
        if refusals == REFUSALS_MAX {
            break;
        }
    }
    outcome
}
