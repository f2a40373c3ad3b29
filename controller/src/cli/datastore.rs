//! `k0s datastore`: moves the cluster to another storage, rolls a move back, exports the data for upstream k0s,
//! and removes old data.

mod export;
mod moving;
mod prune;
mod rollback;

use anyhow::ensure;
use clap::{Args, Subcommand};
use tokio::runtime::Runtime;
use worker::host::paths::Paths;

use super::instance::Located;
use super::{LogFlags, PathFlags, instance, status};
use crate::config::{self, ClusterSpec, DatastoreKind, Source};
use crate::datastore::client;
use crate::kubernetes::api_client;
use crate::kubernetes::reconcile::api;
use crate::kubernetes::resources::etcd_member::EtcdMember;
use crate::operation::move_record::Board;

#[derive(Debug, Args)]
pub struct Datastore {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Move the running cluster to another storage
    Move(moving::Move),
    /// Roll the stopped cluster back to the data from before its last move. All later writes are lost
    Rollback(rollback::Rollback),
    /// Stop all writes to the cluster, and save its data as a snapshot for upstream's etcd
    Export(export::Export),
    /// Delete the old data that a move, or a takeover from upstream k0s, has left on this controller
    Prune(prune::Prune),
}

/// The controller that runs on this machine.
struct Controller {
    paths: Paths,
    spec: ClusterSpec,
    board: Board,
}

impl Datastore {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let located = instance::locate(self.paths.choices())?;
        let runtime = super::runtime()?;
        match self.command {
            Command::Move(command) => {
                runtime.block_on(command.run(&Controller::of(&located, &runtime)?, &located))
            }
            Command::Rollback(command) => runtime.block_on(command.run(&located)),
            Command::Export(command) => runtime.block_on(command.run(&Controller::of(&located, &runtime)?)),
            Command::Prune(command) => runtime.block_on(command.run(&Controller::of(&located, &runtime)?)),
        }
    }
}

impl Controller {
    fn of(located: &Located, runtime: &Runtime) -> anyhow::Result<Controller> {
        ensure!(status::of(located)?.role == "controller", "run this command on a controller");
        let paths = located.paths.clone();
        let spec = located.config(&Source::Default)?.spec;
        let _entered = runtime.enter();
        Ok(Controller { board: Board::of(client::channel(paths.datastore_socket())), paths, spec })
    }

    /// Deletes the EtcdMember objects of a raft group that the cluster has left. In a cluster that never had members, the kind
    /// EtcdMember does not exist, which is not an error.
    async fn remove_member_objects(&self, in_use: &config::Datastore) -> anyhow::Result<()> {
        if in_use.kind() != DatastoreKind::Raft {
            let members = EtcdMember::api(&api_client::admin(&self.paths, &self.spec.api)?);
            let all = Default::default();
            if let Err(error) = api::optional(members.delete_collection(&Default::default(), &all).await) {
                eprintln!(
                    "Warning: the EtcdMember objects of the old datastore remain until you run `k0s datastore prune`: {error}"
                );
            }
        }
        Ok(())
    }
}
