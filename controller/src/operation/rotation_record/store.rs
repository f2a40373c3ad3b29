//! Stores the rotation's record under a key of the datastore or, with an external etcd, in a Secret.

use std::io;

use worker::host::paths::Paths;

use super::RotationRecord;
use crate::config::{self, ClusterSpec};
use crate::datastore::client::{Client, Unchanged};
use crate::datastore::moves::Moves;
use crate::kubernetes::api_client;
use crate::operation::record::{Record, Version};

pub const KEY: &str = "/k0s/key-rotation";
const SECRET: &str = "k0s-key-rotation";

#[derive(Clone)]
pub struct RotationStore {
    paths: Paths,
    /// Set if the storage is an external etcd.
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

    /// True while the cluster uses an external etcd.
    pub fn needs_api(&self) -> bool {
        self.api.is_some() && Moves::in_use(&self.paths).is_none()
    }

    pub async fn read(&self) -> io::Result<(RotationRecord, Version)> {
        self.record()?.read().await
    }

    /// Returns false if the record was changed after `version`.
    pub async fn replace(&self, version: Version, record: &RotationRecord) -> io::Result<bool> {
        self.begin(version, record, &[]).await
    }

    /// Like `replace`, but also returns false if the record of another operation has changed.
    pub async fn begin(
        &self,
        version: Version,
        record: &RotationRecord,
        others: &[Unchanged],
    ) -> io::Result<bool> {
        self.record()?.replace(version, record, others).await
    }

    /// Applies `change` to the stored record, but only if that record still has the same rotation and the same stage as `seen`.
    pub async fn update(
        &self,
        seen: &RotationRecord,
        change: impl Fn(&mut RotationRecord),
    ) -> io::Result<()> {
        let change_if_same = |record: &mut RotationRecord| {
            if (record.id, record.phase.stage()) == (seen.id, seen.phase.stage()) {
                change(record);
            }
        };
        self.record()?.update(change_if_same).await
    }

    fn record(&self) -> io::Result<Record<RotationRecord>> {
        Ok(match self.api.as_ref().filter(|_| self.needs_api()) {
            Some(api) => {
                Record::in_secret(api_client::admin(&self.paths, api).map_err(io::Error::other)?, SECRET)
            }
            None => Record::in_datastore(Client::of(&self.paths.datastore_socket())?, KEY),
        })
    }
}
