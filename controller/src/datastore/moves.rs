//! `<data>/datastore.moves`: a JSON file with the state of this controller's datastore moves.
//!
//! Invariant: a controller that has held its clients for a switch serves neither store until it knows the outcome, also after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;

use crate::config::{Datastore, ExternalCluster, FieldError, Kine, Storage, StorageType, hidden_in};

/// The key of the last move's record in a store.
pub const KEY: &str = "/k0s/move";

/// The state in that record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveState {
    Running,
    /// This write is the last one that the new store gets.
    Marked,
    /// In the old store: the cluster has left it.
    Switched,
    /// In the new store: the cluster uses it.
    Arrived,
    /// The end of a dry run.
    Checked,
    Failed(String),
}

/// The storage that a move leads to.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Target {
    /// `raft`, `sqlite`, `postgres` or `mysql`.
    pub kind: String,
    pub data_source: String,
    pub extra_args: BTreeMap<String, String>,
}

/// The storage that a move leaves.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Source {
    /// One of our storages. Upstream's managed etcd counts as raft, as it does in `k0s.yaml`.
    Own(Target),
    ExternalEtcd {
        endpoints: Vec<String>,
        etcd_prefix: String,
        ca_file: String,
        client_cert_file: String,
        client_key_file: String,
    },
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Moves {
    /// This k0s has run the member of upstream's etcd, and goes on with that until a move.
    pub runs_etcd: bool,
    pub switch: Option<Switch>,
    /// The last move that has switched.
    pub last: Option<u64>,
    /// The storage in use, until a start finds it in the configuration.
    pub in_use: Option<Target>,
    /// Places that the cluster has left.
    pub left: BTreeSet<String>,
    /// A second peer port, on which the member listens until the group lists it at the usual one.
    pub interim_port: Option<u16>,
    /// Databases with data that no controller uses, by the move that has left it there.
    pub unused: BTreeMap<u64, Target>,
    /// SQLite files whose names now end in `.moved`.
    pub unused_files: BTreeSet<PathBuf>,
    /// The switch of the last move, until the old data is pruned.
    pub completed: Option<Switch>,
    /// The last rollback on this controller.
    pub rollback: Option<Rollback>,
    /// The address of another controller that has rolled back. This controller's store is no longer the cluster's.
    pub superseded_by: Option<String>,
}

/// The return to the old data of a move. It is noted like a move from the new store to a copy of that data.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rollback {
    pub id: u64,
    /// The id of the move that it has undone.
    pub undone: u64,
    /// The cluster id of the store that it has left, if that is known.
    pub abandoned: Option<u64>,
    /// The storage in which the cluster continues.
    pub storage: Target,
    /// The last revision of the old data. The writes after it are lost.
    pub last_revision: i64,
    /// The time of that revision, in seconds since 1970. A move of `+k0s.101` has not recorded it.
    pub last_second: Option<i64>,
    /// The revision at which the cluster continues.
    pub first_revision: i64,
}

/// A switch from one store to another.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Switch {
    pub id: u64,
    pub target: Target,
    pub peer_port: u16,
    /// Of the new store.
    pub cluster_id: u64,
    /// The old store, if it is a SQLite file.
    pub old_file: Option<PathBuf>,
    /// The cluster uses the new store, and only this machine's files have to follow.
    pub is_decided: bool,
    /// `None` in the notes of `+k0s.101`, which also lack the following fields.
    pub source: Option<Source>,
    /// The name of this controller in the move.
    #[serde(default)]
    pub name: String,
    /// The addresses of the other controllers' join APIs.
    #[serde(default)]
    pub peers: Vec<String>,
}

impl MoveState {
    pub fn is_in_flight(&self) -> bool {
        matches!(self, MoveState::Running | MoveState::Marked)
    }
}

impl Target {
    pub fn of(kind: StorageType, kine: Option<&Kine>) -> Target {
        let Kine { data_source, extra_args, .. } = kine.cloned().unwrap_or_default();
        Target { kind: kind.to_string(), data_source: data_source.reveal().to_owned(), extra_args }
    }

    /// This machine's own settings stay, such as its peer address.
    pub fn applied_to(&self, storage: &Storage) -> Storage {
        let mut storage = storage.clone();
        storage.kind =
            self.kind.parse().ok().filter(|kind| *kind != StorageType::Raft).unwrap_or(StorageType::Etcd);
        storage.etcd.external_cluster = None;
        storage.kine = (!self.data_source.is_empty()).then(|| Kine {
            data_source: self.data_source.clone().into(),
            extra_args: self.extra_args.clone(),
            raw_args: Vec::new(),
        });
        storage
    }

    pub fn datastore(&self, storage: &Storage, paths: &Paths) -> Result<Datastore, FieldError> {
        self.applied_to(storage).datastore(&paths.data_dir)
    }

    /// As `spec.storage`.
    pub fn to_document(&self) -> Value {
        let mut document = json!({"type": self.kind});
        if !self.data_source.is_empty() {
            document["kine"] = json!({"dataSource": self.data_source});
        }
        if !self.extra_args.is_empty() {
            document["kine"]["extraArgs"] = json!(self.extra_args);
        }
        document
    }

    /// Tells the user what to configure, without a password.
    pub fn remedy(&self) -> String {
        format!("in k0s.yaml, replace the old storage by `{}`, and leave out --storage", self.settings())
    }

    /// The fields of `k0s.yaml`, without a password.
    pub fn settings(&self) -> String {
        let mut settings = format!("spec.storage.type: {}", self.kind);
        if !self.data_source.is_empty() {
            settings += &format!(", spec.storage.kine.dataSource: {}", hidden_in(&self.data_source));
        }
        for (name, value) in &self.extra_args {
            settings += &format!(", spec.storage.kine.extraArgs.{name}: {}", hidden_in(value));
        }
        settings
    }
}

impl Source {
    /// `datastore` is the one that `storage` describes.
    pub fn of(storage: &Storage, datastore: &Datastore) -> Source {
        let kine = storage.kine.as_ref();
        Source::Own(match datastore {
            Datastore::Raft { .. } => Target::of(StorageType::Raft, None),
            Datastore::Sqlite { .. } => Target::of(StorageType::Sqlite, kine),
            Datastore::Postgres(_) => Target::of(StorageType::Postgres, kine),
            Datastore::Mysql(_) => Target::of(StorageType::Mysql, kine),
            Datastore::ExternalEtcd(external) => {
                let ExternalCluster { endpoints, etcd_prefix, ca_file, client_cert_file, client_key_file } =
                    external.clone();
                return Source::ExternalEtcd {
                    endpoints,
                    etcd_prefix,
                    ca_file,
                    client_cert_file,
                    client_key_file,
                };
            }
        })
    }

    /// This machine's own settings stay, such as its peer address.
    pub fn applied_to(&self, storage: &Storage) -> Storage {
        match self.clone() {
            Source::Own(target) => target.applied_to(storage),
            Source::ExternalEtcd { endpoints, etcd_prefix, ca_file, client_cert_file, client_key_file } => {
                let mut storage = Target::of(StorageType::Etcd, None).applied_to(storage);
                storage.etcd.external_cluster = Some(ExternalCluster {
                    endpoints,
                    etcd_prefix,
                    ca_file,
                    client_cert_file,
                    client_key_file,
                });
                storage
            }
        }
    }
}

impl Moves {
    fn file(paths: &Paths) -> PathBuf {
        paths.data_dir.join("datastore.moves")
    }

    pub fn read(paths: &Paths) -> Result<Moves, FileError> {
        let file = Moves::file(paths);
        if !file.exists() {
            return Ok(Moves::default());
        }
        fs::read(&file)
            .and_then(|text| serde_json::from_slice(&text).map_err(io::Error::other))
            .map_err(FileError::on("read", &file))
    }

    /// Writes only if something has changed.
    pub fn update(paths: &Paths, change: impl FnOnce(&mut Moves)) -> Result<(), FileError> {
        // `k0s datastore prune` changes the file, too.
        let lock = paths.run_dir.join("moves.lock");
        let _held = fs::File::options()
            .append(true)
            .create(true)
            .mode(super::FILE_MODE)
            .open(&lock)
            .and_then(|file| file.lock().map(|()| file))
            .map_err(FileError::on("lock", &lock))?;
        let before = Moves::read(paths)?;
        let mut after = before.clone();
        change(&mut after);
        if after == before {
            return Ok(());
        }
        files::replace(
            &Moves::file(paths),
            json!(after).to_string().as_bytes(),
            Access::new(super::FILE_MODE),
        )
    }

    /// The rollback that this controller has made, unless the cluster has moved again since.
    pub fn current_rollback(&self) -> Option<&Rollback> {
        self.rollback.as_ref().filter(|rollback| self.last == Some(rollback.id))
    }

    /// The storage in use, if a running controller's configuration may name another one.
    pub fn in_use(paths: &Paths) -> Option<Target> {
        Moves::read(paths).ok()?.in_use
    }
}
