//! Backups of a cluster: one archive with everything that a new controller needs to take the cluster over.
//!
//! ```text
//! k0s_backup_<time>.tar.gz     upstream's names, so that its archives can be restored here
//!   etcd-snapshot.db           the datastore, whatever its kind, in etcd's format with its digest
//!   pki/                       the cluster's keys
//!   manifests/ images/ helmhome/ charts/
//!   k0s.yaml                   the configuration
//!   k0s-origin.json            the release and the flags
//!   named-files/               other files that the configuration names; see `named`
//! ```
//! `take` writes an archive while the controller runs, `restore` puts an archive into a data directory, and `unpack` extracts
//! an archive without trusting its content. `replace` restores over a stopped cluster, and `replaced` keeps that cluster's old
//! data. `k0s backup` and `k0s restore` call these modules.
//!
//! With `spec.backup`, the `scheduler` writes backups to a `target` (a directory or a bucket), if the cluster has `ownership`
//! of it. A *series* is the set of files that one process writes in one uninterrupted period (a `term`). The `archiver` uploads
//! archives, and the `recorder` and `files` upload the changes between the archives.
//!
//! A command reads a target in four steps. It lists the files (`catalog`), puts each cluster's series in order (`lineage`),
//! chooses the files for the wanted state (`route`), and downloads them (`reader`).

mod archiver;
pub(crate) mod catalog;
mod changes;
pub(crate) mod condition;
mod directories;
pub(crate) mod encryption;
pub(crate) mod fetch;
mod files;
#[doc(hidden)]
pub mod fuzzing;
mod gzip;
pub(crate) mod history;
pub(crate) mod lineage;
#[cfg(test)]
mod model;
pub(crate) mod named;
pub(crate) mod names;
pub(crate) mod new_life;
mod origin;
mod ownership;
mod plan_end;
mod prune;
pub(crate) mod reader;
pub(crate) mod record;
mod recorder;
pub(crate) mod replace;
pub(crate) mod replaced;
mod restore;
mod retention;
pub(crate) mod route;
mod scheduled;
mod scheduler;
mod take;
pub(crate) mod target;
mod term;
#[cfg(test)]
mod tests;
mod unpack;

pub use crate::compat::backup::{Scheduled, configuration};
pub(crate) use fetch::fetch;
pub(crate) use origin::Origin;
pub(crate) use replace::{prepare_to_rejoin, replace};
pub(crate) use restore::Destination;
pub use restore::{Interrupted, Restore, RestoreError, check_complete};
pub(crate) use scheduled::Job;

pub(crate) use take::saved_configuration;
pub use take::{BackupError, check_current, write, write_without_images};
pub use unpack::UnpackError;
pub(crate) use unpack::unpack;

/// Snapshot of the datastore.
pub(crate) const ETCD_SNAPSHOT: &str = "etcd-snapshot.db";
/// The SQLite database of kine, which archives of upstream k0s contain if the cluster ran on SQLite.
const KINE_DATABASE: &str = "kine-state-backup.db";
const CONFIGURATION: &str = "k0s.yaml";
pub(crate) const KEYS: &str = "pki";
/// Directories that may already contain files before a restore. The archive's files are added to them.
const SHARED: [&str; 4] = ["manifests", "images", "helmhome", "charts"];
/// Directories whose changes are uploaded between two archives.
const CHANGING: [&str; 3] = [KEYS, "manifests", "charts"];
/// The name of a marker file. A restore leaves the marker if the restored data may be newer than the restored files. It goes into
/// each directory in `manifests`, and into `helmhome` for the charts. While the marker exists, k0s does not change the objects of
/// those manifests or charts. The marker is removed when the objects agree with the files.
pub(crate) const UNCONFIRMED: &str = ".restored";
