//! Keeps a controller from serving the copy that an unfinished move has left in a database. `shared_database` calls this before
//! each start.
//!
//! Invariant: such a copy contains the record of its move. That record says that the move is in progress, and that its source is
//! another store. The record is part of the snapshot that fills the database, and only the switch to the new store changes its
//! state to `Arrived`. Copies for raft and SQLite need no such check, because they stay in a separate directory until the switch.

use std::fs;
use std::path::PathBuf;

use kine_rs::backend::{SqlContents, SqlOptions};
use serde::Deserialize;
use worker::host::files::FileError;
use worker::host::paths::Paths;

use super::existing::Remembered;
use super::moves::{KEY, MoveState, Moves};
use crate::os::blocking::blocking;

#[derive(Debug, thiserror::Error)]
#[error(
    "{place} contains the copy from a move that has not finished, so it lacks the cluster's later writes: configure the storage that \
     the cluster used before the move, start k0s, and repeat `k0s datastore move`. Continue with this copy only if that storage is \
     lost for good, or if you have restored a snapshot to this database. To do so, run `touch '{consent}'`, and start k0s again"
)]
pub struct UnfinishedCopy {
    place: String,
    consent: PathBuf,
}

/// The fields of a move's record that distinguish a copy from its source.
#[derive(Deserialize)]
struct LastMove {
    id: u64,
    state: MoveState,
    from: u64,
}

/// How this controller has used a store in the past, according to its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum History {
    /// The controller has never used the store.
    None,
    /// The controller has served the store or converted its data into it, or the operator has chosen the store.
    Chosen,
    /// The controller has switched to the store in the move that the store's record describes.
    Switched,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Serve,
    ServeWithWarning,
    Refuse,
}

/// A store in a database that a controller is about to serve.
pub(super) struct Candidate<'a> {
    /// The store's location, for messages.
    pub place: &'a str,
    pub cluster_id: u64,
    pub paths: &'a Paths,
}

impl Candidate<'_> {
    /// Returns the reason why the store must not be served, if there is one. `record` is the store's value of [`KEY`].
    pub fn refusal(&self, record: &[u8]) -> Result<Option<UnfinishedCopy>, FileError> {
        let Ok(last_move) = serde_json::from_slice::<LastMove>(record) else { return Ok(None) };
        let place = self.place.to_owned();
        match judge(self.cluster_id, &last_move, self.history(last_move.id)?) {
            Verdict::Serve => {}
            Verdict::ServeWithWarning => tracing::warn!(
                "{place} has the record of a move that began in another datastore and did not finish. This is normal after a restore or a \
                 conversion. If k0s was started on the copy from that move, the later writes to the old datastore are missing"
            ),
            Verdict::Refuse => return Ok(Some(UnfinishedCopy { place, consent: self.consent() })),
        }
        Ok(None)
    }

    /// True if the operator has decided to continue with this store.
    pub fn has_consent(&self) -> bool {
        self.consent().exists()
    }

    /// Removes the operator's consent file, which is no longer needed once the data directory has recorded the store.
    pub fn remove_consent(&self) -> Result<(), FileError> {
        let consent = self.consent();
        if consent.exists() {
            fs::remove_file(&consent).map_err(FileError::on("remove", &consent))
        } else {
            Ok(())
        }
    }

    /// Returns the consent file's path. Its name has the store's id, so that a forgotten file does not admit a later copy.
    fn consent(&self) -> PathBuf {
        self.paths.data_dir.join(format!("datastore.accept-{:x}", self.cluster_id))
    }

    fn history(&self, move_id: u64) -> Result<History, FileError> {
        let is_remembered =
            Remembered::read(self.paths)?.and_then(|known| known.cluster_id) == Some(self.cluster_id);
        Ok(if is_remembered && Moves::read(self.paths)?.last == Some(move_id) {
            History::Switched
        } else if is_remembered || self.has_consent() {
            History::Chosen
        } else {
            History::None
        })
    }
}

/// Like `Candidate::refusal`, for a database that is not open. Reading the move's record then may scan all rows, so this is
/// called only after a start has failed.
pub(super) async fn refusal_of_closed(
    database: SqlOptions,
    place: &str,
    paths: &Paths,
) -> anyhow::Result<Option<UnfinishedCopy>> {
    let Some(record) = database.last_value(KEY.as_bytes()).await? else { return Ok(None) };
    let SqlContents::Store { cluster_id } = blocking(move || database.survey()).await? else {
        return Ok(None);
    };
    Ok(Candidate { place, cluster_id, paths }.refusal(&record)?)
}

/// True if the record of the last move says that the cluster has moved to this store from the store whose id is `old`. `record` is
/// the store's value of [`KEY`].
pub(super) fn is_successor(record: &[u8], old: u64) -> bool {
    serde_json::from_slice::<LastMove>(record)
        .is_ok_and(|last_move| last_move.from == old && last_move.state == MoveState::Arrived)
}

fn judge(cluster_id: u64, last_move: &LastMove, history: History) -> Verdict {
    if last_move.from == cluster_id || history == History::Switched {
        return Verdict::Serve;
    }
    match last_move.state {
        MoveState::Running | MoveState::Marked if history == History::None => Verdict::Refuse,
        // A move never writes `Failed` into its copy. So a store with that state is not an abandoned copy: a controller has served
        // it since, or its data was converted or restored.
        MoveState::Running | MoveState::Marked | MoveState::Failed(_) => Verdict::ServeWithWarning,
        // If the cluster has left this store, the module `moving` refuses it.
        MoveState::Arrived | MoveState::Checked | MoveState::Switched => Verdict::Serve,
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Refuse, Serve, ServeWithWarning};
    use super::*;

    #[test]
    fn only_a_copy_that_nobody_has_switched_to_or_chosen_is_refused() {
        const STORE: u64 = 1;
        const OTHER: u64 = 2;
        let histories = [History::None, History::Chosen, History::Switched];
        let rows = [
            (MoveState::Running, [Refuse, ServeWithWarning, Serve]),
            (MoveState::Marked, [Refuse, ServeWithWarning, Serve]),
            (MoveState::Failed(String::new()), [ServeWithWarning, ServeWithWarning, Serve]),
            (MoveState::Arrived, [Serve; 3]),
            (MoveState::Checked, [Serve; 3]),
            (MoveState::Switched, [Serve; 3]),
        ];
        for (state, expected) in rows {
            let verdicts = |from| {
                let last_move = LastMove { id: 7, state: state.clone(), from };
                histories.map(|history| judge(STORE, &last_move, history))
            };
            assert_eq!(verdicts(OTHER), expected, "{state:?}");
            assert_eq!(verdicts(STORE), [Serve; 3], "{state:?} in the source");
        }
    }
}
