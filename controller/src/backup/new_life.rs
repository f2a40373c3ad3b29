//! Keeps the cluster from acting on outdated records after a restore, or after a database failover that has lost commits.
//!
//! A restore leaves a note file beside the database. The first start acts on the note before kube-apiserver runs, whichever
//! storage is configured then. A failover happens while the controllers run. Its only sign is a jump in the revisions, which
//! [`follow`] looks for.
//!
//! Invariant: after either event, no machine continues an operation (such as an upgrade) that was recorded before the event.
//! `docs/internals/going-back.md` lists every record.

mod controllers;
mod operations;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use jiff::Timestamp;
use worker::host::paths::Paths;
use worker::status::problems::{Reporter, Severity};

pub use self::controllers::Own;
use self::operations::Cause;
use super::record::{BackupRecord, Restored};
use crate::datastore::client::Client;
use crate::operation::upgrade_record::UpgradeRecord;
use crate::os::failure_log::FailureLog;
use crate::os::fault;

/// The name of the file in `<data>/db` that a restore leaves for the next start.
pub const NOTE: &str = "restored";
/// This key has no value. The difference between its mod revision and the store's revision shows whether the
/// store has skipped revisions.
const CONTINUITY: &str = "/k0s/continuity";
/// The number of revisions that the datastore skips when it continues after lost commits.
const JUMP_MIN: i64 = 1_000_000_000;
/// [`CONTINUITY`] is written again after this many revisions, so that ordinary writes never add up to a jump.
const RENEW_AFTER: i64 = JUMP_MIN / 10;
const LOOK_EVERY: Duration = Duration::from_secs(2);
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The beginning of 2026. For the next 285 years, the number of microseconds since then fits into a JSON number without rounding.
const EPOCH: Timestamp = Timestamp::constant(1_767_225_600, 0);
/// If the clock shows a time less than this many microseconds (about twelve days) after [`EPOCH`], it is assumed not to be set.
const CLOCK_MIN: i64 = 1_000_000_000_000;
/// A margin for revisions that are in no backup. The number is from etcd's documentation: a week of 1,500 writes a second.
const UNSAVED_MAX: i64 = 1_000_000_000;

/// Returns the revision at which a restored store begins. The store has no history before this revision, so every client from
/// before the restore must read everything again.
///
/// The revision is the current time in microseconds, and no cluster writes more than once a microsecond. So the revision is higher
/// than any that the cluster has used before, even if those revisions are in no backup.
pub fn first_revision(highest_known: i64, now: Timestamp) -> i64 {
    let of_clock = (now.as_microsecond() - EPOCH.as_microsecond()).max(0);
    match of_clock > highest_known.max(CLOCK_MIN) {
        true => of_clock,
        // This machine's clock is behind, or an earlier restore ran with a clock that was ahead. Add the clock's value anyway, so that
        // a later restore still begins at a higher revision.
        false => highest_known.saturating_add(UNSAVED_MAX + of_clock),
    }
}

/// Completes a restore at the first start after it, and retries until the datastore has accepted the changes.
pub async fn begin(paths: &Paths, own: &Own) {
    let problem = Reporter::new("restore");
    while let Err(error) = try_begin(paths, own).await {
        problem.report(Severity::NotReady, format!("cannot complete the restore: {error}"), "");
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

async fn try_begin(paths: &Paths, own: &Own) -> io::Result<()> {
    let note = paths.database_dir().join(NOTE);
    if !note.exists() {
        return Ok(());
    }
    let restored: Restored = serde_json::from_slice(&std::fs::read(&note)?).unwrap_or_default();
    let datastore = Client::of(&paths.datastore_socket())?;
    let departed = controllers::Departed::find(&datastore, own, restored.revision).await?;
    fault::step("end the operations of the backup")?;
    operations::end_upgrade(&datastore, Cause::Restore, restored.revision, &departed.nodes).await?;
    operations::end_move(&datastore, restored.revision).await?;
    fault::step("forget the other controllers")?;
    departed.forget(&datastore).await?;
    datastore.put(CONTINUITY, Vec::new()).await?;
    BackupRecord::update(&datastore, |record| {
        *record = BackupRecord { restored: Some(restored.clone()), ..BackupRecord::default() }
    })
    .await?;
    fault::step("remove the note of the restore")?;
    std::fs::remove_file(&note)?;
    std::fs::File::open(paths.database_dir())?.sync_all()
}

/// Ends a running upgrade whenever the datastore has lost commits, even if the loss happened while this controller was stopped.
pub async fn follow(paths: &Paths) -> Infallible {
    let mut failures = FailureLog::new("cannot find out whether the datastore has lost commits".to_owned());
    // Earlier releases do not update `CONTINUITY`. A jump in the revisions that happened under an earlier release must not end the
    // Plan that is installing this release.
    let mut jumps = if UpgradeRecord::is_on_trial(paths) { Jumps::MayBeOld } else { Jumps::Count };
    loop {
        let looked = async { look(&Client::of(&paths.datastore_socket())?, jumps).await };
        if failures.note(looked.await.map_err(|error| error.to_string())).is_some() {
            jumps = Jumps::Count;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Jumps {
    Count,
    MayBeOld,
}

async fn look(datastore: &Client, jumps: Jumps) -> io::Result<()> {
    let now = datastore.revision().await?;
    let written = datastore.get(CONTINUITY).await?.map(|key| key.mod_revision);
    match written {
        Some(written) if now - written < RENEW_AFTER => return Ok(()),
        Some(written) if now - written >= JUMP_MIN && jumps == Jumps::Count => {
            tracing::warn!(
                "the datastore has reverted to an earlier state, so k0s stops any running Plan, and every machine keeps its release"
            );
            operations::end_upgrade(datastore, Cause::LostCommits, written + JUMP_MIN, &[]).await?;
        }
        _ => {}
    }
    datastore.replace(CONTINUITY, written.unwrap_or(0), Vec::new()).await.map(drop)
}
