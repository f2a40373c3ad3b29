//! Removes the files and tables that moves, conversions and takeovers have left. `k0s datastore prune` calls this.
//!
//! Invariant: the notes in `datastore.moves` only say where to look. Data is removed only if it is unused now, and it is kept
//! if it may be the last copy.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Context, Result, ensure};
use worker::host::paths::Paths;

use super::files;
use super::leftover::{self, Found, Leftover};
use crate::config::Storage;
use crate::datastore::moves::Moves;
use crate::operation::move_record::{self, Board};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Remove,
    DryRun,
}

/// The result for one file or database. The string is its name.
#[derive(Debug)]
pub enum Outcome {
    /// The data was removed or, in a dry run, would be removed.
    Removed(String),
    Kept(String, Reason),
    Unreachable(anyhow::Error),
}

/// The reason for keeping data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    InUse,
    Unknown,
    LastCopy,
}

impl fmt::Display for Reason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Reason::InUse => "this data is in use",
            Reason::Unknown => {
                "the database has changed since the move, so another controller or cluster may be using it. If it is unused, drop it yourself"
            }
            Reason::LastCopy => {
                "the current datastore was not made from this data, so this may be the last copy. Remove it yourself if you do not need it"
            }
        })
    }
}

/// Prunes the unused data. `storage` and `board` belong to the running controller.
pub async fn run(
    paths: &Paths,
    (storage, board): (&Storage, &Board),
    mode: Mode,
    mut report: impl FnMut(Outcome) -> Result<()>,
) -> Result<()> {
    // Read `datastore.moves` before checking for a move in flight. In this order, the list of unused data cannot contain the
    // target of a move that begins after the check.
    let Moves { unused, switch, last, .. } = Moves::read(paths)?;
    board.refuse_in_flight().await?;
    ensure!(switch.is_none(), "this controller has not finished the move of its datastore: see `k0s status`");
    let seen = board.read().await?;
    // The record of a move is never deleted. So a store without such a record either began empty, or was restored from a backup
    // that is older than every move.
    let predates_moves = seen.record.is_none();

    let retired = files::retired(paths)?;
    let used = files::in_use(&storage.datastore(&paths.data_dir)?, &retired, paths)?;
    for path in retired {
        let name = path.display().to_string();
        if files::is_needed_by(&path, &used) {
            report(Outcome::Kept(name, Reason::InUse))?;
        } else if predates_moves && last.is_some() {
            report(Outcome::Kept(name, Reason::LastCopy))?;
        } else {
            if mode == Mode::Remove {
                files::remove(&path)?;
            }
            report(Outcome::Removed(name))?;
        }
    }

    // Handle each store only once, because several attempts to move may have used the same database.
    let mut handled = BTreeSet::new();
    for (id, target) in &unused {
        let database = move_record::database(&target.datastore(storage, paths)?)
            .context("the target of the move is not a database")?;
        let name = format!("the tables in the {}", database.address);
        let found = match leftover::find(&database, seen.cluster_id, &unused).await {
            Ok(found) => found.filter(|found| handled.insert(found.cluster_id)),
            Err(error) => {
                report(Outcome::Unreachable(error))?;
                continue;
            }
        };
        match found.map(|Found { kind, .. }| kind) {
            None => {}
            Some(Leftover::InUse) => report(Outcome::Kept(name, Reason::InUse))?,
            Some(Leftover::Unknown) => report(Outcome::Kept(name, Reason::Unknown))?,
            Some(Leftover::Retired | Leftover::Copy { .. }) if predates_moves => {
                report(Outcome::Kept(name, Reason::LastCopy))?;
            }
            Some(Leftover::Retired | Leftover::Copy { .. }) => {
                if mode == Mode::Remove {
                    database.drop_store().await?;
                }
                report(Outcome::Removed(name))?;
            }
        }
        if mode == Mode::Remove {
            Moves::update(paths, |moves| drop(moves.unused.remove(id)))?;
        }
    }
    if mode == Mode::Remove {
        Moves::update(paths, |moves| drop(moves.completed.take_if(|switch| Some(switch.id) == last)))?;
    }
    Ok(())
}
