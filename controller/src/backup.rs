//! Backups of a cluster: one archive with everything that a new controller needs to go on with it.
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
//! `take` writes an archive while the controller runs, `restore` puts one into a data directory, and `unpack` reads what may come from
//! hostile hands. `replace` restores over a stopped cluster, whose data `replaced` keeps. Called by `k0s backup` and `k0s restore`.
//!
//! With `spec.backup`, the `scheduler` writes series to a `target` that the cluster has `ownership` of. In the `term` of each, the
//! `archiver` sends such archives, and the `recorder` and `files` send the changes between them. Commands sort the `catalog` into a
//! `lineage`, choose a `route` through it, and get its files from a `reader`.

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
/// Database of kine, in archives of upstream's clusters on SQLite.
const KINE_DATABASE: &str = "kine-state-backup.db";
const CONFIGURATION: &str = "k0s.yaml";
pub(crate) const KEYS: &str = "pki";
/// Directories that may have files before a restore. They get those of the archive, too.
const SHARED: [&str; 4] = ["manifests", "images", "helmhome", "charts"];
/// Directories whose changes are sent between two archives.
const CHANGING: [&str; 3] = [KEYS, "manifests", "charts"];
/// A restore whose data may be newer than its files leaves this file in each stack, and for the charts in `helmhome`. Their objects are
/// not changed while it exists, and it is removed when they agree with the files.
pub(crate) const UNCONFIRMED: &str = ".restored";
