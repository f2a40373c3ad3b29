//! `k0s datastore`: moves the cluster to another storage, exports it for upstream's k0s, and removes what those leave.

mod export;
mod transfer;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use worker::host::paths::Paths;

use super::{LogFlags, PathFlags, instance, print, status};
use crate::config::{Source, Spec};
use crate::datastore::client;
use crate::datastore::moves::Moves;
use crate::migration::files;
use crate::migration::record::{self, Board, Record, State};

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
    Move(transfer::Move),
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
    spec: Spec,
    board: Board,
}

impl Datastore {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let located = instance::locate(self.paths.choices())?;
        ensure!(status::of(&located)?.role == "controller", "run this command on a controller");
        let (paths, spec) = (located.paths.clone(), located.config(&Source::Default)?.spec);
        super::runtime()?.block_on(async {
            let controller =
                Controller { board: Board::of(client::channel(paths.datastore_socket())), paths, spec };
            match self.command {
                Command::Move(command) => command.run(&controller, &located).await,
                Command::Export(command) => command.run(&controller).await,
                Command::Prune { dry_run } => prune(&controller, dry_run).await,
            }
        })
    }
}

async fn prune(Controller { paths, spec, board }: &Controller, is_dry_run: bool) -> anyhow::Result<()> {
    // Read first: a move that begins later is not among them.
    let Moves { unused, switch, .. } = Moves::read(paths)?;
    board.refuse_in_flight().await?;
    ensure!(switch.is_none(), "this controller has not finished its move: see `k0s status`");
    let (verb, retired) = (if is_dry_run { "would remove" } else { "removed" }, files::retired(paths)?);
    let mut is_clean = retired.is_empty();
    for path in retired {
        if !is_dry_run {
            files::remove(&path)?;
        }
        print(&format!("{verb} {}\n", path.display()))?;
    }
    for (id, target) in unused {
        let database =
            record::database(&target.datastore(&spec.storage, paths)?).context("it is no database")?;
        match Record::in_database(&database).await {
            // The database may have another store by now.
            Ok(Some(record)) if record.id == id && record.state != State::Arrived => {
                if !is_dry_run {
                    database.drop_store().await?;
                }
                is_clean = false;
                print(&format!("{verb} the tables in the {}\n", database.address))?;
            }
            Ok(_) => {}
            Err(error) => {
                eprintln!("Warning: old data may remain: {error}");
                is_clean = false;
                continue;
            }
        }
        if !is_dry_run {
            Moves::update(paths, |moves| drop(moves.unused.remove(&id)))?;
        }
    }
    if is_clean { print("nothing to remove\n") } else { Ok(()) }
}
