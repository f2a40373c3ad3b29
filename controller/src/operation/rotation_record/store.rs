//! Keeps the record as JSON: under a key of the datastore that no API shows, or, with an external etcd, in a Secret.

use std::io;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::{ObjectMeta, PostParams};
use worker::host::paths::Paths;

use super::RotationRecord;
use crate::config::{self, ClusterSpec};
use crate::datastore::client::Client;
use crate::datastore::moves::Moves;
use crate::kubernetes::reconcile::api;

const KEY: &str = "/k0s/key-rotation";
const SECRET: &str = "k0s-key-rotation";
const FIELD: &str = "record";
/// Attempts to change a record that others change, too.
const ATTEMPTS_MAX: usize = 10;

/// Revision of the record's last change; 0 if there is none.
pub type Version = i64;

pub struct RotationStore {
    paths: Paths,
    /// Set with an external etcd.
    api: Option<config::Api>,
}

impl RotationStore {
    pub fn of(paths: &Paths, spec: &ClusterSpec) -> RotationStore {
        let is_external = matches!(spec.datastore(&paths.data_dir), Ok(config::Datastore::ExternalEtcd(_)));
        RotationStore { paths: paths.clone(), api: is_external.then(|| spec.api.clone()) }
    }

    pub fn in_datastore(paths: &Paths) -> RotationStore {
        RotationStore { paths: paths.clone(), api: None }
    }

    pub fn needs_api(&self) -> bool {
        self.api.is_some() && Moves::in_use(&self.paths).is_none()
    }

    pub async fn read(&self) -> io::Result<(RotationRecord, Version)> {
        let stored = match self.secrets()? {
            None => {
                self.datastore()?.get(KEY).await?.map(|stored| (stored.value.to_vec(), stored.mod_revision))
            }
            Some(secrets) => secrets.get_opt(SECRET).await.map_err(failed)?.and_then(|secret| {
                Some((secret.data?.remove(FIELD)?.0, secret.metadata.resource_version?.parse().ok()?))
            }),
        };
        stored.map_or_else(
            || Ok(Default::default()),
            |(text, version)| Ok((serde_json::from_slice(&text)?, version)),
        )
    }

    /// Returns false if the record was changed after `version`.
    pub async fn replace(&self, version: Version, record: &RotationRecord) -> io::Result<bool> {
        let text = serde_json::to_vec(record)?;
        let Some(secrets) = self.secrets()? else {
            return self.datastore()?.replace(KEY, version, text).await;
        };
        let resource_version = (version > 0).then(|| version.to_string());
        let secret = Secret {
            metadata: ObjectMeta { name: Some(SECRET.to_owned()), resource_version, ..ObjectMeta::default() },
            data: Some([(FIELD.to_owned(), ByteString(text))].into()),
            ..Secret::default()
        };
        let written = match version {
            0 => secrets.create(&PostParams::default(), &secret).await,
            _ => secrets.replace(SECRET, &PostParams::default(), &secret).await,
        };
        match written {
            Err(error) if api::is_conflict(&error) => Ok(false),
            written => written.map(|_| true).map_err(failed),
        }
    }

    /// Changes the record, unless it has left the rotation or the stage of `seen`.
    pub async fn update(
        &self,
        seen: &RotationRecord,
        change: impl Fn(&mut RotationRecord),
    ) -> io::Result<()> {
        for _ in 0..ATTEMPTS_MAX {
            let (mut record, version) = self.read().await?;
            if (record.id, record.phase.stage()) != (seen.id, seen.phase.stage()) {
                return Ok(());
            }
            change(&mut record);
            if self.replace(version, &record).await? {
                return Ok(());
            }
        }
        Err(io::Error::other("other controllers keep changing the record of the rotation"))
    }

    fn datastore(&self) -> io::Result<Client> {
        Client::of(&self.paths.datastore_socket())
    }

    fn secrets(&self) -> io::Result<Option<Api<Secret>>> {
        let client = self
            .api
            .as_ref()
            .filter(|_| self.needs_api())
            .map(|api| crate::kubernetes::api_client::admin(&self.paths, api))
            .transpose()
            .map_err(io::Error::other)?;
        Ok(client.map(|client| Api::namespaced(client, "kube-system")))
    }
}

fn failed(error: kube::Error) -> io::Error {
    io::Error::other(api::reason(&error))
}
