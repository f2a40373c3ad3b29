//! Finds the cluster data that this machine already has, and decides what the configured datastore does with it.
//!
//! Invariant: an empty datastore never starts if the cluster has data elsewhere. The datastore either continues with that data,
//! which may need a conversion first, or refuses to start and names the remedy. Every start calls this module before it opens
//! the datastore.

use std::fs;
use std::path::PathBuf;

use kine_rs::backend::{
    DataDirError, DataDirState, OpenError, RaftOptions, RaftStart, SqlAddress, SqlContents, SqlOptions,
    sqlite_has_data,
};
use kine_rs::conversion::{self, ConversionError};
use kine_rs::snapshot::EtcdDir;
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;

use super::moves::{Moves, Target};
use super::upstream_etcd::{self, TakeoverError};
use super::{FILE_MODE, found, log_dir};
pub use crate::compat::datastore::settle;
use crate::config::{Datastore, Storage, peer_url};

/// File in the data directory that names the location of the cluster's data. It is not in the same directory as that data,
/// because it must survive the loss of the data. For a database server, a second line has the id of the store.
const PLACE: &str = "datastore";
/// Prefix of the line with the store's id.
const STORE_ID: &str = "\ncluster id ";

/// Content of the `PLACE` file.
#[derive(Debug)]
pub(crate) struct Remembered {
    pub place: String,
    /// The id of the store in a database server. It is also `None` if an earlier release wrote the file.
    pub cluster_id: Option<u64>,
}

/// The kind of cluster data that the data directory holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Held {
    Nothing,
    /// `db/state.db`, which may be that of upstream's kine.
    Sqlite,
    /// Log and rows of a member of a raft group.
    Raft,
    /// Directory of upstream's etcd.
    Etcd,
}

/// The conversion that is needed before the configured datastore can use the existing data.
#[derive(Debug, Clone, Copy)]
enum Conversion<'a> {
    /// No conversion is needed, or the datastore converts the data by itself.
    None,
    FromEtcd,
    FromRaft,
    /// Copy the data from SQLite to this database, unless the database already contains a store.
    ToServer(&'a SqlAddress),
}

#[derive(Debug, thiserror::Error)]
pub enum ExistingError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Takeover(#[from] TakeoverError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(
        "the data of this cluster is in {held}, and {configured} would begin without it: configure the old datastore again. To \
         continue with the data in {configured}, move {held} away"
    )]
    Beside { held: PathBuf, configured: String },
    #[error(
        "{configured} contains no data, but this controller's cluster kept its data in {place}: configure that storage, make it available \
         again (is the disk mounted?), restore a backup, or start with a join token of another controller. To start with an empty \
         cluster, remove {mark}"
    )]
    Lost { configured: String, place: String, mark: PathBuf },
    #[error(
        "this controller shares its datastore with {0} other controllers, which SQLite cannot do: let the other controllers leave \
         first (`k0s etcd leave` on each), or start without --single and with --storage=raft"
    )]
    Shared(usize),
    #[error("cannot convert the datastore to SQLite")]
    Conversion(#[source] Box<ConversionError>),
    #[error(
        "both {held} and {configured} contain data of a cluster. To continue with the data in {held}, configure a new or empty database. \
         To continue with the data in {configured}, move {held} away"
    )]
    Both { held: PathBuf, configured: String },
    #[error("cannot move the data of this cluster from {held} to {configured}")]
    Move { held: PathBuf, configured: String, source: Box<ConversionError> },
}

impl Held {
    pub fn read(paths: &Paths) -> Result<Held, ExistingError> {
        Ok(match state(paths)? {
            DataDirState::Empty | DataDirState::Joining => Held::Nothing,
            DataDirState::Database => Held::Sqlite,
            DataDirState::Restored | DataDirState::Member => Held::Raft,
            DataDirState::Etcd => Held::Etcd,
        })
    }

    /// # Errors
    /// Fails if the configured datastore cannot continue with the existing data.
    fn conversion<'a>(
        self,
        datastore: &'a Datastore,
        paths: &Paths,
    ) -> Result<Conversion<'a>, ExistingError> {
        let configured = || place(datastore, paths);
        if matches!(self, Held::Sqlite | Held::Raft) {
            upstream_etcd::check_unused(paths)?;
        }
        match (self, datastore) {
            (Held::Nothing, Datastore::Raft { .. }) => check_not_lost(configured(), paths)?,
            (Held::Nothing, Datastore::Sqlite { file }) if !sqlite_has_data(file) => {
                check_not_lost(configured(), paths)?;
            }
            (Held::Nothing, _) | (Held::Sqlite | Held::Raft, Datastore::Raft { .. }) => {}
            (Held::Etcd, Datastore::Raft { .. }) => return Ok(Conversion::FromEtcd),
            (_, Datastore::Sqlite { file }) if *file == paths.database() => {
                return Ok(match self {
                    Held::Etcd => Conversion::FromEtcd,
                    Held::Raft => Conversion::FromRaft,
                    Held::Sqlite | Held::Nothing => Conversion::None,
                });
            }
            (_, Datastore::Sqlite { file }) if sqlite_has_data(file) => {}
            (Held::Sqlite, Datastore::Postgres(address) | Datastore::Mysql(address)) => {
                return Ok(Conversion::ToServer(address));
            }
            // The data on this machine may belong to the same etcd that is configured as the external etcd.
            (Held::Etcd, Datastore::ExternalEtcd(_)) => {}
            (Held::Etcd, _) => {
                return Err(ExistingError::Beside { held: paths.etcd_dir(), configured: configured() });
            }
            (Held::Sqlite | Held::Raft, _) if Moves::read(paths)?.left.contains(&configured()) => {
                let kind = if self == Held::Raft { "raft" } else { "sqlite" }.to_owned();
                let remedy = Target { kind, ..Target::default() }.remedy();
                return Err(TakeoverError::Move(format!(
                    "the cluster has moved away from {}: {remedy}",
                    configured()
                ))
                .into());
            }
            (Held::Sqlite | Held::Raft, _) => {
                return Err(ExistingError::Beside { held: paths.database_dir(), configured: configured() });
            }
        }
        Ok(Conversion::None)
    }
}

/// The state of the datastore's files in the data directory.
pub fn state(paths: &Paths) -> Result<DataDirState, ExistingError> {
    let etcd_dir = Some(paths.etcd_dir()).filter(|dir| !EtcdDir::is_retired(dir));
    Ok(DataDirState::read(&member(paths), etcd_dir.as_deref())?)
}

/// Returns true if k0s must run this machine's member of upstream's etcd as the configured datastore.
pub(crate) fn runs_etcd(datastore: &Datastore, paths: &Paths) -> bool {
    matches!(datastore, Datastore::Raft { .. })
        && matches!(Held::read(paths), Ok(Held::Etcd))
        && upstream_etcd::must_run(paths)
}

/// Returns the storage that the cluster uses now, if it has moved away from the configured storage.
pub(crate) fn moved_from(storage: &Storage, paths: &Paths) -> Option<Target> {
    let Moves { in_use, left, .. } = Moves::read(paths).ok()?;
    let target = in_use?;
    let configured = place(&storage.datastore(&paths.data_dir).ok()?, paths);
    let is_configured = target.datastore(storage, paths).is_ok_and(|used| place(&used, paths) == configured);
    (left.contains(&configured) && !is_configured).then_some(target)
}

/// Returns the errors of [`settle`] that can be detected from the data directory alone. Changes nothing.
pub fn check(datastore: &Datastore, paths: &Paths) -> Result<(), ExistingError> {
    // While a move switches stores, the start must first find out which of the two stores the cluster uses.
    if Moves::read(paths)?.switch.is_some() {
        return Ok(());
    }
    if let Conversion::FromEtcd = Held::read(paths)?.conversion(datastore, paths)?
        && !runs_etcd(datastore, paths)
    {
        upstream_etcd::read_alone(&paths.etcd_dir())?;
    }
    Ok(())
}

/// Fails if the datastore would have to convert an etcd cluster of several members, which a start cannot do.
pub fn check_etcd_members(datastore: &Datastore, paths: &Paths) -> Result<(), ExistingError> {
    match check(datastore, paths) {
        Err(error @ ExistingError::Takeover(TakeoverError::Members { .. })) => Err(error),
        _ => Ok(()),
    }
}

/// Converts this machine's existing data, if necessary, so that the configured datastore finds it. This function blocks.
pub(crate) fn settle_as(
    datastore: &Datastore,
    paths: &Paths,
    member_name: &str,
) -> Result<(), ExistingError> {
    let converted = paths.database_dir();
    conversion::complete(&member(paths)).map_err(FileError::on("convert the datastore in", &converted))?;
    let held = Held::read(paths)?;
    let etcd_dir = paths.etcd_dir();
    let retire = || EtcdDir::retire(&etcd_dir).map_err(FileError::on("retire the etcd in", &etcd_dir));
    let conversion = held.conversion(datastore, paths)?;
    if matches!(held, Held::Sqlite | Held::Raft) {
        retire()?;
    }
    match conversion {
        Conversion::None => Ok(()),
        Conversion::FromEtcd => {
            upstream_etcd::take_over(&etcd_dir, &paths.database())?;
            Ok(retire()?)
        }
        Conversion::ToServer(address) => convert_to_server(address, place(datastore, paths), paths),
        Conversion::FromRaft => {
            // `start` matters only if an earlier conversion to raft was interrupted before the group was created.
            let member =
                RaftOptions { start: found(paths, member_name, &peer_url("localhost"))?, ..member(paths) };
            conversion::to_sqlite(&member).map_err(|error| match error {
                ConversionError::Members(members) => ExistingError::Shared(members - 1),
                error => ExistingError::Conversion(Box::new(error)),
            })
        }
    }
}

fn convert_to_server(address: &SqlAddress, configured: String, paths: &Paths) -> Result<(), ExistingError> {
    let held = paths.database_dir();
    tracing::info!(
        "moving the data in {} to {configured}, unless that database contains data already",
        held.display()
    );
    let server = SqlOptions::from(address.clone());
    let converted = conversion::to_server(&paths.database(), server.clone())
        .and_then(|()| server.survey().map_err(|failure| OpenError::Sql(failure).into()));
    let cluster_id = match converted {
        Ok(SqlContents::Store { cluster_id }) => Some(cluster_id),
        Ok(SqlContents::Nothing | SqlContents::GoKine) => None,
        Err(ConversionError::Open(OpenError::Occupied(_))) => {
            return Err(ExistingError::Both { held, configured });
        }
        Err(error) => return Err(ExistingError::Move { held, configured, source: Box::new(error) }),
    };
    // Record the store's new id. Otherwise, if the data was converted during a move, it would look like that move's unfinished copy.
    Ok(Remembered { place: configured, cluster_id }.write(paths)?)
}

/// Records where the cluster's data is. From then on, this controller never starts with an empty datastore by itself.
pub fn remember(datastore: &Datastore, paths: &Paths) -> Result<(), FileError> {
    let place = place(datastore, paths);
    let known = Remembered::read(paths)?.filter(|known| known.place == place);
    Remembered { place, cluster_id: known.and_then(|known| known.cluster_id) }.write(paths)
}

impl Remembered {
    pub fn read(paths: &Paths) -> Result<Option<Remembered>, FileError> {
        let mark = mark(paths);
        if !mark.exists() {
            return Ok(None);
        }
        let text = fs::read_to_string(&mark).map_err(FileError::on("read", &mark))?;
        let (place, id) = text.rsplit_once(STORE_ID).unwrap_or((&text, ""));
        Ok(Some(Remembered { place: place.to_owned(), cluster_id: u64::from_str_radix(id.trim(), 16).ok() }))
    }

    pub fn write(&self, paths: &Paths) -> Result<(), FileError> {
        let id = self.cluster_id.map(|id| format!("{STORE_ID}{id:x}\n")).unwrap_or_default();
        files::ensure(&mark(paths), format!("{}{id}", self.place).as_bytes(), Access::new(FILE_MODE))
    }
}

/// True if this controller has been a full part of a cluster.
pub fn is_remembered(paths: &Paths) -> bool {
    mark(paths).exists()
}

pub(crate) fn mark(paths: &Paths) -> PathBuf {
    paths.data_dir.join(PLACE)
}

fn check_not_lost(configured: String, paths: &Paths) -> Result<(), ExistingError> {
    match Remembered::read(paths)? {
        Some(Remembered { place, .. }) => Err(ExistingError::Lost { configured, place, mark: mark(paths) }),
        None => Ok(()),
    }
}

/// Returns the location of a datastore's data, as it is shown in messages.
pub(crate) fn place(datastore: &Datastore, paths: &Paths) -> String {
    match datastore {
        Datastore::Raft { .. } => paths.database_dir().display().to_string(),
        Datastore::Sqlite { file } => file.display().to_string(),
        Datastore::Postgres(address) | Datastore::Mysql(address) => format!("the {address}"),
        Datastore::ExternalEtcd(external) => format!("the etcd at {}", external.endpoints.join(", ")),
    }
}

fn member(paths: &Paths) -> RaftOptions {
    RaftOptions::new(&paths.database(), &log_dir(paths), RaftStart::Existing)
}

#[cfg(test)]
mod tests {
    use kine_rs::backend::SqlTls;

    use super::*;
    use crate::config::ExternalCluster;
    use crate::datastore::tests::{Machine, raft};

    /// Checks the outcome for each combination of existing data and configured datastore.
    #[test]
    fn no_datastore_begins_empty_beside_the_clusters_data() {
        let rows = [
            ("nothing", ["goes on", "goes on", "goes on", "goes on", "goes on", "goes on"]),
            ("db/state.db", ["goes on", "goes on", "refused", "goes on", "moved", "refused"]),
            ("db/raft/identity", ["goes on", "FromRaft", "refused", "goes on", "refused", "refused"]),
            ("etcd/member/snap/db", ["FromEtcd", "FromEtcd", "refused", "goes on", "refused", "goes on"]),
        ];
        for (held, expected) in rows {
            let machine = Machine::without_keys();
            let paths = &machine.paths;
            let file = paths.data_dir.join(held);
            let full = paths.data_dir.join("full.db");
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, "data").unwrap();
            if held == "db/raft/identity" {
                let body = "raft member, version 1\ncluster 0000000000000001\nmember 0000000000000001\n";
                fs::write(&file, format!("{body}checksum db09e24f\n")).unwrap();
            }
            fs::write(&full, "data").unwrap();
            let datastores = [
                raft(),
                machine.sqlite(),
                Datastore::Sqlite { file: paths.data_dir.join("new.db") },
                Datastore::Sqlite { file: full },
                Datastore::Postgres(SqlAddress::postgres("u:p@db/k", &SqlTls::default()).unwrap()),
                Datastore::ExternalEtcd(ExternalCluster::default()),
            ];
            let found =
                datastores.map(|datastore| match Held::read(paths).unwrap().conversion(&datastore, paths) {
                    Ok(Conversion::None) => "goes on".to_owned(),
                    Ok(Conversion::ToServer(_)) => "moved".to_owned(),
                    Ok(conversion) => format!("{conversion:?}"),
                    Err(error) => {
                        let text = error.to_string();
                        assert!(text.contains("would begin without it") && text.contains("away"), "{text}");
                        "refused".to_owned()
                    }
                });
            assert_eq!(found, expected, "{held}");
        }
    }

    #[test]
    fn a_cluster_on_a_database_server_is_not_forgotten() {
        let machine = Machine::without_keys();
        let server = Datastore::Postgres(SqlAddress::postgres("u:hunter2@db/k", &SqlTls::default()).unwrap());
        remember(&server, &machine.paths).unwrap();
        settle(&server, &machine.paths).unwrap();
        for datastore in [raft(), machine.sqlite()] {
            let error = settle(&datastore, &machine.paths).unwrap_err().to_string();
            assert!(error.contains("PostgreSQL") && !error.contains("hunter2"), "{error}");
        }
    }
}
