//! Runs a controller from start to stop.
//!
//! ```text
//! directories, locks ─► unpack the programs ─► status socket ─► join (with a token) ─► certificates, plan ─► datastore ─► join API
//!      ▲                       │ exec, once                                                                                 │
//!      └── the unpacked k0s ◄──┘        READY ◄─ its clients, the cluster's objects ◄─ kube-apiserver ◄─ wait until voter ◄─┤
//!                                                                      the worker role, with --single and --enable-worker ◄─┘
//! ```
//! Invariant: everything that was started is stopped in reverse order, whatever ends the run: a signal, a component that does not
//! start, or a part of this process that ends by itself.
//!
//! `prepare` has the steps before the first process starts, `node` has the order of start and stop, and `components` applies
//! changes of the configuration. `plan` decides what runs, `worker::supervise` keeps it running, and `cli` calls this.

mod address;
mod announce;
mod api_restart;
mod channels;
pub mod check;
mod clock;
mod components;
mod config_file;
mod error;
mod facts;
mod kubelet;
mod kubelet_certificate;
mod node;
mod options;
pub(crate) mod parts;
mod prepare;
mod status;
mod tasks;
pub(crate) mod witness_note;
pub mod worker;

use std::convert::Infallible;
use std::time::Duration;

use ::worker::host::instance::RuntimeLock;
use ::worker::host::paths::Paths;
use ::worker::supervise::StopError;
use sd_notify::NotifyState;

pub use crate::compat::run::{Options, initialise, until_signal};
use crate::join::entry::Wanted;
use crate::os::signals::{Request, Signals};
use crate::os::systemd::notify;
use crate::upgrade::guard;
pub(crate) use error::NodeError;
pub use error::RunError;
use node::Node;
pub(crate) use options::ControllerOptions;
use prepare::{authorities, claim_directories, prepare};

/// Time for everything to stop after a signal.
const STOP_WITHIN: Duration = Duration::from_secs(30);

/// Runs a controller until a signal asks it to stop. That is the only way to return without an error.
pub(crate) async fn controller(options: &ControllerOptions) -> Result<(), NodeError> {
    guard::run(&options.paths).await.map_err(RunError::Upgrade)?;
    let mut signals = Signals::listen().map_err(RunError::Signals)?;
    let lock = claim_directories(&options.paths, options.is_repeatable)?;
    let _last_upgrade = guard::announce(&options.paths, options.is_repeatable);
    let ended = until_stopped(options, &lock, &mut signals).await;
    finish(ended, lock, &options.paths)
}

/// Releases the locks on the directories. Then starts k0s again if a restart was requested, or if the machine's address or clock
/// has changed.
fn finish(ended: Result<(), NodeError>, lock: RuntimeLock, paths: &Paths) -> Result<(), NodeError> {
    let installed = guard::announced(paths);
    // Remove the file from which commands learn that this k0s can restart itself. An earlier release may run next, and may be
    // unable to restart itself.
    std::fs::remove_file(paths.installed_as()).ok();
    lock.retire()?;
    match (ended, installed) {
        (Err(NodeError::Run(RunError::AddressChanged) | NodeError::ClockSetBack), _) => {
            Err(RunError::StartAgain(address::start_again()).into())
        }
        (Err(NodeError::Run(RunError::Restart)), Some(installed)) => {
            Err(RunError::Upgrade(guard::start_again(&installed)).into())
        }
        (ended, _) => ended,
    }
}

async fn until_stopped(
    options: &ControllerOptions,
    lock: &RuntimeLock,
    signals: &mut Signals,
) -> Result<(), NodeError> {
    crate::moving::files::complete_switch(&options.paths)
        .map_err(crate::datastore::DatastoreError::of_move)?;
    let node = Node::open(options, lock)?;
    serve(Controller { node, options }, signals).await
}

/// Everything that runs in a k0s process. Dropping it kills its components.
trait Serves {
    /// Starts everything and keeps it running.
    async fn run(&mut self) -> Result<Infallible, NodeError>;
    async fn stop(&mut self) -> Result<(), RunError>;
}

struct Controller<'a> {
    node: Node,
    options: &'a ControllerOptions,
}

impl Serves for Controller<'_> {
    async fn run(&mut self) -> Result<Infallible, NodeError> {
        self.node.run(self.options).await
    }

    async fn stop(&mut self) -> Result<(), RunError> {
        self.node.stop().await
    }
}

/// Runs until a signal or an error, then stops.
async fn serve(mut node: impl Serves, signals: &mut Signals) -> Result<(), NodeError> {
    let ended = tokio::select! {
        biased;
        request = signals.next() => match request {
            Request::Stop(signal) => {
                tracing::info!("received {signal}, stopping; send the signal again to kill the remaining processes");
                Ok(())
            }
            Request::Restart => {
                tracing::info!("stopping in order to restart from the installed k0s binary; pods keep running");
                Err(RunError::Restart.into())
            }
        },
        ended = node.run() => ended.map(|never| match never {}),
    };
    if !matches!(
        ended,
        Err(NodeError::Run(RunError::AddressChanged | RunError::Restart) | NodeError::ClockSetBack)
    ) {
        notify(NotifyState::Stopping).await;
    }
    let stopped = tokio::select! {
        biased;
        // Dropping the node kills every component.
        () = signals.stop() => return Err(RunError::Killed.into()),
        stopped = node.stop() => stopped,
    };
    if let (Err(_), Err(stop)) = (&ended, &stopped) {
        tracing::error!("{stop}");
    }
    ended?;
    Ok(stopped?)
}

/// `--init-only`: makes directories, certificates and kubeconfigs, and checks that every executable exists.
pub(crate) async fn init_only(options: &ControllerOptions) -> Result<(), RunError> {
    let _lock = claim_directories(&options.paths, options.is_repeatable)?;
    let (authorities, _) = authorities(options, Wanted::Authorities).await?;
    prepare(options, authorities).await.map(drop)
}

fn stopped(errors: &[StopError]) -> Result<(), RunError> {
    if errors.is_empty() {
        tracing::info!("everything has stopped");
        return Ok(());
    }
    Err(RunError::Stop(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")))
}
