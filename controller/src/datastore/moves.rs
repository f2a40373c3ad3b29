//! `<data>/datastore.moves`: a JSON file with the state of this controller's datastore moves.
//!
//! Invariant: once a controller has paused its clients for the switch to the new store, it serves neither store until it knows
//! whether the switch has happened. This holds even after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;

use crate::config::{Datastore, ExternalCluster, FieldError, Kine, Secret, Storage, StorageType, hidden_in};

/// The key under which a store keeps the record of the last move.
pub const KEY: &str = "/k0s/move";

/// The state of a move, as stored in the record under `KEY`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveState {
    Running,
    /// The copy is complete. The write that stores this state is the last write that is copied to the new store.
    Marked,
    /// Written to the old store once the cluster has left it.
    Switched,
    /// Written to the new store once the cluster uses it.
    Arrived,
    /// A dry run has completed.
    Checked,
    Failed(String),
}

/// The storage that a move leads to.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Target {
    /// `raft`, `sqlite`, `postgres` or `mysql`.
    pub kind: String,
    #[serde(with = "crate::config::stored_secret")]
    pub data_source: Secret,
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
    /// True if this k0s has run a member of upstream's etcd. It then keeps doing so until the datastore is moved.
    pub runs_etcd: bool,
    pub switch: Option<Switch>,
    /// The id of the last move that has switched to its new store.
    pub last: Option<u64>,
    /// The storage in use after a move. It is recorded here until a start finds the same storage in the configuration.
    pub in_use: Option<Target>,
    /// The locations of the stores that the cluster has moved away from.
    pub left: BTreeSet<String>,
    /// A second peer port, on which the member listens until the group lists the member at the usual port.
    pub interim_port: Option<u16>,
    /// Databases with data that no controller uses. The key is the id of the move that has left the data there.
    pub unused: BTreeMap<u64, Target>,
    /// SQLite files whose names now end in `.moved`.
    pub unused_files: BTreeSet<PathBuf>,
    /// The last move's switch from the old store to the new one. It is kept until the old data is pruned.
    pub completed: Option<Switch>,
    /// The last rollback on this controller.
    pub rollback: Option<Rollback>,
    /// The address of another controller that has rolled back a move. If it is set, the cluster no longer uses this controller's
    /// store.
    pub superseded_by: Option<String>,
}

/// A return to the data from before a move. It is recorded like a move from the new store to a copy of the old data.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rollback {
    pub id: u64,
    /// The id of the move that was rolled back.
    pub undone: u64,
    /// The cluster id of the store that the rollback has abandoned, if it is known.
    pub abandoned: Option<u64>,
    /// The storage in which the cluster continues.
    pub storage: Target,
    /// The last revision of the old data. The writes after it are lost.
    pub last_revision: i64,
    /// The time of `last_revision`, in seconds since 1970. It is `None` if the move was made by `+k0s.101`, which did not record
    /// that time.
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
    /// The cluster id of the new store.
    pub cluster_id: u64,
    /// The old store, if it is a SQLite file.
    pub old_file: Option<PathBuf>,
    /// True if the cluster is known to use the new store, so that only this machine's files remain to be updated.
    pub is_decided: bool,
    /// The storage that the move has left. `None` in files written by `+k0s.101`, which also lack the following fields.
    pub source: Option<Source>,
    /// The name under which the move's record lists this controller.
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
        Target { kind: kind.to_string(), data_source, extra_args }
    }

    /// Returns `storage` changed to this target. This machine's own settings, such as its peer address, are kept.
    pub fn applied_to(&self, storage: &Storage) -> Storage {
        let mut storage = storage.clone();
        storage.kind =
            self.kind.parse().ok().filter(|kind| *kind != StorageType::Raft).unwrap_or(StorageType::Etcd);
        storage.etcd.external_cluster = None;
        storage.kine = (!self.data_source.is_empty()).then(|| Kine {
            data_source: self.data_source.clone(),
            extra_args: self.extra_args.clone(),
            raw_args: Vec::new(),
        });
        storage
    }

    pub fn datastore(&self, storage: &Storage, paths: &Paths) -> Result<Datastore, FieldError> {
        self.applied_to(storage).datastore(&paths.data_dir)
    }

    /// Returns the target in the form of `spec.storage`.
    pub fn to_document(&self) -> Value {
        let mut document = json!({"type": self.kind});
        if !self.data_source.is_empty() {
            document["kine"] = json!({"dataSource": self.data_source.reveal()});
        }
        if !self.extra_args.is_empty() {
            document["kine"]["extraArgs"] = json!(self.extra_args);
        }
        document
    }

    /// Returns a message that tells the user what to configure. Passwords are hidden.
    pub fn remedy(&self) -> String {
        format!("in k0s.yaml, replace the old storage by `{}`, and leave out --storage", self.settings())
    }

    /// Returns the target as a list of `k0s.yaml` settings. Passwords are hidden.
    pub fn settings(&self) -> String {
        let mut settings = format!("spec.storage.type: {}", self.kind);
        if !self.data_source.is_empty() {
            settings += &format!(", spec.storage.kine.dataSource: {}", hidden_in(self.data_source.reveal()));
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

    /// Returns `storage` changed to this source. This machine's own settings, such as its peer address, are kept.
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

    /// Applies `change` to the file's content, and writes the file only if something has changed.
    pub fn update(paths: &Paths, change: impl FnOnce(&mut Moves)) -> Result<(), FileError> {
        // Take a lock, because `k0s datastore prune` also changes the file.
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

    /// Returns the storage in use after a move. A running controller's configuration may still name the old storage.
    pub fn in_use(paths: &Paths) -> Option<Target> {
        Moves::read(paths).ok()?.in_use
    }
}
