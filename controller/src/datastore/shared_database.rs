//! Checks that a PostgreSQL or MySQL database contains the store (the data) of this controller's cluster.
//!
//! Invariant: a controller that has run or joined never serves an empty store, or the store of another cluster. Kubelets would
//! trust such a store and remove their pods.
//!
//! The store is recognized by its id, which the data directory records. Until an id is recorded, as after a join or under an
//! earlier release, the store is recognized by the cluster's CA, which kube-apiserver publishes in the store. The copy that a move
//! makes has that CA too, so `unfinished_copy` is consulted first. If the cluster has moved without this controller, the new store
//! has a record of that move. The new store is accepted if that record names this controller's old store as its source.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kine_rs::backend::{SqlAddress, SqlContents, SqlFailure, SqlHealth, SqlOptions};
use proto::etcdserverpb::RangeRequest;
use worker::host::files::FileError;
use worker::host::paths::Paths;

use super::client::call::range;
use super::existing::{self, ExistingError, Remembered};
use super::members::MembersError;
use super::unfinished_copy::{self, Candidate, UnfinishedCopy};
use super::{DatastoreError, moves};
use crate::config::Datastore;
use crate::os::blocking::blocking;
use crate::pki::authorities;

/// The object in which kube-apiserver publishes every CA that it has ever trusted for client certificates.
const AUTHORITIES_KEY: &str = "/registry/configmaps/kube-system/extension-apiserver-authentication";
/// Beginning of a value that kube-apiserver has encrypted.
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// Time limit for reading one key from a datastore that has just read the database.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum SharedDatabaseError {
    #[error(
        "{configured} is empty, but this controller's cluster kept its data in {place}: correct spec.storage.kine.dataSource, or restore \
         a backup. To start with an empty cluster, remove {mark}"
    )]
    Empty { configured: String, place: String, mark: PathBuf },
    #[error(
        "{configured} contains another store (set of cluster data), not the store that this controller's cluster used in {place}: correct \
         spec.storage.kine.dataSource. To continue with the data that the database contains now, for example after you have \
         restored a snapshot, remove {mark}"
    )]
    Foreign { configured: String, place: String, mark: PathBuf },
    #[error(
        "{configured} does not contain the cluster that this controller has joined: set spec.storage.kine.dataSource as on the other \
         controllers, or restore a backup. To create a new cluster, empty {data_dir}"
    )]
    NotJoined { configured: String, data_dir: PathBuf },
    #[error(transparent)]
    UnfinishedCopy(#[from] UnfinishedCopy),
    #[error("cannot find out which cluster the database contains")]
    Read(#[from] MembersError),
    #[error(transparent)]
    Database(#[from] SqlFailure),
    #[error(transparent)]
    File(#[from] FileError),
}

/// The data directory's record of its cluster's store.
pub struct Expected {
    address: SqlAddress,
    configured: String,
    paths: Paths,
    remembered: Option<Remembered>,
    has_joined: bool,
}

impl Expected {
    /// Returns `None` if the datastore is not in a database server.
    pub fn read(datastore: &Datastore, paths: &Paths) -> Result<Option<Expected>, FileError> {
        let (Datastore::Postgres(address) | Datastore::Mysql(address)) = datastore else { return Ok(None) };
        Ok(Some(Expected {
            address: address.clone(),
            configured: existing::place(datastore, paths),
            paths: paths.clone(),
            remembered: Remembered::read(paths)?,
            has_joined: authorities::are_imported(&paths.pki_dir()),
        }))
    }

    /// Runs the checks that are possible before the datastore opens the database. Opening an empty database would create a store
    /// in it, which would then block a restore. If another cluster uses the database through the Go kine, opening it would take over
    /// that kine's table.
    pub async fn check(&self, health: &SqlHealth) -> Result<(), SharedDatabaseError> {
        if self.is_new() {
            return Ok(());
        }
        let server = SqlOptions { address: self.address.clone(), health: health.clone() };
        let surveyed = server.clone();
        match blocking(move || surveyed.survey()).await? {
            SqlContents::Nothing => Err(self.empty()),
            SqlContents::Store { cluster_id }
                if self.cluster_id().is_none_or(|known| known == cluster_id)
                    || self.candidate(cluster_id).has_consent() =>
            {
                Ok(())
            }
            SqlContents::Store { .. } => {
                let last_move = server.last_value(moves::KEY.as_bytes()).await?.unwrap_or_default();
                if self.is_successor(&last_move) { Ok(()) } else { Err(self.foreign()) }
            }
            SqlContents::GoKine => Err(self.foreign()),
        }
    }

    /// Checks the store that the datastore on this socket has opened, and records its id.
    pub async fn confirm(&self, socket: &Path) -> Result<(), SharedDatabaseError> {
        let request =
            RangeRequest { key: AUTHORITIES_KEY.into(), serializable: true, ..RangeRequest::default() };
        let reply = range(socket, request, ANSWER_WITHIN).await.map_err(MembersError::from)?;
        let header = reply.header.unwrap_or_default();
        let cluster_id = header.cluster_id;
        let candidate = self.candidate(cluster_id);
        let request = RangeRequest { key: moves::KEY.into(), serializable: true, ..RangeRequest::default() };
        let last_move = range(socket, request, ANSWER_WITHIN).await.map_err(MembersError::from)?.kvs.pop();
        let last_move = last_move.unwrap_or_default().value;
        if let Some(refusal) = candidate.refusal(&last_move)? {
            return Err(refusal.into());
        }
        let is_own = match self.cluster_id() {
            _ if candidate.has_consent() => true,
            Some(known) => known == cluster_id || self.is_successor(&last_move),
            None if self.is_new() => true,
            None => match reply.kvs.first().map(|found| &found.value).filter(|value| !value.is_empty()) {
                Some(published) => published.starts_with(ENCRYPTED) || self.has_own_ca(published)?,
                // The CAs are not in the store, but kube-apiserver may have been given another prefix for its keys.
                None => self.is_same_place() && header.revision > 1,
            },
        };
        if !is_own {
            return Err(self.foreign());
        }
        Remembered { place: self.configured.clone(), cluster_id: Some(cluster_id) }.write(&self.paths)?;
        Ok(candidate.remove_consent()?)
    }

    fn candidate(&self, cluster_id: u64) -> Candidate<'_> {
        Candidate { place: &self.configured, cluster_id, paths: &self.paths }
    }

    fn cluster_id(&self) -> Option<u64> {
        self.remembered.as_ref()?.cluster_id
    }

    fn is_successor(&self, last_move: &[u8]) -> bool {
        self.cluster_id().is_some_and(|known| unfinished_copy::is_successor(last_move, known))
    }

    fn is_new(&self) -> bool {
        self.remembered.is_none() && !self.has_joined
    }

    fn is_same_place(&self) -> bool {
        self.remembered.as_ref().is_none_or(|known| known.place == self.configured)
    }

    /// Returns true if the `published` object contains a certificate from `ca.crt`, regardless of how its lines are wrapped.
    fn has_own_ca(&self, published: &[u8]) -> Result<bool, FileError> {
        let path = self.paths.pki("ca.crt");
        let own = fs::read_to_string(&path).map_err(FileError::on("read", &path))?;
        let joined = |text: &str| text.replace("\\n", "").split_whitespace().collect::<String>();
        let published = joined(&String::from_utf8_lossy(published));
        let mut certificates = own.split("-----BEGIN CERTIFICATE-----").skip(1);
        Ok(certificates
            .any(|text| text.split_once("-----").is_some_and(|(body, _)| published.contains(&joined(body)))))
    }

    fn empty(&self) -> SharedDatabaseError {
        match self.remembered.as_ref().filter(|_| !self.has_joined) {
            Some(Remembered { place, .. }) => SharedDatabaseError::Empty {
                configured: self.configured.clone(),
                place: place.clone(),
                mark: existing::mark(&self.paths),
            },
            None => self.not_joined(),
        }
    }

    fn foreign(&self) -> SharedDatabaseError {
        match &self.remembered {
            Some(Remembered { place, .. }) => SharedDatabaseError::Foreign {
                configured: self.configured.clone(),
                place: place.clone(),
                mark: existing::mark(&self.paths),
            },
            None => self.not_joined(),
        }
    }

    fn not_joined(&self) -> SharedDatabaseError {
        SharedDatabaseError::NotJoined {
            configured: self.configured.clone(),
            data_dir: self.paths.data_dir.clone(),
        }
    }
}

/// The remedy in `refusal` may lead the user to the configured database. If that database holds the copy from an unfinished
/// move, this returns an error about the copy instead of `refusal`.
pub async fn name_copy(refusal: DatastoreError, datastore: &Datastore, paths: &Paths) -> DatastoreError {
    let (Datastore::Postgres(address) | Datastore::Mysql(address)) = datastore else { return refusal };
    let (DatastoreError::Existing(ExistingError::Beside { .. } | ExistingError::Both { .. })
    | DatastoreError::SharedDatabase(SharedDatabaseError::Foreign { .. })) = &refusal
    else {
        return refusal;
    };
    match unfinished_copy::refusal_of_closed(
        address.clone().into(),
        &existing::place(datastore, paths),
        paths,
    )
    .await
    {
        Ok(Some(copy)) => SharedDatabaseError::from(copy).into(),
        // If the database cannot be read now, a copy in it is still refused by the later start that opens the database.
        Ok(None) | Err(_) => refusal,
    }
}
