//! Reasons why a controller or a worker exits with an error.

use std::io;
use std::path::PathBuf;

use worker::host::accounts::LookupError;
use worker::host::executables::{MissingExecutable, StageError};
use worker::host::files::FileError;
use worker::host::instance::RuntimeConfigError;
use worker::host::paths::PathsError;
use worker::host::ports::PortInUse;
use worker::role::WorkerError;
use worker::status::server::StatusServerError;
use worker::supervise::{LauncherError, OrphanError, StartError};

use crate::backup;
use crate::datastore::DatastoreError;
use crate::join::api::ListenError;
use crate::join::entry::EntryError;
use crate::os::accounts::ClosedDirectory;
use crate::pki::PkiError;

/// New errors are added here, because [`RunError`] is part of the released API and cannot gain variants.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeError {
    #[error(transparent)]
    Run(RunError),
    /// The data belongs to a release of Kubernetes that this k0s's Kubernetes programs cannot work with.
    #[error("{0}")]
    Skew(String),
    #[error(
        "spec.api.encryptSecrets needs the datastore prefix /registry, but this cluster uses {prefix}: turn the setting off"
    )]
    SecretsElsewhere { prefix: String },
    #[error("this machine's clock was set back, so everything was stopped")]
    ClockSetBack,
}

impl<E: Into<RunError>> From<E> for NodeError {
    fn from(error: E) -> NodeError {
        NodeError::Run(error.into())
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("cannot use {path}: choose another directory with {flag}")]
    Directory { path: PathBuf, flag: &'static str, source: FileError },
    #[error(transparent)]
    Paths(#[from] PathsError),
    #[error(transparent)]
    RuntimeConfig(#[from] RuntimeConfigError),
    #[error(transparent)]
    Restore(#[from] backup::Interrupted),
    #[error(transparent)]
    Accounts(#[from] LookupError),
    #[error(transparent)]
    ClosedDirectory(#[from] ClosedDirectory),
    #[error(transparent)]
    Executable(#[from] MissingExecutable),
    #[error(transparent)]
    Stage(#[from] StageError),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Status(#[from] StatusServerError),
    #[error("cannot listen for signals")]
    Signals(#[source] io::Error),
    #[error(transparent)]
    Launcher(#[from] LauncherError),
    #[error(transparent)]
    Orphan(#[from] OrphanError),
    #[error(transparent)]
    Port(#[from] PortInUse),
    #[error(transparent)]
    Datastore(#[from] DatastoreError),
    #[error(transparent)]
    Entry(#[from] EntryError),
    #[error(transparent)]
    JoinApi(#[from] ListenError),
    #[error(transparent)]
    Metrics(#[from] crate::health::monitoring::ListenError),
    #[error(
        "this controller was removed from the datastore of its cluster, so everything was stopped; to use the machine again, empty {0}"
    )]
    Removed(PathBuf),
    #[error(
        "the other controllers have removed this controller before it had finished joining, so everything was stopped; to try again, start \
         it with a join token"
    )]
    NeverJoined,
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Worker(#[from] WorkerError),
    #[error("the {0} stopped unexpectedly, so everything was stopped")]
    TaskEnded(&'static str),
    #[error("this machine's address has changed, so everything was stopped")]
    AddressChanged,
    #[error("cannot restart k0s after this machine's address or clock has changed")]
    StartAgain(#[source] io::Error),
    #[error(
        "k0s was asked to restart, so everything was stopped. But k0s cannot start itself again, because it took input from stdin at startup"
    )]
    Restart,
    #[error("cannot continue the upgrade")]
    Upgrade(#[source] io::Error),
    #[error("a second signal interrupted the shutdown before everything had stopped")]
    Killed,
    #[error("not everything could be stopped: {0}")]
    Stop(String),
}
