//! The local history: the changes of the last 24 hours, which each controller records for `k0s history` without any set-up.
//!
//! ```text
//! watch of all keys ─► recorder ─► segments in <data>/db/history ─► query ◄─ the present values in the datastore
//! ```
//! For each change, the history keeps the value *before* the change. An earlier state is the present state with the later
//! changes reversed. So the history needs no copy of the datastore, and deleting its oldest file only shortens it. Because it
//! depends on the present state, it is not a backup.
//!
//! Every controller records for itself, so a change of the leader does not matter.

mod query;
mod recorder;
mod segments;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;

use proto::etcdserverpb::WatchCreateRequest;
use worker::host::paths::Paths;

use super::Name;
use crate::config::ClusterSpec;
use crate::datastore::client::Client;
use crate::datastore::secrets::KEYRING;
use crate::operation::move_record::PREFIX;
use crate::os::blocking::blocking;
pub use query::LocalHistory;

/// This key exists if the cluster has had the local history since its first start. In such a cluster, the history is on by default.
const MARK: &str = "/k0s/local-history";

fn directory(paths: &Paths) -> PathBuf {
    paths.database_dir().join("history")
}

/// True for the datastore keys whose changes are recorded. These include the keyring, because an old Secret can be decrypted
/// only with the encryption keys that were in use when it was written.
fn is_kept(key: &[u8]) -> bool {
    key == KEYRING.as_bytes() || Name::of(key).is_some_and(|name| !name.is_noisy())
}

fn changes_from(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        prev_kv: true,
        ..WatchCreateRequest::default()
    }
}

/// Decides whether this controller keeps the history. Call it before kube-apiserver starts: it recognises a new cluster by its
/// empty datastore.
pub async fn is_wanted(paths: &Paths, spec: &ClusterSpec) -> io::Result<bool> {
    let datastore = Client::of(&paths.datastore_socket())?;
    let is_empty =
        datastore.page("/registry/", None).await?.is_empty() && datastore.get(PREFIX).await?.is_none();
    if is_empty {
        datastore.replace(MARK, 0, "on by default".into()).await?;
    }
    let is_marked = datastore.get(MARK).await?.is_some();
    Ok(spec.keeps_history().unwrap_or(is_marked && spec.backup.is_none()))
}

/// Records changes until the future is dropped.
pub async fn record(paths: &Paths) -> Infallible {
    recorder::run(&paths.datastore_socket(), directory(paths)).await
}

/// Deletes a history that is no longer wanted. Otherwise the old Secrets in it would stay on the disk for ever.
pub async fn remove(paths: &Paths) {
    let directory = directory(paths);
    blocking(move || match std::fs::remove_dir_all(&directory) {
        Ok(()) => tracing::info!(
            "deleted the local history, because it is turned off: see spec.history.enabled and spec.backup"
        ),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!("cannot delete the local history in {}: {error}", directory.display()),
    })
    .await;
}
