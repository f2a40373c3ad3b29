//! Passes new addresses of other controllers from `k0s etcd reconnect` to the running controller.
//!
//! A controller whose address has changed normally tells the others itself. That fails only if all of their addresses have
//! changed too. The addresses pass through a file in the run directory, which only root can write.

use std::convert::Infallible;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use kine_rs::backend::Suggestions;
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;

use super::members::Members;
use crate::config::{self, Datastore};
use crate::os::failure_log::FailureLog;

const READ_EVERY: Duration = Duration::from_secs(2);

fn file(paths: &Paths) -> PathBuf {
    paths.run_dir.join("peer-urls")
}

/// Writes the peer URLs at which the running controller should look for the other controllers.
pub fn suggest(paths: &Paths, peer_urls: &[String]) -> Result<(), FileError> {
    files::replace(&file(paths), peer_urls.join("\n").as_bytes(), Access::new(super::FILE_MODE))
}

/// Hands suggested addresses to the datastore.
pub async fn pass_on(paths: &Paths, suggestions: &Suggestions) -> Infallible {
    let mut passed = String::new();
    let mut failures = FailureLog::new(format!("cannot read {}", file(paths).display()));
    loop {
        let read = file(paths).exists().then(|| fs::read_to_string(file(paths))).transpose();
        if let Some(urls) = failures.note(read).flatten().filter(|urls| *urls != passed) {
            tracing::info!("looking for the other controllers at {}", urls.replace('\n', ", "));
            suggestions.replace(urls.lines().map(|url| (None, url.to_owned())).collect());
            passed = urls;
        }
        tokio::time::sleep(READ_EVERY).await;
    }
}

/// Runs [`pass_on`] for as long as the datastore runs. If another member is listed at this member's address, it also waits until
/// that address is free, and then lists this member at it.
pub(crate) async fn follow(datastore: &Datastore, paths: &Paths, suggestions: &Suggestions) -> Infallible {
    let Datastore::Raft { peer_address, .. } = datastore else { return std::future::pending().await };
    let members = Members::of(&paths.datastore_socket());
    let url = config::peer_url(peer_address);
    let record = async {
        while !members.claim_address(&url).await.unwrap_or(false) {
            tokio::time::sleep(READ_EVERY).await;
        }
    };
    futures::future::join(pass_on(paths, suggestions), record).await.0
}
