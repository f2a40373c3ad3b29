//! `k0s datastore`: moves the cluster to another storage, exports it for upstream's k0s, and removes what those leave.

mod export;
mod moving;

use anyhow::ensure;
use clap::{Args, Subcommand};
use worker::host::paths::Paths;

use super::{LogFlags, PathFlags, instance, print, status};
use crate::config::{ClusterSpec, Source};
use crate::datastore::client;
use crate::moving::prune::{self, Mode, Outcome};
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
    /// End all writes, and save the data for upstream's etcd
    Export(export::Export),
    /// Remove the old data of this controller's moves and takeovers
    Prune {
        /// Only list it
        #[arg(long)]
        dry_run: bool,
    },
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
        ensure!(status::of(&located)?.role == "controller", "run this command on a controller");
        let paths = located.paths.clone();
        let spec = located.config(&Source::Default)?.spec;
        super::runtime()?.block_on(async {
            let controller =
                Controller { board: Board::of(client::channel(paths.datastore_socket())), paths, spec };
            match self.command {
                Command::Move(command) => command.run(&controller, &located).await,
                Command::Export(command) => command.run(&controller).await,
                Command::Prune { dry_run: true } => prune(&controller, Mode::DryRun).await,
                Command::Prune { dry_run: false } => prune(&controller, Mode::Remove).await,
            }
        })
    }
}

async fn prune(Controller { paths, spec, board }: &Controller, mode: Mode) -> anyhow::Result<()> {
    let verb = if mode == Mode::DryRun { "would remove" } else { "removed" };
    let mut is_clean = true;
    let report = |outcome| {
        match outcome {
            Outcome::Removed(name) => {
                is_clean = false;
                print(&format!("{verb} {name}\n"))?;
            }
            Outcome::Kept(name, reason) => eprintln!("Warning: keeping {name}: {reason}"),
            Outcome::Unreachable(error) => {
                is_clean = false;
                eprintln!("Warning: old data may remain: {error}");
            }
        }
        Ok(())
    };
    prune::run(paths, (&spec.storage, board), mode, report).await?;
    if is_clean { print("nothing to remove\n") } else { Ok(()) }
}
