//! Gives this controller's API server the keyring (the keys that encrypt Secrets), and takes the next step in a rotation of those
//! keys. `datastore::secrets` describes the invariant.

use std::convert::Infallible;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use hyper::Request;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PartialObjectMeta;
use kube::{Api, Client};
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::sync::OnceCell;
use tokio::time::Instant;
use worker::host::causes::with_causes;
use worker::host::files::Owner;
use worker::host::paths::Paths;

use crate::cluster::leases::Roster;
use crate::cluster::manifests::applier::summary;
use crate::datastore::secrets::{ApiServer, KEYRING, Keyring, KeyringStore, SUBJECT};
use crate::kubernetes::api_client;
use crate::kubernetes::reconcile::{Decision, Driver, Failure, Memory, Part, Subject, api};
use crate::os::fault;
use crate::{config, plan};

const LOOK_EVERY: Duration = Duration::from_secs(3);
/// Time for kube-apiserver to load a new keyring. It reads its encryption configuration once a minute.
const RELOAD_WITHIN: Duration = Duration::from_secs(150);
/// Time for one pass over the Secrets. The next pass continues with the Secrets that are left.
const REWRITE_WITHIN: Duration = Duration::from_secs(3600);
const METRIC: &str = "apiserver_encryption_config_controller_last_config_info{";
/// The number of Secrets that are rewritten concurrently.
const IN_FLIGHT: usize = 4;

pub struct SecretsKeys {
    paths: Paths,
    api: config::Api,
    /// The owner of kube-apiserver's files.
    owner: Option<Owner>,
    roster: Roster,
    store: OnceCell<KeyringStore>,
    waits_since: Memory<Option<Instant>>,
}

pub struct Facts {
    stored: Stored,
    has_file: bool,
    loaded: Loaded,
    /// How long this controller has been waiting for all API servers to load the keyring.
    waited: Duration,
}

/// The keyring, with the revision of its last change.
type Stored = (Keyring, i64);

enum Loaded {
    /// An API server has not loaded the keyring, for this reason.
    Not(String),
    /// This controller's API server has loaded the keyring, but the controller's note in the datastore does not say so yet.
    /// The number is the revision of that note.
    Here(i64),
    Everywhere,
}

#[derive(Debug)]
pub enum Change {
    WriteFile,
    Note(i64),
    Switch,
    Rewrite,
}

fn note(controller: &str) -> String {
    format!("{KEYRING}/loaded/{controller}")
}

fn digest(keyring: &Keyring) -> String {
    hex::encode(Sha256::digest(keyring.configuration()))
}

impl Part for SecretsKeys {
    type Facts = Facts;
    type Step = (Change, Stored);

    fn subject(&self) -> Subject {
        Subject::error(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        // A missing keyring counts as empty. The step `WriteFile` then restores it from this controller's file.
        let stored = self.store().await?.read().await?.unwrap_or_default();
        let has_file = std::fs::read_to_string(plan::encryption_file(&self.paths))
            .is_ok_and(|text| text == stored.0.configuration());
        // Carry on if the API server does not answer, because it may be waiting for the encryption configuration.
        let loaded = self.loaded(&stored.0).await.unwrap_or_else(|failure| Loaded::Not(failure.to_string()));
        let mut since = self.waits_since.get();
        *since = matches!(loaded, Loaded::Not(_)).then(|| since.unwrap_or_else(Instant::now));
        Ok(Facts { stored, has_file, loaded, waited: since.map(|since| since.elapsed()).unwrap_or_default() })
    }

    fn decide(Facts { stored, has_file, loaded, waited }: Facts, decision: &mut Decision<(Change, Stored)>) {
        decision.again_after = Some(LOOK_EVERY);
        let keyring = &stored.0;
        let revision = stored.1;
        let change = match loaded {
            _ if !has_file => Change::WriteFile,
            Loaded::Not(reason) if waited > RELOAD_WITHIN => {
                return decision.problem(Subject::error(SUBJECT), reason);
            }
            Loaded::Not(_) => return,
            Loaded::Here(noted) => Change::Note(noted),
            Loaded::Everywhere if keyring.is_settled() => return,
            Loaded::Everywhere if keyring.writer != keyring.wanted => Change::Switch,
            Loaded::Everywhere => Change::Rewrite,
        };
        decision.step(Subject::error(SUBJECT), (change, stored)).edition(revision).within(REWRITE_WITHIN);
    }

    async fn act(&self, (change, (keyring, revision)): &(Change, Stored)) -> Result<(), Failure> {
        let store = self.store().await?;
        let mut keyring = keyring.clone();
        match change {
            Change::WriteFile => {
                fault::step(format_args!("write the keys of Secrets, settled: {}", keyring.is_settled()))?;
                let written = store.update_file(ApiServer::Running, self.owner).await?;
                return Ok(written.map(drop).ok_or_else(|| {
                    "the datastore has lost the keyring (the keys that encrypt Secrets)".to_owned()
                })?);
            }
            Change::Note(noted) => {
                store.datastore.replace(&note(self.roster.own()), *noted, digest(&keyring).into()).await?;
                return Ok(());
            }
            Change::Switch => keyring.switch(),
            // The rotation ends only when a pass over the Secrets finds no Secret to rewrite.
            Change::Rewrite if !rewrite(store, &keyring, &self.client()?).await? => return Ok(()),
            Change::Rewrite => {
                keyring.settle();
                tracing::info!(
                    "all Secrets are stored with {}",
                    keyring.writer.as_deref().unwrap_or("no encryption")
                );
            }
        }
        fault::step(format_args!("store the keyring after {change:?}"))?;
        store.replace(*revision, &keyring).await?;
        Ok(())
    }
}

impl SecretsKeys {
    pub fn new(paths: Paths, api: config::Api, owner: Option<Owner>, roster: Roster) -> SecretsKeys {
        SecretsKeys { paths, api, owner, roster, store: OnceCell::new(), waits_since: Memory::default() }
    }

    pub async fn run(self, driver: &Driver) -> Infallible {
        driver.run("secrets", |_| self).await
    }

    async fn store(&self) -> std::io::Result<&KeyringStore> {
        self.store.get_or_try_init(|| async { KeyringStore::of(&self.paths) }).await
    }

    fn client(&self) -> Result<Client, String> {
        api_client::admin(&self.paths, &self.api).map_err(|error| with_causes(&error))
    }

    async fn loaded(&self, keyring: &Keyring) -> Result<Loaded, Failure> {
        let datastore = &self.store().await?.datastore;
        let digest = digest(keyring);
        let noted = datastore.get(&note(self.roster.own())).await?.unwrap_or_default();
        if noted.value != digest {
            let request = Request::get("/metrics").body(Vec::new()).expect("the path is valid");
            let metrics = self.client()?.request_text(request).await?;
            return Ok(
                match metrics.lines().any(|line| line.starts_with(METRIC) && line.contains(&digest)) {
                    true => Loaded::Here(noted.mod_revision),
                    false => Loaded::Not(
                        "kube-apiserver has not loaded the keys: see `k0s logs kube-apiserver`".to_owned(),
                    ),
                },
            );
        }
        // If the keyring has no rotation in progress, no step has to wait for the other controllers.
        if keyring.is_settled() {
            return Ok(Loaded::Everywhere);
        }
        let Some(others) = self.roster.others(&self.client()?).await? else {
            return Ok(Loaded::Not("the other controllers are not known yet".to_owned()));
        };
        for other in others {
            if datastore.get(&note(&other)).await?.is_none_or(|noted| noted.value != digest) {
                return Ok(Loaded::Not(format!(
                    "the controller with the lease {other} has not loaded the keys: restart k0s there"
                )));
            }
        }
        Ok(Loaded::Everywhere)
    }
}

/// Rewrites the Secrets that are not encrypted with the keyring's current key for writing. Returns true if there were none.
/// If the API refuses one Secret, the others are still rewritten.
async fn rewrite(store: &KeyringStore, keyring: &Keyring, client: &Client) -> Result<bool, Failure> {
    let mut stale = Vec::new();
    store
        .secrets(|name, key| {
            stale.extend((key != keyring.writer.as_deref()).then(|| (name.to_owned(), key.is_none())))
        })
        .await?;
    // An empty patch is enough: the API server stores an unchanged object again if it is not encrypted with the current key.
    let touch = |(path, is_clear): (String, bool)| async move {
        let (namespace, name) = path.split_once('/').unwrap_or_default();
        let secrets = Api::<PartialObjectMeta<Secret>>::namespaced(client.clone(), namespace);
        let error = api::optional(api::merge(&secrets, name, json!({})).await).err()?;
        Some((format!("{path}: {}", api::reason(&error)), is_clear))
    };
    let is_done = stale.is_empty();
    let (refused, are_clear): (Vec<_>, Vec<_>) =
        stream::iter(stale).map(touch).buffered(IN_FLIGHT).flat_map(stream::iter).unzip().await;
    let clear = are_clear.into_iter().filter(|is_clear| *is_clear).count();
    summary(&refused).map_err(|reasons| {
        format!(
            "cannot rewrite {} Secrets, of which {clear} are stored in clear text: {reasons}",
            refused.len()
        )
    })?;
    Ok(is_done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_used_only_when_every_api_server_has_loaded_it() {
        let not = || Loaded::Not("a controller lacks it".to_owned());
        for (stages, has_file, loaded, waited, expected) in [
            (1, false, not(), 0, &["WriteFile"][..]),
            (1, true, not(), 100, &[]),
            (2, true, not(), 200, &["a controller lacks it"]),
            (1, true, Loaded::Here(7), 0, &["Note(7)"]),
            (1, true, Loaded::Everywhere, 0, &["Switch"]),
            (2, true, Loaded::Everywhere, 0, &["Rewrite"]),
            (3, true, Loaded::Everywhere, 0, &[]),
        ] {
            let mut keyring = Keyring::default();
            [Keyring::rotate, Keyring::switch, Keyring::settle][..stages]
                .iter()
                .for_each(|stage| stage(&mut keyring));
            let facts = Facts { stored: (keyring, 1), has_file, loaded, waited: Duration::from_secs(waited) };
            Decision::of::<SecretsKeys>(facts).check(|(change, _)| format!("{change:?}"), expected);
        }
    }
}
