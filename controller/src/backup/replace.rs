//! Puts a backup in the place of a stopped cluster, and prepares that cluster's other controllers to join the restored cluster.
//!
//! ```text
//! check, copy a database server's store ─► `restoring` ─► set the cluster aside ─► move the backup in ─► remove `restoring`
//! ```
//! Invariant: the cluster's files do not change until the restored database is complete and on its final disk. From then on, k0s
//! does not start until the command has finished, and the command can be repeated. The result is the same as that of a restore
//! into an empty directory, so an older release can open it. `k0s restore` calls this module. It does not touch the service, the
//! pods or the record of the last upgrade.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kine_rs::backend::{Endpoint, SqlContents, SqlFailure, SqlOptions, sqlite_has_data};
use kine_rs::conversion::{self, ConversionError};
use tokio::runtime::Runtime;
use worker::host::files::FileError;
use worker::host::paths::Paths;

use super::named::Outcome;
use super::replaced::{self, Replaced};
use super::restore::{self, Restore, RestoreError, check_complete, move_into};
use super::{CHANGING, KEYS};
use crate::config::{self, Datastore, HostAddresses, Overrides, StorageType};
use crate::datastore::existing::{self, Remembered};
use crate::os::fault;
use crate::pki::{authorities, journal};

/// Time limit for the database to become unused. A killed process still counts as a user for 30 s, so the limit is longer.
const UNUSED_WITHIN: Duration = Duration::from_secs(45);
const LOOK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplaceError {
    #[error(
        "the archive is a backup of another cluster, or from before this cluster's CA was replaced by hand: its CA differs from \
         the CA in {0}. Nothing was replaced. Check the archive and --data-dir. To replace this cluster anyway, move {0} away and repeat the command"
    )]
    OtherCluster(PathBuf),
    #[error(
        "this controller keeps its data in {0}, but the configuration in the archive does not name that storage. Nothing was replaced. \
         Use --config to name the configuration with which k0s will start"
    )]
    UnknownStorage(String),
    #[error(
        "k0s cannot restore into an external etcd (spec.storage.etcd.externalCluster), so nothing was replaced. Restore etcd's own \
         snapshot with etcdutl, or configure another storage and repeat the command"
    )]
    ExternalEtcd,
    #[error(
        "{0} contains data that this controller has not used, so nothing was replaced: name a new or empty database in \
         spec.storage.kine.dataSource"
    )]
    ForeignStore(String),
    #[error(
        "another controller still uses the {0}, so nothing was replaced: run `k0s stop` on all controllers"
    )]
    InUse(String),
    #[error(
        "cannot save the content of the {database}, so nothing was replaced: remove the cause, or name a new or empty database in \
         spec.storage.kine.dataSource"
    )]
    Unsaved { database: String, source: Box<ConversionError> },
    #[error(
        "the cluster was restored on this controller, and has not started yet. Start k0s here, and use --rejoin only on the other \
         controllers. To discard the restored data anyway, remove {0} and repeat the command"
    )]
    JustRestored(PathBuf),
    #[error("{0} contains no data of a controller: check --data-dir")]
    NoController(PathBuf),
    #[error(transparent)]
    Database(#[from] SqlFailure),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error(transparent)]
    File(#[from] FileError),
}

/// Replaces the cluster by a backup that was prepared for [`Destination::Occupied`](super::Destination). `configured` is the
/// datastore that the next start will use. If it is `None`, the datastore in the archive's configuration is assumed. Blocks.
pub(crate) fn replace(
    restore: Restore<'_>,
    configured: Option<Datastore>,
    runtime: &Runtime,
) -> Result<Vec<Outcome>, ReplaceError> {
    let paths = restore.paths();
    check_same_cluster(&restore)?;
    let known = replaced::known_stores(paths)?;
    let datastore = next_datastore(&restore, configured, &known)?;
    let outside = match &datastore {
        Datastore::ExternalEtcd(_) => return Err(ReplaceError::ExternalEtcd),
        Datastore::Sqlite { file } if *file != paths.database() => Outside::of_file(file, &restore, &known)?,
        Datastore::Postgres(address) | Datastore::Mysql(address) => {
            Outside::of_server(address.clone().into(), &restore, &known, runtime)?
        }
        Datastore::Sqlite { .. } | Datastore::Raft { .. } => Outside::Nothing,
    };

    restore::claim(paths)?;
    let replaced = Replaced::begin(paths)?;
    match &outside {
        Outside::Nothing => {}
        Outside::File { file, .. } => replaced.take_database(file)?,
        Outside::Server { server, copy } => {
            replaced.take_database(copy)?;
            fault::file_step("empty the database that is saved in", copy)?;
            // The next start fills the empty database from `db/state.db`.
            runtime.block_on(server.drop_store())?;
        }
    }
    let in_archive = |name: &&str| restore.directory().join(name).is_dir();
    replaced.take_cluster(&Vec::from_iter(CHANGING.into_iter().filter(in_archive)))?;
    if let Outside::File { file, restored } = &outside {
        move_into(restored, file)?;
        restore::sync(file)?;
        // Record where the data is. Otherwise a start with another storage would find no data, and would begin an empty cluster.
        existing::remember(&datastore, paths)?;
    }
    let outcomes = restore.move_to_place()?;
    replaced.end()?;
    Ok(outcomes)
}

/// Sets this controller's data aside, so that its next start can only join a cluster. A database server is not touched.
pub(crate) fn prepare_to_rejoin(paths: &Paths) -> Result<(), ReplaceError> {
    let is_repeated = check_complete(paths).is_err() || authorities::are_imported(&paths.pki_dir());
    if !is_repeated && !existing::is_remembered(paths) && !paths.pki("admin.conf").exists() {
        return Err(ReplaceError::NoController(paths.data_dir.clone()));
    }
    let _lock = restore::lock(paths)?;
    let note = paths.database_dir().join(super::new_life::NOTE);
    if note.exists() {
        return Err(ReplaceError::JustRestored(note));
    }
    restore::claim(paths)?;
    super::directories::make_database_dir(paths)?;
    let replaced = Replaced::begin(paths)?;
    replaced.take_cluster(&[])?;
    authorities::mark_imported(&paths.pki_dir())?;
    Ok(replaced.end()?)
}

/// The part of the datastore's data that is outside of `<data>/db`.
enum Outside {
    Nothing,
    /// A SQLite database at a path that the user has chosen. The restored database is first written beside that file, and replaces
    /// the file later.
    File {
        file: PathBuf,
        restored: PathBuf,
    },
    /// PostgreSQL or MySQL. Its old content is saved in the SQLite file `copy`, unless the database was empty.
    Server {
        server: SqlOptions,
        copy: PathBuf,
    },
}

impl Outside {
    fn of_file(file: &Path, restore: &Restore<'_>, known: &[Remembered]) -> Result<Outside, ReplaceError> {
        // Upstream k0s does not record the location of its data, so `known` may be empty.
        let is_own = known.is_empty() || known.iter().any(|store| Path::new(&store.place) == file);
        if file.is_dir() || sqlite_has_data(file) && !is_own {
            return Err(ReplaceError::ForeignStore(file.display().to_string()));
        }
        // SQLite follows a symlink, and keeps its auxiliary files beside the real database file.
        let file = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
        let lock = fs::File::open(file.with_added_extension("lock"));
        if lock.is_ok_and(|lock| matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock))) {
            return Err(ReplaceError::InUse(format!("SQLite database {}", file.display())));
        }
        let directory = atomic_file::directory_of(&file);
        fs::create_dir_all(directory).map_err(FileError::on("create directory", directory))?;
        let restored = file.with_added_extension("restoring");
        move_into(&restore.database(), &restored)?;
        Ok(Outside::File { file, restored })
    }

    fn of_server(
        server: SqlOptions,
        restore: &Restore<'_>,
        known: &[Remembered],
        runtime: &Runtime,
    ) -> Result<Outside, ReplaceError> {
        let name = server.address.to_string();
        let copy = restore.directory().join("replaced.db");
        // Unlike `survey`, `is_empty` does not wait for a server that is down.
        let is_empty = runtime.block_on(server.is_empty())?;
        if is_empty {
            wait_until_unused(&server, runtime)?;
            return Ok(Outside::Server { server, copy });
        }
        let place = format!("the {name}");
        let is_own = match server.survey()? {
            // `+k0s.100` records no cluster ID, so compare the location instead.
            SqlContents::Store { cluster_id } => known
                .iter()
                .any(|store| store.cluster_id.map_or(store.place == place, |own| own == cluster_id)),
            SqlContents::Nothing | SqlContents::GoKine => false,
        };
        if !is_own {
            return Err(ReplaceError::ForeignStore(place));
        }
        wait_until_unused(&server, runtime)?;
        tracing::info!("saving the content of {place}");
        conversion::copy(&Endpoint::Sql(server.clone()), &Endpoint::sqlite(&copy), 0)
            .map_err(|error| ReplaceError::Unsaved { database: name.clone(), source: Box::new(error) })?;
        // A controller may have started during the copy. One user of the database is expected, because the copy itself counts as a use.
        if runtime.block_on(server.reports_of_users())?.len() > 1 {
            return Err(ReplaceError::InUse(name));
        }
        Ok(Outside::Server { server, copy })
    }
}

/// Waits until the heartbeats of the database's recent users have expired. Fails if one of them writes a new heartbeat.
fn wait_until_unused(server: &SqlOptions, runtime: &Runtime) -> Result<(), ReplaceError> {
    let newest_report = || runtime.block_on(server.reports_of_users()).map(|times| times.into_iter().max());
    let Some(first) = newest_report()? else { return Ok(()) };
    tracing::info!(
        "a controller has used the {} in the last 30 s: waiting to see if that controller is still running",
        server.address
    );
    let deadline = Instant::now() + UNUSED_WITHIN;
    while let Some(newest) = newest_report()? {
        if newest > first || Instant::now() > deadline {
            return Err(ReplaceError::InUse(server.address.to_string()));
        }
        std::thread::sleep(LOOK_EVERY);
    }
    Ok(())
}

/// Refuses an archive of another cluster, judging by its CA. Either the archive or this machine may have a CA from before a
/// rotation.
fn check_same_cluster(restore: &Restore<'_>) -> Result<(), ReplaceError> {
    let own = restore.paths().pki_dir();
    let saved = restore.directory().join(KEYS);
    let knows = |keys: &Path, other: &Path| {
        fs::read_to_string(other.join("ca.crt")).is_ok_and(|ca| journal::is_own_ca(keys, &ca))
    };
    // Skip the check after an interrupted restore, because that restore has moved some of the keys away.
    let has_keys = own.join("ca.crt").exists() && check_complete(restore.paths()).is_ok();
    match has_keys && !knows(&own, &saved) && !knows(&saved, &own) {
        true => Err(ReplaceError::OtherCluster(own)),
        false => Ok(()),
    }
}

/// Returns the datastore that the next start will open. If the controller has so far kept its data in another place, that old
/// data is left as it is, and `configured` is required. Otherwise this machine's configuration might still name the old place,
/// and the next start would continue with the old data.
fn next_datastore(
    restore: &Restore<'_>,
    configured: Option<Datastore>,
    known: &[Remembered],
) -> Result<Datastore, ReplaceError> {
    let paths = restore.paths();
    let is_guessed = configured.is_none();
    let datastore = configured
        .or_else(|| datastore_of_archive(restore))
        .unwrap_or_else(|| Datastore::Sqlite { file: paths.database() });
    let replaced = [existing::place(&datastore, paths).into(), paths.database_dir(), paths.database()];
    match known.first().filter(|store| !replaced.contains(&PathBuf::from(&store.place))) {
        Some(store) if is_guessed => return Err(ReplaceError::UnknownStorage(store.place.clone())),
        Some(store) => tracing::warn!(
            "this controller kept its data in {}, and the restored cluster uses {}",
            store.place,
            existing::place(&datastore, paths)
        ),
        None => {}
    }
    Ok(datastore)
}

/// Returns `None` if the archive has no valid configuration. The restore has already warned about that.
fn datastore_of_archive(restore: &Restore<'_>) -> Option<Datastore> {
    let data_dir = &restore.paths().data_dir;
    let overrides = Overrides { storage: None, default_storage: StorageType::Etcd, data_dir };
    let loaded = config::LoadedConfig::parse(
        restore.configuration.as_ref()?,
        &overrides,
        &HostAddresses::detect().ok()?,
    );
    loaded.ok()?.config.spec.datastore(data_dir).ok()
}
