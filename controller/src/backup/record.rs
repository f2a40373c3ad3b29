//! The datastore key in which a cluster keeps the state of its backups. Controllers and commands communicate through it.

use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use worker::status::Reach;
use worker::status::problems::Problem;

use crate::datastore::client::Client;
use crate::operation::record::Record;

pub const KEY: &str = "/k0s/backup/record";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupRecord {
    /// The name of the last series of backups that this cluster has begun. The next field is the target of that series.
    pub series: String,
    pub target: String,
    /// A new series of backups that is being started. Its first file (its link) may or may not have reached the target yet.
    pub pending: String,
    /// Set by a restore, and cleared when the first series of backups after the restore begins.
    pub restored: Option<Restored>,
    /// True once the target was found to have changes that this datastore lacks. This must be stored, because the datastore's
    /// revision will later overtake the target's revision. A comparison would then no longer show the difference.
    pub is_behind: bool,
    /// Set by `k0s backup adopt`.
    pub wants_adoption: bool,
    /// Set by `k0s backup now`, which requests an archive that has at least this revision.
    pub wanted_revision: i64,
    pub saved: Saved,
    pub uptime: Duration,
    pub report: Report,
}

/// Describes the last restore. The names of the backup series are empty if a single archive file was restored.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Restored {
    /// The series of backups from which the data was restored.
    pub series: String,
    /// The series of backups that was the current one in the target at the time of the restore.
    pub head: String,
    /// The revision at which the restored store begins. It is higher than every revision in the backup.
    pub revision: i64,
}

/// The newest archive that was uploaded and then verified by reading it back.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Saved {
    pub name: String,
    pub revision: i64,
    /// `files` is a digest of the archive's files, and `recipients` is a digest of `encryptTo`.
    pub files: String,
    pub recipients: String,
    /// Identifies the finished Plan that the archive includes, as `plan_end::read` returns it.
    #[serde(rename = "planEnd", skip_serializing_if = "String::is_empty")]
    pub plan_end: String,
}

/// The status of the controller that takes the backups, for the other controllers to show.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    pub last_archive: Option<String>,
    pub reach: Option<Reach>,
    pub problems: Vec<Problem>,
}

impl BackupRecord {
    pub async fn read(datastore: &Client) -> io::Result<BackupRecord> {
        Ok(Record::in_datastore(datastore.clone(), KEY).read().await?.0)
    }

    /// Writes nothing if `change` changes nothing.
    pub async fn update<T>(datastore: &Client, change: impl Fn(&mut BackupRecord) -> T) -> io::Result<T> {
        Record::in_datastore(datastore.clone(), KEY).update(change).await
    }

    /// Notes that the first file (the link) of `series` has reached the target. Returns false if `series` is not the pending series.
    pub fn confirm(&mut self, series: &str, target: &str) -> bool {
        if self.pending != series {
            return false;
        }
        if self.wants_adoption {
            self.saved = Saved::default();
        }
        (self.series, self.target) = (std::mem::take(&mut self.pending), target.to_owned());
        (self.restored, self.is_behind, self.wants_adoption) = (None, false, false);
        true
    }
}
