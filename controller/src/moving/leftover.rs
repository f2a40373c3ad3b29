//! Finds out whether a database still holds the data that a move has left there. `prune` and the next move call this before they
//! drop the database's tables.
//!
//! Invariant: the answer depends on the cluster id and the move record that the database has now. An address proves nothing,
//! because a database can have many addresses. The id of a move proves nothing either, because every conversion and snapshot
//! copies the move's record with the data.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use kine_rs::backend::{SqlContents, SqlOptions};

use super::team::within;
use crate::datastore::moves::Target;
use crate::operation::move_record::{MoveRecord, MoveState};
use crate::os::blocking::blocking;

/// Time limit for reading the store's id from a database. The database has just answered another query.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);

/// A store that was found in a database. This controller may have left data in that database during a move.
#[derive(Debug, Clone, Copy)]
pub struct Found {
    pub cluster_id: u64,
    pub kind: Leftover,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leftover {
    /// The store that this controller serves.
    InUse,
    /// The old store of a move. No controller will start on it again.
    Retired,
    /// A copy of the store with the id `of`, which a failed move has left. No controller has started on the copy.
    Copy { of: u64 },
    /// Any other store. Another controller or another cluster may be using it.
    Unknown,
}

/// Classifies the store in `database`, or returns `None` if it has no store of ours. `in_use` is the id of the store that this
/// controller serves, and `noted` lists the moves that may have left data.
pub async fn find(
    database: &SqlOptions,
    in_use: u64,
    noted: &BTreeMap<u64, Target>,
) -> Result<Option<Found>> {
    // Read the record first: this fails at once if the server is unreachable, whereas `survey` would wait for the server.
    let record = MoveRecord::in_database(database).await?.filter(|record| noted.contains_key(&record.id));
    let Some(cluster_id) = cluster_id(database).await? else { return Ok(None) };
    let last_move = record.as_ref().map(|record| (record.from, &record.state));
    Ok(Some(Found { cluster_id, kind: classify(cluster_id, last_move, in_use) }))
}

/// Reads the id of the store in a database that has just answered a query. `None` if the database has no store of ours.
pub async fn cluster_id(database: &SqlOptions) -> Result<Option<u64>> {
    let surveyed = database.clone();
    let contents = within(ANSWER_WITHIN, "the database did not answer", blocking(move || surveyed.survey()));
    Ok(match contents.await?? {
        SqlContents::Store { cluster_id } => Some(cluster_id),
        SqlContents::Nothing | SqlContents::GoKine => None,
    })
}

/// Classifies the store whose id is `cluster_id`. `last_move` comes from that store's move record, and has two parts: the id of
/// the store in which the move began, and the move's state.
fn classify(cluster_id: u64, last_move: Option<(u64, &MoveState)>, in_use: u64) -> Leftover {
    match last_move {
        _ if cluster_id == in_use => Leftover::InUse,
        Some((from, MoveState::Switched)) if from == cluster_id => Leftover::Retired,
        // The first controller that serves a copy changes this state, to `Arrived` or `Failed`.
        Some((from, state)) if from != cluster_id && state.is_in_flight() => Leftover::Copy { of: from },
        _ => Leftover::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::Leftover::{Copy, InUse, Retired, Unknown};
    use super::*;

    #[test]
    fn only_a_retired_store_and_a_copy_that_was_never_served_are_leftovers() {
        const STORE: u64 = 1;
        const OTHER: u64 = 2;
        const THIRD: u64 = 3;
        // Each row has a state, the result if the move began in this store, and the result if it began in another store.
        let rows = [
            (MoveState::Running, Unknown, Copy { of: OTHER }),
            (MoveState::Marked, Unknown, Copy { of: OTHER }),
            (MoveState::Switched, Retired, Unknown),
            (MoveState::Arrived, Unknown, Unknown),
            (MoveState::Checked, Unknown, Unknown),
            (MoveState::Failed(String::new()), Unknown, Unknown),
        ];
        for (state, began_here, began_elsewhere) in rows {
            for (from, expected) in [(STORE, began_here), (OTHER, began_elsewhere)] {
                assert_eq!(classify(STORE, Some((from, &state)), THIRD), expected, "{state:?} from {from}");
                assert_eq!(classify(STORE, Some((from, &state)), STORE), InUse, "{state:?} from {from}");
            }
        }
        assert_eq!(classify(STORE, None, STORE), InUse);
        assert_eq!(classify(STORE, None, THIRD), Unknown);
    }
}
