//! Finds the data that the last move has left, and reads it as a snapshot.
//!
//! Invariant: the file `datastore.moves` only says where to look for the data. The data is accepted only if the move record inside
//! it has reached `MoveState::Marked`. It then has every write that was acknowledged before the clients switched to the new store.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use kine_rs::backend::{Endpoint, RaftOptions, RaftStart, SqlOptions, rows_directory};
use kine_rs::bbolt::etcd::{SnapshotReader, TrailerPolicy};
use kine_rs::snapshot::EtcdDir;
use kine_rs::store::Freshness;
use prost::Message;
use proto::mvccpb::KeyValue;
use worker::host::paths::Paths;

use super::scratch;
use crate::config::{Datastore, Storage, StorageType};
use crate::datastore::moves::{Moves, Source, Target};
use crate::datastore::relay::Etcd;
use crate::datastore::secrets::KEYRING;
use crate::datastore::store::Store;
use crate::moving::{copy, files};
use crate::operation::move_record::{KEY, MoveRecord, MoveState, REPORTS, Report, answer, database};
use crate::os::blocking::blocking;

pub struct OldData {
    pub snapshot: File,
    pub trailer: TrailerPolicy,
    /// The storage in which the cluster continues with this data.
    pub storage: Target,
    pub record: MoveRecord,
    /// The names of the controllers that took part in the move.
    pub controllers: Vec<String>,
    /// No client has written to the old store after this revision.
    pub marked_revision: i64,
    /// The highest revision in the snapshot.
    pub revision: i64,
    /// The keyring with the keys that encrypt the Secrets. The keyring itself is encrypted (sealed).
    pub keyring: Option<Vec<u8>>,
}

/// A place that may have the old data.
pub enum Location {
    Database(Target, SqlOptions),
    ExternalEtcd(Etcd),
    /// A directory with the log and the rows of a member.
    Raft(PathBuf),
    Sqlite(PathBuf),
    /// The database file of upstream's etcd.
    Etcd(PathBuf),
}

impl OldData {
    pub async fn find(moves: &Moves, paths: &Paths) -> Result<OldData> {
        let mut failure = None;
        for location in Location::candidates(moves, paths)? {
            match location.read(paths).await {
                Ok(Some(old)) if Some(old.record.id) == moves.last => return Ok(old),
                Ok(_) => {}
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        match failure {
            Some(error) => Err(error.context("cannot read the old data, so nothing was changed")),
            None => bail!(
                "this controller no longer has the old data of the last move (`k0s datastore prune` removes that data): restore a backup"
            ),
        }
    }
}

impl Location {
    /// Lists the places that may have the old data, without opening any. If `datastore.moves` names a server for this move, only
    /// that server is returned. Otherwise there can be several places, because files may be left from earlier moves.
    pub fn candidates(moves: &Moves, paths: &Paths) -> Result<Vec<Location>> {
        let Some(id) = moves.last else { return Ok(Vec::new()) };
        let completed = moves.completed.as_ref().filter(|switch| switch.id == id);
        let source = completed.and_then(|switch| switch.source.clone());
        // `+k0s.101` notes the old store in `datastore.moves` only if that store is a database.
        if let Some(source) = source.or(moves.unused.get(&id).cloned().map(Source::Own)) {
            let storage = source.applied_to(&Storage::default());
            let datastore = storage.datastore(&paths.data_dir)?;
            if let Datastore::ExternalEtcd(external) = &datastore {
                return Ok(vec![Location::ExternalEtcd(Etcd::external(external, &paths.data_dir))]);
            }
            if let (Source::Own(target), Some(options)) =
                (Source::of(&storage, &datastore), database(&datastore))
            {
                return Ok(vec![Location::Database(target, options)]);
            }
        }
        let member = files::retired_store(paths, id);
        if rows_directory(&member.join("state.db")).exists() {
            return Ok(vec![Location::Raft(member)]);
        }
        let etcd = EtcdDir::retired_data(&paths.etcd_dir()).into_iter().map(|directory| directory.join("db"));
        let sqlite = files::retired_databases(paths)?.into_iter().map(Location::Sqlite);
        Ok(sqlite.chain(etcd.filter(|file| file.exists()).map(Location::Etcd)).collect())
    }

    /// Returns `None` if the data at this location is not the old store of a move.
    async fn read(self, paths: &Paths) -> Result<Option<OldData>> {
        let directory =
            Some(paths.database_dir()).filter(|found| found.exists()).unwrap_or(paths.data_dir.clone());
        let save = async |store: &Store| {
            // Just after a start, a member's last changes are only in its log. A linearizable read waits until they are applied.
            answer(store.own().expect("it is ours").0.read(Freshness::Linearizable)).await??;
            copy::save(store.channel(), &directory, drop).await
        };
        // A real etcd has no API to raise its revision, so a cluster that came from an etcd continues on raft after the rollback.
        let mut storage = Target::of(StorageType::Raft, None);
        let mut trailer = TrailerPolicy::Required;
        let snapshot = match self {
            Location::Database(target, options) => {
                // Check the move record before opening the store. Opening would create a store in an empty database, and would wait for
                // an unreachable database.
                if MoveRecord::in_database(&options)
                    .await?
                    .is_none_or(|record| record.state != MoveState::Switched)
                {
                    return Ok(None);
                }
                storage = target;
                scratch::with(Endpoint::Sql(options), paths, save).await?
            }
            Location::ExternalEtcd(etcd) => copy::save(etcd.channel(), &directory, drop).await?,
            Location::Raft(member) => {
                // The old group no longer runs, so its member must start as a cluster of one. That changes no key.
                let options =
                    RaftOptions::new(&member.join("state.db"), &member.join("raft"), RaftStart::Existing);
                let alone = RaftOptions { force_new_cluster: true, ..options };
                scratch::with(Endpoint::Raft(Box::new(alone)), paths, save).await?
            }
            Location::Sqlite(file) => {
                storage = Target::of(StorageType::Sqlite, None);
                scratch::with(Endpoint::sqlite(file), paths, save).await?
            }
            Location::Etcd(file) => {
                trailer = TrailerPolicy::Skipped;
                File::open(&file).with_context(|| format!("cannot read {}", file.display()))?
            }
        };
        blocking(move || examine(snapshot, trailer, storage)).await
    }
}

/// Reads all versions of all keys. Blocks.
fn examine(snapshot: File, trailer: TrailerPolicy, storage: Target) -> Result<Option<OldData>> {
    let reader = SnapshotReader::open(&snapshot, TrailerPolicy::Skipped)?;
    let mut revision = reader.image().meta.scheduled_compact.unwrap_or_default();
    let mut last_move = None::<(MoveRecord, i64)>;
    let mut moves_by_controller = BTreeMap::new();
    let mut keyring = None;
    let mut versions = reader.records();
    while let Some(version) = versions.next()? {
        revision = revision.max(version.key.main);
        let KeyValue { key, value, mod_revision, .. } = KeyValue::decode(version.value)?;
        if key == KEY {
            let record: MoveRecord = serde_json::from_slice(&value)?;
            let mark = last_move.filter(|(last, _)| last.id == record.id && last.state == MoveState::Marked);
            last_move = Some((record, mark.map_or(mod_revision, |(_, revision)| revision)));
        } else if key == KEYRING {
            keyring = (!value.is_empty()).then(|| value.to_vec());
        } else if let Some(name) = key.strip_prefix(REPORTS.as_bytes()) {
            let id = serde_json::from_slice::<Report>(&value).ok().map(|report| report.id);
            moves_by_controller.insert(String::from_utf8_lossy(name).into_owned(), id);
        }
    }
    let has_mark = |record: &MoveRecord| matches!(record.state, MoveState::Marked | MoveState::Switched);
    let Some((record, marked_revision)) = last_move.filter(|(record, _)| has_mark(record)) else {
        return Ok(None);
    };
    moves_by_controller.retain(|_, id| *id == Some(record.id));
    let controllers = moves_by_controller.into_keys().collect();
    Ok(Some(OldData { snapshot, trailer, storage, record, controllers, marked_revision, revision, keyring }))
}
