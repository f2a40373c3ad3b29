//! Backups of a cluster: one archive with everything that a new controller needs to go on with it.
//!
//! ```text
//! k0s_backup_<time>.tar.gz     upstream's names, so that its archives can be restored here
//!   etcd-snapshot.db           the datastore, whatever its kind, in etcd's format with its digest
//!   pki/                       the cluster's keys
//!   manifests/ images/ helmhome/ charts/
//!   k0s.yaml                   the configuration
//! ```
//! `take` writes an archive while the controller runs, `restore` puts one into a data directory, and `unpack` reads what may come from
//! hostile hands. Called by `k0s backup` and `k0s restore`.

mod gzip;
mod restore;
mod take;
#[cfg(test)]
mod tests;
mod unpack;

pub use restore::{Interrupted, Restore, RestoreError, check_complete};
pub use take::{BackupError, check_current, configuration, write, write_without_images};
pub use unpack::UnpackError;

/// Snapshot of the datastore.
const ETCD_SNAPSHOT: &str = "etcd-snapshot.db";
/// Database of kine, in archives of upstream's clusters on SQLite.
const KINE_DATABASE: &str = "kine-state-backup.db";
const CONFIGURATION: &str = "k0s.yaml";
const KEYS: &str = "pki";
/// Directories that may have files before a restore. They get those of the archive, too.
const SHARED: [&str; 4] = ["manifests", "images", "helmhome", "charts"];
