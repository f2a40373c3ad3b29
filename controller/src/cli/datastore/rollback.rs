//! `k0s datastore rollback`: returns to the old data with `moving::rollback`, and prints what is lost and what to do next.

use anyhow::bail;
use clap::Args;
use jiff::Timestamp;

use crate::cli::instance::Located;
use crate::cli::print;
use crate::cli::witness::Witness;
use crate::datastore::moves;
use crate::moving::rollback::{self, Outcome, Request};

#[derive(Debug, Args)]
pub struct Rollback {
    /// Show the time and the revision after which writes would be lost, and change nothing. k0s may be running
    #[arg(long)]
    dry_run: bool,
    /// Roll back on this controller although another controller led the move. No other controller may roll back, or the cluster
    /// splits in two
    #[arg(long)]
    force: bool,
}

impl Rollback {
    pub(super) async fn run(self, located: &Located) -> anyhow::Result<()> {
        let paths = &located.paths;
        // A witness has no old data, because no move begins while the cluster has a witness.
        if let Some(witness) = Witness::of(located) {
            bail!(
                "this machine is a witness, which has no old data: only a controller that took part in the move can roll back, \
                 so try this command on {}",
                witness.controllers()
            );
        }
        match rollback::run(Request { paths, is_dry_run: self.dry_run, is_forced: self.force }).await? {
            Outcome::Possible(rollback) => print(&format!(
                "The cluster can roll back to its data from before the move, in {}. All writes after {} would be lost.\n\
                 If you have a backup from after the move, restoring that backup loses fewer writes.\n",
                rollback.storage.kind,
                last_write(&rollback)
            )),
            Outcome::Repeated(rollback) => print(&format!(
                "The cluster has already rolled back to {}. No further writes are lost.\n",
                last_write(&rollback)
            )),
            Outcome::Done(rollback) => print(&format!(
                "The cluster has rolled back to its data from before the move. All writes after {} are lost.\n\
                 The datastore continues at revision {}, so all clients read everything again.\n\
                 1. In k0s.yaml on each controller, set `{}`, and leave out --storage.\n\
                 2. Start k0s on this controller.\n\
                 3. On each other controller and witness, run `k0s restore --rejoin`, and start it with a new join token.\n\
                 4. If the cluster has scheduled backups, run `k0s backup adopt`. Those backups may contain the lost writes.\n\
                 The datastore that the cluster used after the move is kept until you run `k0s datastore prune`.\n",
                last_write(&rollback),
                rollback.first_revision,
                rollback.storage.settings()
            )),
        }
    }
}

fn last_write(rollback: &moves::Rollback) -> String {
    let time = rollback.last_second.and_then(|second| Timestamp::from_second(second).ok());
    let time = time.map_or(
        "when the move switched datastores; release +k0s.101 did not record the time".to_owned(),
        |time| time.to_string(),
    );
    format!("revision {} ({time})", rollback.last_revision)
}
