//! The differences between a restored cluster and the one that was saved: higher revisions, no upgrade in flight, and no claim to the target.
//!
//! The restore leaves a note beside the database. The first start acts on it before kube-apiserver runs, whatever the storage is then.

use std::io;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use worker::host::paths::Paths;
use worker::status::problems::{Reporter, Severity};

use super::record::{BackupRecord, Restored};
use crate::datastore::client::Client;
use crate::kubernetes::resources::plan::{ATTEMPT, Progress, State, Status};

/// In the directory of the database.
pub const NOTE: &str = "restored";
const PLAN: &str = "/registry/autopilot.k0sproject.io/plans/autopilot";
/// Of the leases that let one controller do a part. Their holders are gone.
const LEASES: [&str; 2] = [
    "/registry/leases/kube-node-lease/k0s-backup",
    "/registry/leases/kube-node-lease/k0s-endpoint-reconciler",
];
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The beginning of 2026. Microseconds from there stay exact in JSON's numbers for 285 years.
const EPOCH: Timestamp = Timestamp::constant(1_767_225_600, 0);
/// A clock that has counted less, which is twelve days, was not set.
const CLOCK_MIN: i64 = 1_000_000_000_000;
/// For revisions that no backup has. etcd's documentation has this number: a week of 1,500 writes a second.
const UNSAVED_MAX: i64 = 1_000_000_000;

/// The revision at which a restored store begins, with nothing before it, so that clients of every earlier life read everything anew.
///
/// It counts microseconds, which no cluster's writes overtake. So it is also above a life that has left no backup.
pub fn first_revision(highest_known: i64, now: Timestamp) -> i64 {
    let of_clock = (now.as_microsecond() - EPOCH.as_microsecond()).max(0);
    match of_clock > highest_known.max(CLOCK_MIN) {
        true => of_clock,
        // This clock is behind, or an earlier one was ahead. Each later restore still begins higher.
        false => highest_known.saturating_add(UNSAVED_MAX + of_clock),
    }
}

/// Waits until the datastore has taken the changes.
pub async fn begin(paths: &Paths) {
    let problem = Reporter::new("restore");
    while let Err(error) = try_begin(paths).await {
        problem.report(Severity::NotReady, format!("cannot complete it: {error}"), "");
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

async fn try_begin(paths: &Paths) -> io::Result<()> {
    let note = paths.database_dir().join(NOTE);
    if !note.exists() {
        return Ok(());
    }
    let restored: Restored = serde_json::from_slice(&std::fs::read(&note)?).unwrap_or_default();
    let datastore = Client::of(&paths.datastore_socket())?;
    // Release 100 ignores the note, and may have run since.
    if let Some(plan) = datastore.get(PLAN).await?.filter(|plan| plan.mod_revision < restored.revision) {
        match serde_json::from_slice(&plan.value) {
            Ok(plan @ Value::Object(_)) => drop(datastore.put(PLAN, ended(plan).to_string().into()).await?),
            // It is encrypted.
            _ => datastore.delete(PLAN).await?,
        }
    }
    for lease in LEASES {
        datastore.delete(lease).await?;
    }
    BackupRecord::update(&datastore, |record| {
        *record = BackupRecord { restored: Some(restored.clone()), ..BackupRecord::default() }
    })
    .await?;
    std::fs::remove_file(&note)?;
    std::fs::File::open(paths.database_dir())?.sync_all()
}

/// A Plan that has failed also keeps an UpdateConfig from making the next.
fn ended(mut plan: Value) -> Value {
    let mut status: Status = serde_json::from_value(plan["status"].clone()).unwrap_or_default();
    if !status.state.is_final() {
        status.commands.retain(|command| command.state == State::Completed);
        let description = "the cluster was restored while it ran".to_owned();
        status.commands.push(Progress {
            id: status.commands.len(),
            state: State::ApplyFailed,
            description,
            ..Progress::default()
        });
        plan["status"] = json!(Status { state: State::ApplyFailed, ..status });
    }
    // Without it, a final status counts for any specification.
    json_patch::merge(&mut plan, &json!({"metadata": {"annotations": {ATTEMPT: null}}}));
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_life_begins_above_the_known_revisions_whatever_the_clock_says() {
        let year = Duration::from_hours(365 * 24);
        let earlier = first_revision(500, EPOCH + year);
        assert!(first_revision(400, EPOCH + year + Duration::from_secs(1)) >= earlier + 1_000_000);
        for clock in [Timestamp::UNIX_EPOCH, EPOCH + year / 2] {
            assert!([500, earlier].iter().all(|known| first_revision(*known, clock) >= known + UNSAVED_MAX));
        }
    }
}
