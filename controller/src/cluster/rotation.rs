//! The loop of each controller: gives its API server the keyring, and takes the next step of a rotation.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use hyper::Request;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, Patch, PatchParams};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep};
use worker::host::causes::with_causes;
use worker::host::files::Owner;
use worker::host::paths::Paths;
use worker::status::problems::{Reporter, Severity};

use crate::cluster::Roster;
use crate::secrets::{KEYRING, Keyring, SUBJECT, Store};
use crate::{api_client, config};

const LOOK_EVERY: Duration = Duration::from_secs(3);
/// kube-apiserver reads its file once a minute.
const RELOAD_WITHIN: Duration = Duration::from_secs(150);
const METRIC: &str = "apiserver_encryption_config_controller_last_config_info{";
/// Secrets that are rewritten at a time.
const IN_FLIGHT: usize = 4;

pub struct Rotation {
    pub paths: Paths,
    pub api: config::Api,
    /// Of kube-apiserver's files.
    pub owner: Option<Owner>,
    pub roster: Roster,
}

fn failed(error: impl std::error::Error) -> io::Error {
    io::Error::other(with_causes(&error))
}

impl Rotation {
    pub async fn run(mut self) -> Infallible {
        let (problem, mut store) = (Reporter::new(SUBJECT), None);
        let mut stuck_since = Instant::now();
        loop {
            sleep(LOOK_EVERY).await;
            let round = async {
                let store = match &store {
                    Some(store) => store,
                    None => store.insert(Store::of(&self.paths)?),
                };
                self.round(store).await
            };
            match round.await {
                Ok(()) => {
                    problem.resolve();
                    stuck_since = Instant::now();
                }
                Err(error)
                    if stuck_since.elapsed() > RELOAD_WITHIN
                        || error.kind() == io::ErrorKind::InvalidData =>
                {
                    problem.report(Severity::Error, error.to_string(), "");
                }
                Err(error) => tracing::debug!("{SUBJECT}: {error}"),
            }
        }
    }

    /// An error is the reason why the next step waits.
    async fn round(&mut self, store: &Store) -> io::Result<()> {
        let (mut keyring, revision) =
            store.read().await?.ok_or_else(|| io::Error::other("the datastore has lost the keyring"))?;
        store.write_file(&keyring, self.owner)?;
        let digest = hex::encode(Sha256::digest(keyring.configuration()));
        let note = |controller: &str| format!("{KEYRING}/loaded/{controller}");
        let client = || api_client::admin(&self.paths, &self.api).map_err(failed);
        let own = note(self.roster.own());
        let noted = store.datastore.get(&own).await?.unwrap_or_default();
        if noted.value != digest {
            let metrics = client()?
                .request_text(Request::get("/metrics").body(Vec::new()).map_err(failed)?)
                .await
                .map_err(failed)?;
            if !metrics.lines().any(|line| line.starts_with(METRIC) && line.contains(&digest)) {
                return Err(io::Error::other(
                    "kube-apiserver has not loaded the keys: see `k0s logs kube-apiserver`",
                ));
            }
            store.datastore.replace(&own, noted.mod_revision, digest.clone().into()).await?;
        }
        if keyring.is_settled() {
            return Ok(());
        }
        let client = client()?;
        let others = self.roster.others(&client).await.map_err(failed)?;
        for other in others.ok_or_else(|| io::Error::other("the other controllers are not known yet"))? {
            if store.datastore.get(&note(&other)).await?.is_none_or(|noted| noted.value != digest) {
                return Err(io::Error::other(format!(
                    "the controller with the lease {other} has not loaded the keys: restart k0s there"
                )));
            }
        }
        if keyring.writer != keyring.wanted {
            keyring.switch();
        } else if rewrite(store, &keyring, &client).await? {
            keyring.settle();
            tracing::info!(
                "all Secrets are stored with {}",
                keyring.writer.as_deref().unwrap_or("no encryption")
            );
        } else {
            return Ok(());
        }
        store.replace(revision, &keyring).await.map(drop)
    }
}

/// Returns true if no Secret had another key than the writer.
async fn rewrite(store: &Store, keyring: &Keyring, client: &kube::Client) -> io::Result<bool> {
    let mut stale = Vec::new();
    store
        .secrets(|name, key| stale.extend((key != keyring.writer.as_deref()).then(|| name.to_owned())))
        .await?;
    let is_done = stale.is_empty();
    // The API server stores an unchanged object again if it has read it with another key than the writer.
    let touch = |path: String| async move {
        let (namespace, name) = path.split_once('/').unwrap_or_default();
        let secrets = Api::<Secret>::namespaced(client.clone(), namespace);
        match secrets
            .patch_metadata(name, &PatchParams::default(), &Patch::Merge(serde_json::json!({})))
            .await
        {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            written => written
                .map(drop)
                .map_err(|error| io::Error::other(format!("cannot rewrite the Secret {path}: {error}"))),
        }
    };
    stream::iter(stale).map(touch).buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;
    Ok(is_done)
}
