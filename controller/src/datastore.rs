//! The cluster's datastore: a part of this process, on a Unix socket that only kube-apiserver can reach.
//!
//! Invariant: the socket's directory belongs to kube-apiserver's user, and no other account may enter it. A datastore that cannot
//! go on (a failed fsync) ends the whole process and the components with it, so that no answer claims more than is on disk.
//! `run` starts it before every component and stops it after them; the configuration says which store it is. The data directory
//! remembers how it stands to a cluster ([`Standing`]), which `join` asks before a start.

pub(crate) mod client;
pub(crate) mod condition;
pub mod existing;
pub mod gateway;
pub(crate) mod level;
pub mod members;
pub mod reconnect;
mod shared_database;
#[cfg(test)]
pub mod tests;
mod upstream_etcd;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use kine_rs::backend::{
    self, DataDirState, Endpoint, RaftMember, RaftOptions, RaftStart, Removal, SqlHealth, SqlHealthReport,
    SqlOptions, Suggestions, TlsFiles,
};
use kine_rs::config::{Config, Listen};
use kine_rs::embed;
use kine_rs::server::StartError;
use tokio::sync::oneshot;
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;
use worker::status;

use self::existing::ExistingError;
use self::members::{Members, MembersError, Place};
use self::shared_database::{Expected, SharedDatabaseError};
use self::upstream_etcd::TakeoverError;
use crate::accounts::{Account, Accounts};
use crate::blocking::blocking;
pub use crate::compat::datastore::*;
use crate::config::{self, ExternalCluster};

const SOCKET_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
/// Pause between two looks at the datastore's thread.
const POLL: Duration = Duration::from_secs(1);
/// Exists once the other members have removed this one.
const LEFT: &str = "left";

/// Content of that file if this member was removed before it had finished joining.
const NEVER_JOINED: &str = "it had not finished joining\n";

/// Exists while `force-new-cluster` is set and was carried out, or was ignored by a controller that joined.
const FORCED: &str = "forced";

/// File with the random number that distinguishes a group from others that this machine founds.
const FOUNDING: &str = "founding";

/// File with the last batch that this controller has seen in a database.
const LAST_BATCH: &str = "datastore.batch";

/// A datastore that serves.
pub struct Datastore {
    /// `None`: the datastore is an external etcd.
    running: Option<embed::Datastore>,
    removal: Removal,
    suggestions: Suggestions,
}

/// What a datastore needs from its controller to start.
pub struct StartOptions<'a> {
    pub paths: &'a Paths,
    pub accounts: &'a Accounts,
    /// Given to a controller that has just joined.
    pub place: Option<Place>,
    /// Filled by a datastore in a PostgreSQL or MySQL database.
    pub health: SqlHealth,
    /// True if no other controller may share the datastore.
    pub is_single: bool,
    /// Nice value of the threads that serve requests.
    pub serving_nice: i32,
    /// Heartbeat interval and election timeout of a raft member; `None`: the defaults.
    pub timing: Option<[Duration; 2]>,
}

/// Relation of a data directory to a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    New,
    /// It was prepared to join, and has no part of the datastore yet.
    Joining,
    Belongs,
    /// The other controllers have removed it.
    Left,
    /// They have removed it before it had finished joining, so it has nothing to lose and can try again.
    NeverJoined,
}

#[derive(Debug, thiserror::Error)]
pub enum DatastoreError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Existing(#[from] ExistingError),
    #[error(transparent)]
    Takeover(#[from] TakeoverError),
    #[error(transparent)]
    Members(#[from] MembersError),
    #[error(transparent)]
    SharedDatabase(#[from] SharedDatabaseError),
    #[error(
        "--single is for a cluster of one controller, and this one has {0} others: start without --single, or let them leave first \
         (`k0s etcd leave` on each); the same holds for --sole-controller"
    )]
    NotSingle(usize),
    #[error("cannot read {path} (spec.storage.etcd.externalCluster.{field})")]
    ExternalFile { field: &'static str, path: PathBuf, source: io::Error },
}

impl DatastoreError {
    pub(crate) fn skew(reason: String) -> DatastoreError {
        TakeoverError::Skew(reason).into()
    }
}

impl Datastore {
    /// When this returns, kube-apiserver can connect.
    pub async fn start(
        datastore: &config::Datastore,
        options: StartOptions<'_>,
    ) -> Result<Datastore, DatastoreError> {
        Datastore::start_with(datastore, options, Config::default()).await
    }

    /// `base` has the settings that do not depend on the storage.
    pub(crate) async fn start_with(
        datastore: &config::Datastore,
        StartOptions { paths, accounts, place, health, is_single, serving_nice, timing }: StartOptions<'_>,
        base: Config,
    ) -> Result<Datastore, DatastoreError> {
        // A controller that joins gets its data from the others.
        if place.is_none() {
            let (datastore, paths) = (datastore.clone(), paths.clone());
            blocking(move || existing::settle(&datastore, &paths)).await?;
        }
        let expected = Expected::read(datastore, paths)?;
        if let Some(expected) = &expected {
            expected.check(&health).await?;
        }
        let database = paths.database();
        let file = match datastore {
            config::Datastore::Sqlite { file } => file,
            config::Datastore::Raft { .. } | config::Datastore::Postgres(_) | config::Datastore::Mysql(_) => {
                &database
            }
            config::Datastore::ExternalEtcd(external) => {
                check_files(external, &paths.data_dir)?;
                return Ok(Datastore {
                    running: None,
                    removal: Removal::default(),
                    suggestions: Suggestions::default(),
                });
            }
        };
        let client = accounts.owner(Account::KubeApiserver);
        // The client gets the directory last: until then it could replace the socket with a link.
        let (socket_dir, root) = (paths.datastore_socket_dir(), accounts.owner(Account::Root));
        files::ensure_directory(&socket_dir, Access::owned_by(DIRECTORY_MODE, root))?;
        // Upstream's kine runs as kube-apiserver's user and leaves a directory of that user. A directory elsewhere was chosen by
        // the user and keeps its access.
        if file.parent() == Some(&paths.database_dir()) {
            files::ensure_directory(&paths.database_dir(), Access::owned_by(DIRECTORY_MODE, root))?;
        }
        let is_forced = must_force(datastore, paths, place.as_ref())?;
        let socket = paths.datastore_socket();
        let (removal, suggestions) = (Removal::default(), Suggestions::default());
        let endpoint = match datastore {
            config::Datastore::Raft { peer_address, .. } => {
                let member = member(paths, peer_address, place)?;
                let [heartbeat, election] = timing.unwrap_or([member.heartbeat, member.election]);
                let (removal, suggestions) = (Some(removal.clone()), suggestions.clone());
                Endpoint::Raft(Box::new(RaftOptions {
                    force_new_cluster: is_forced,
                    removal,
                    suggestions,
                    heartbeat,
                    election,
                    ..member
                }))
            }
            config::Datastore::Postgres(address) | config::Datastore::Mysql(address) => {
                address.remember_in(paths.data_dir.join(LAST_BATCH));
                Endpoint::Sql(SqlOptions { address: address.clone(), health })
            }
            _ => Endpoint::sqlite(file),
        };
        let listen = vec![Listen::Unix(socket.clone())];
        let config = Config { endpoint, member_name: member_name(), listen, serving_nice, ..base };
        let running = blocking(|| embed::Datastore::start(config)).await?;
        if let Some(expected) = &expected
            && let Err(error) = expected.confirm(&socket).await
        {
            blocking(move || running.stop(Duration::ZERO)).await;
            return Err(error.into());
        }
        files::set_access(&socket, Access::owned_by(SOCKET_MODE, client))?;
        files::set_access(&socket_dir, Access::owned_by(DIRECTORY_MODE, client))?;
        if is_forced {
            files::replace(&paths.database_dir().join(FORCED), b"", Access::new(FILE_MODE))?;
        }
        if is_single && let config::Datastore::Raft { .. } = datastore {
            let others = Members::of(&socket).known().await?.members.len() - 1;
            if others > 0 {
                blocking(move || running.stop(Duration::ZERO)).await;
                return Err(DatastoreError::NotSingle(others));
            }
        }
        Ok(Datastore { running: Some(running), removal, suggestions })
    }

    /// Tells when the other controllers have removed this one from the datastore.
    pub fn removal(&self) -> Removal {
        self.removal.clone()
    }

    /// Where a member looks for the others, see [`reconnect`].
    pub fn suggestions(&self) -> Suggestions {
        self.suggestions.clone()
    }

    /// Completes when the datastore has ended: by itself, or because `stop` was sent the time that requests under way may take.
    pub async fn run(self, mut stop: oneshot::Receiver<Duration>) {
        let Some(running) = self.running else {
            return match stop.await {
                Ok(_) => {}
                Err(_) => std::future::pending().await,
            };
        };
        loop {
            match tokio::time::timeout(POLL, &mut stop).await {
                Ok(Ok(grace)) => return blocking(move || running.stop(grace)).await,
                // The sender is gone, and with it the node: the process is about to end.
                Ok(Err(_)) => return std::future::pending().await,
                Err(_) if running.is_finished() => return,
                Err(_) => {}
            }
        }
    }
}

/// Source of what `k0s status` says about the datastore's database, if it has one.
pub fn database(
    datastore: &config::Datastore,
    health: SqlHealth,
) -> Box<dyn Fn() -> Option<status::Database> + Send + Sync> {
    let (config::Datastore::Postgres(address) | config::Datastore::Mysql(address)) = datastore else {
        return Box::new(|| None);
    };
    let name = address.to_string();
    Box::new(move || {
        let SqlHealthReport { latency, lag, outage } = health.report();
        Some(status::Database {
            name: name.clone(),
            latency_seconds: latency.map(|latency| latency.as_secs_f64()),
            lag_seconds: lag.as_secs_f64(),
            error: outage.map(|outage| format!("{} (for {} s)", outage.reason, outage.duration.as_secs())),
        })
    })
}

/// This controller's member of the replicated datastore.
fn member(paths: &Paths, peer_address: &str, place: Option<Place>) -> Result<RaftOptions, FileError> {
    let peer_url = config::peer_url(peer_address);
    let start = match place {
        Some(Place { cluster_id, member_id, members }) => {
            let members = members.into_iter().map(|member| RaftMember {
                id: member.id,
                name: member.name,
                peer_urls: member.peer_urls,
                learner: member.is_learner,
                ..RaftMember::default()
            });
            RaftStart::Join { id: member_id, cluster: cluster_id, members: members.collect() }
        }
        // It has no effect on a member that exists.
        None => found(paths, &peer_url)?,
    };
    let tls = TlsFiles {
        certificate: paths.pki("etcd/peer.crt"),
        key: paths.pki("etcd/peer.key"),
        for_clients: None,
        authority: Some(paths.pki("etcd/ca.crt")),
        revocations: None,
        names: Default::default(),
    };
    Ok(RaftOptions {
        listen: vec![peer_url.clone()],
        advertised: Some(peer_url),
        tls: Some(tls),
        level: level::datastore_level(),
        ..RaftOptions::new(&paths.database(), &log_dir(paths), start)
    })
}

/// Founds a group of this controller alone. Its ids contain a random number: a machine that has lost its log must not come back as the
/// member that it was, because it would break the promises that it made to the others.
fn found(paths: &Paths, peer_url: &str) -> Result<RaftStart, FileError> {
    let path = paths.database_dir().join(FOUNDING);
    // A founding that was interrupted is completed with its number, which the log has.
    if !log_dir(paths).exists() || !path.exists() {
        let number = format!("{:032x}\n", rand::random::<u128>());
        files::replace(&path, number.as_bytes(), Access::new(FILE_MODE))?;
    }
    let number = fs::read_to_string(&path).map_err(FileError::on("read", &path))?;
    Ok(backend::found_alone(member_name(), peer_url, &number))
}

/// True if this start makes the member the only one. The setting works once, because later starts would remove controllers that have
/// joined meanwhile. It never works on a controller that joins (one with a `place`), which would serve an empty store.
fn must_force(
    datastore: &config::Datastore,
    paths: &Paths,
    place: Option<&Place>,
) -> Result<bool, FileError> {
    let mark = paths.database_dir().join(FORCED);
    match datastore {
        config::Datastore::Raft { force_new_cluster: true, .. } if place.is_some() => {
            tracing::warn!(
                "force-new-cluster is ignored on a controller that joins: remove it from spec.storage.etcd.extraArgs"
            );
            // Before the member exists: a start after a crash has no place, and must not force either.
            files::replace(&mark, b"", Access::new(FILE_MODE)).map(|()| false)
        }
        config::Datastore::Raft { force_new_cluster: true, .. } if mark.exists() => {
            tracing::warn!(
                "force-new-cluster was handled at an earlier start: remove it from spec.storage.etcd.extraArgs"
            );
            Ok(false)
        }
        config::Datastore::Raft { force_new_cluster: true, .. } => {
            tracing::warn!(
                "force-new-cluster: this controller continues alone, and the others have to join again"
            );
            Ok(true)
        }
        _ if mark.exists() => fs::remove_file(&mark).map_err(FileError::on("remove", &mark)).map(|()| false),
        _ => Ok(false),
    }
}

/// Checks the files for an external etcd. kube-apiserver would only say that it cannot start.
fn check_files(external: &ExternalCluster, data_dir: &Path) -> Result<(), DatastoreError> {
    let ExternalCluster { ca_file, client_cert_file, client_key_file, .. } = external;
    let files =
        [("caFile", ca_file), ("clientCertFile", client_cert_file), ("clientKeyFile", client_key_file)];
    for (field, file) in files.into_iter().filter(|(_, file)| !file.is_empty()) {
        // A relative path is relative to kube-apiserver's working directory.
        let path = data_dir.join(file);
        fs::File::open(&path).map_err(|source| DatastoreError::ExternalFile { field, path, source })?;
    }
    Ok(())
}

/// A process has one member, and the public types on its way cannot gain a field.
static GIVEN_NAME: OnceLock<String> = OnceLock::new();

/// Cluster API names members after its machines, and finds their EtcdMember objects by that.
pub(crate) fn take_member_name(etcd: &config::Etcd) {
    if let Some(name) = etcd.member_name() {
        GIVEN_NAME.get_or_init(|| name.to_owned());
    }
}

/// The name in the configuration or else the host name, as upstream's etcd has it.
pub fn member_name() -> String {
    GIVEN_NAME
        .get()
        .cloned()
        .unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned())
}

fn log_dir(paths: &Paths) -> PathBuf {
    paths.database_dir().join("raft")
}

/// Reads how the data directory stands to a cluster.
pub fn standing(datastore: &config::Datastore, paths: &Paths) -> Result<Standing, DatastoreError> {
    let config::Datastore::Raft { .. } = datastore else {
        // A shared database has no trace of this controller. Its keys show that it has been one.
        let has_keys = ["ca.crt", "ca.key", "sa.key"].iter().all(|file| paths.pki(file).exists());
        return Ok(if has_keys { Standing::Belongs } else { Standing::New });
    };
    let left = paths.database_dir().join(LEFT);
    if left.exists() {
        let reason = fs::read_to_string(&left).map_err(FileError::on("read", &left))?;
        return Ok(if reason == NEVER_JOINED { Standing::NeverJoined } else { Standing::Left });
    }
    Ok(match existing::state(paths)? {
        DataDirState::Empty => Standing::New,
        DataDirState::Joining => Standing::Joining,
        DataDirState::Etcd if upstream_etcd::has_left(&paths.etcd_dir())? => Standing::Left,
        DataDirState::Etcd | DataDirState::Database | DataDirState::Restored | DataDirState::Member => {
            Standing::Belongs
        }
    })
}

/// Marks the data directory as one that joins a cluster, after it was emptied of an attempt that the others have given up.
pub fn mark_joining(datastore: &config::Datastore, paths: &Paths) -> Result<(), DatastoreError> {
    let config::Datastore::Raft { .. } = datastore else { return Ok(()) };
    if standing(datastore, paths)? == Standing::NeverJoined {
        let (log_dir, left) = (log_dir(paths), paths.database_dir().join(LEFT));
        // The mark goes last: until then the next start does the same.
        for directory in [&backend::rows_directory(&paths.database()), &log_dir] {
            if directory.exists() {
                fs::remove_dir_all(directory).map_err(FileError::on("remove", directory))?;
            }
        }
        fs::remove_file(&left).map_err(FileError::on("remove", &left))?;
    }
    let log_dir = log_dir(paths);
    Ok(backend::mark_joining(&log_dir).map_err(FileError::on("write to", &log_dir))?)
}

/// Marks the data directory of a controller that was removed, so that it doesn't come back by accident. One that had never finished
/// joining can try again.
pub fn mark_left(paths: &Paths) -> Result<Standing, FileError> {
    let (reason, standing) = match existing::is_remembered(paths) {
        true => ("", Standing::Left),
        false => (NEVER_JOINED, Standing::NeverJoined),
    };
    files::replace(&paths.database_dir().join(LEFT), reason.as_bytes(), Access::new(FILE_MODE))?;
    Ok(standing)
}
