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
//!
//! With `spec.backup`, `scheduler` sends such archives to a `target`, and `recorder` the `changes` between them. Commands find them in
//! the `catalog`, and get them through a `reader`.

pub(crate) mod catalog;
mod changes;
pub(crate) mod condition;
pub(crate) mod encryption;
#[doc(hidden)]
pub mod fuzzing;
mod gzip;
pub(crate) mod reader;
mod recorder;
mod restore;
mod scheduled;
mod scheduler;
mod take;
pub(crate) mod target;
#[cfg(test)]
mod tests;
mod unpack;

pub(crate) use recorder::SEND_QUIET_AFTER;
pub use restore::{Interrupted, Restore, RestoreError, check_complete};
pub use scheduled::Scheduled;
pub use take::{BackupError, check_current, configuration, write, write_without_images};
pub use unpack::UnpackError;
pub(crate) use unpack::unpack;

/// Snapshot of the datastore.
pub(crate) const ETCD_SNAPSHOT: &str = "etcd-snapshot.db";
/// Database of kine, in archives of upstream's clusters on SQLite.
const KINE_DATABASE: &str = "kine-state-backup.db";
const CONFIGURATION: &str = "k0s.yaml";
pub(crate) const KEYS: &str = "pki";
/// Directories that may have files before a restore. They get those of the archive, too.
const SHARED: [&str; 4] = ["manifests", "images", "helmhome", "charts"];
