//! The cluster's datastore, which runs inside this process and listens on a Unix socket that only kube-apiserver can reach.
//!
//! Invariant: a datastore that cannot continue, as after a failed fsync, ends the whole process and its components, so that no
//! reply claims more than is on disk. `run` starts the datastore before all components and stops it after them. The
//! configuration selects the storage. The data directory records its relation to a cluster ([`Standing`]), which `join` checks
//! before a start.

pub(crate) mod client;
pub(crate) mod condition;
pub mod existing;
pub(crate) mod level;
pub mod members;
pub(crate) mod moves;
pub mod reconnect;
pub(crate) mod relay;
pub(crate) mod secrets;
mod shared_database;
pub(crate) mod skew;
pub(crate) mod socket;
pub(crate) mod store;
#[cfg(test)]
pub mod tests;
mod unfinished_copy;
pub(crate) mod upstream_etcd;

use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use kine_rs::backend::{self, DataDirState, RaftStart, Removal, SqlHealth, SqlHealthReport, Suggestions};
use kine_rs::server::StartError;
use tokio::sync::watch;
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;
use worker::status;

use self::existing::ExistingError;
use self::members::{MembersError, Place};
use self::moves::Moves;
use self::shared_database::SharedDatabaseError;
use self::upstream_etcd::TakeoverError;
pub use crate::compat::datastore::{Datastore, StartOptions, Surroundings, gateway, member_name};
use crate::config;
use crate::os::accounts::Accounts;

const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
/// Marker file that exists once the other members have removed this member.
const LEFT: &str = "left";

/// Content of the `LEFT` file if this member was removed before it had finished joining.
const NEVER_JOINED: &str = "it had not finished joining\n";

/// File with a random number that distinguishes this raft group from other groups that this machine creates.
const FOUNDING: &str = "founding";

/// The datastore that a running controller uses. A move to another storage replaces it.
#[derive(Debug, Clone)]
pub(crate) struct InUse {
    pub datastore: config::Datastore,
    /// True if the datastore is still upstream's etcd, although the configuration selects raft.
    pub is_upstream: bool,
    pub health: SqlHealth,
    pub removal: Removal,
    pub suggestions: Suggestions,
    /// The cluster id of the store (set of cluster data) that this controller has stopped using when it rolled back a move.
    pub abandoned: Option<u64>,
}

impl InUse {
    pub fn new(datastore: config::Datastore, health: SqlHealth) -> InUse {
        InUse {
            datastore,
            is_upstream: false,
            health,
            removal: Removal::default(),
            suggestions: Suggestions::default(),
            abandoned: None,
        }
    }

    pub fn is_raft(&self) -> bool {
        self.datastore.kind() == config::DatastoreKind::Raft && !self.is_upstream
    }

    /// Runs `work` until it completes, and restarts it after each move of the datastore.
    pub async fn each<F: Future>(mut in_use: watch::Receiver<InUse>, work: impl Fn(InUse) -> F) -> F::Output {
        loop {
            let current = in_use.borrow_and_update().clone();
            tokio::select! {
                ended = work(current) => return ended,
                Ok(()) = in_use.changed() => {}
            }
        }
    }
}

/// The inputs that a datastore needs from its controller in order to start.
pub(crate) struct StoreOptions<'a> {
    pub paths: &'a Paths,
    pub accounts: &'a Accounts,
    pub member_name: &'a str,
    /// This controller's member id and the other data that it needs to start in the raft group, if it has just joined.
    pub place: Option<Place>,
    /// A datastore in a PostgreSQL or MySQL database reports its health here.
    pub health: SqlHealth,
    /// True if no other controller may share the datastore.
    pub is_single: bool,
    /// Nice value of the threads that serve requests.
    pub serving_nice: i32,
    /// Heartbeat interval and election timeout of a raft member, or `None` for the defaults.
    pub timing: Option<[Duration; 2]>,
}

/// Relation of a data directory to a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    New,
    /// The directory was prepared for joining, and has no datastore files yet.
    Joining,
    Belongs,
    /// The other controllers have removed this controller.
    Left,
    /// This controller was removed before it had finished joining, so it has no data to lose and can try again.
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
        "--single is for a cluster of one controller, but this cluster has {0} others: start without --single, or let the other \
         controllers leave first (`k0s etcd leave` on each). The same applies to --sole-controller"
    )]
    NotSingle(usize),
    #[error("cannot read {path} (spec.storage.etcd.externalCluster.{field})")]
    ExternalFile { field: &'static str, path: PathBuf, source: io::Error },
}

impl DatastoreError {
    pub(crate) fn of_move(error: anyhow::Error) -> DatastoreError {
        error
            .downcast()
            .unwrap_or_else(|error| TakeoverError::Move(worker::host::causes::with_causes(&*error)).into())
    }

    /// True if this error may mean that the cluster's data is lost or damaged.
    pub(crate) fn may_be_loss(&self) -> bool {
        use SharedDatabaseError::{Database, Empty, Foreign, NotJoined};
        matches!(
            self,
            DatastoreError::Start(_)
                | DatastoreError::Existing(ExistingError::Lost { .. })
                | DatastoreError::SharedDatabase(
                    Empty { .. } | Foreign { .. } | NotJoined { .. } | Database(_)
                )
        )
    }

    pub(crate) fn is_unfinished_copy(&self) -> bool {
        matches!(self, DatastoreError::SharedDatabase(SharedDatabaseError::UnfinishedCopy(_)))
    }
}

/// Returns a function that reports the state of the database server for `k0s status`, if the datastore uses one.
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

/// Creates a raft group with this controller as its only member. The cluster id and the member id contain a random number, so
/// that a machine that has lost its log does not return as the same member. That member would have forgotten its votes and the
/// entries that it has acknowledged.
fn found(paths: &Paths, name: &str, peer_url: &str) -> Result<RaftStart, FileError> {
    let path = paths.database_dir().join(FOUNDING);
    // If an earlier attempt was interrupted, reuse its random number, because the ids in the existing log were derived from it.
    if !log_dir(paths).exists() || !path.exists() {
        let number = format!("{:032x}\n", rand::random::<u128>());
        files::replace(&path, number.as_bytes(), Access::new(FILE_MODE))?;
    }
    let number = fs::read_to_string(&path).map_err(FileError::on("read", &path))?;
    Ok(backend::found_alone(name.to_owned(), peer_url, &number))
}

/// Returns the member name from the configuration, or else the host name, as with upstream's etcd. Cluster API names members
/// after its machines, and finds their EtcdMember objects by that name.
pub(crate) fn name_of_member(etcd: &config::Etcd) -> String {
    let host_name = || rustix::system::uname().nodename().to_string_lossy().into_owned();
    etcd.member_name().map_or_else(host_name, str::to_owned)
}

fn log_dir(paths: &Paths) -> PathBuf {
    paths.database_dir().join("raft")
}

/// Determines the data directory's relation to a cluster.
pub fn standing(datastore: &config::Datastore, paths: &Paths) -> Result<Standing, DatastoreError> {
    let config::Datastore::Raft { .. } = datastore else {
        // A shared database has no record of this controller, so only the keys in `pki` show that the controller belongs to a cluster.
        let has_keys = ["ca.crt", "ca.key", "sa.key"].iter().all(|file| paths.pki(file).exists());
        return Ok(if has_keys { Standing::Belongs } else { Standing::New });
    };
    let left = paths.database_dir().join(LEFT);
    if left.exists() {
        let reason = fs::read_to_string(&left).map_err(FileError::on("read", &left))?;
        return Ok(if reason == NEVER_JOINED { Standing::NeverJoined } else { Standing::Left });
    }
    // During a move, the new raft member's files are in a separate directory until it is known whether the cluster has switched to them.
    if Moves::read(paths)?.switch.is_some() {
        return Ok(Standing::Belongs);
    }
    Ok(match existing::state(paths)? {
        DataDirState::Empty => Standing::New,
        DataDirState::Joining => Standing::Joining,
        DataDirState::Etcd if upstream_etcd::has_left(paths)? => Standing::Left,
        DataDirState::Etcd | DataDirState::Database | DataDirState::Restored | DataDirState::Member => {
            Standing::Belongs
        }
    })
}

/// Marks the data directory as joining a cluster. First removes the files of an earlier attempt that the other members have
/// given up on.
pub fn mark_joining(datastore: &config::Datastore, paths: &Paths) -> Result<(), DatastoreError> {
    let config::Datastore::Raft { .. } = datastore else { return Ok(()) };
    if standing(datastore, paths)? == Standing::NeverJoined {
        let log_dir = log_dir(paths);
        let left = paths.database_dir().join(LEFT);
        // Remove the marker last, so that the next start repeats the cleanup if this one is interrupted.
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

/// Marks the data directory of a removed controller, so that the controller does not come back by accident. A controller that
/// never finished joining may try again.
pub fn mark_left(paths: &Paths) -> Result<Standing, FileError> {
    let (reason, standing) = match existing::is_remembered(paths) {
        true => ("", Standing::Left),
        false => (NEVER_JOINED, Standing::NeverJoined),
    };
    files::replace(&paths.database_dir().join(LEFT), reason.as_bytes(), Access::new(FILE_MODE))?;
    Ok(standing)
}
