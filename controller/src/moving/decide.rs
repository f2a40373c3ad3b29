//! The decisions of a move: what a controller must do, whether the switch has happened, and what to save afterwards. Pure.
//!
//! Invariant: the record in the old store decides whether a move has switched. The new store can only repeat that decision.

use std::collections::BTreeMap;

use crate::config::PEER_PORT;
use crate::datastore::moves::{Moves, Switch, Target};
use crate::operation::move_record::{MoveRecord, MoveState, Report, Step};
use crate::operation::turns::{Controller, Progress};

/// The action that a controller must take, given the move record in the store that it serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    Serve,
    TakePart,
    /// The move in the record has brought the controller to this store. The controller must report that it now uses this store.
    ReportArrival,
    /// The cluster has moved to another store without this controller, so the controller must not serve its current store.
    Stop,
}

/// The store that the cluster leaves.
pub struct OldStore {
    pub place: String,
    /// Set if the old store is in a SQL database, whose tables remain after the move.
    pub database: Option<Target>,
}

/// Decides what the controller must do. `last` is the id of the last move in which this controller has switched.
pub fn duty(record: &MoveRecord, last: Option<u64>) -> Duty {
    match record.state {
        MoveState::Switched => Duty::Stop,
        _ if last == Some(record.id) => Duty::ReportArrival,
        MoveState::Running | MoveState::Marked => Duty::TakePart,
        MoveState::Arrived | MoveState::Checked | MoveState::Failed(_) => Duty::Serve,
    }
}

/// True if the record in the configured store shows that the move `id` has switched to its new store. Call this only when that
/// record no longer shows the move as in flight.
pub fn old_store_shows_switch(record: &MoveRecord, id: u64) -> bool {
    // The state is `Arrived` if the controller has restarted with a configuration that already names the new store.
    record.id == id && matches!(record.state, MoveState::Switched | MoveState::Arrived)
}

/// True if the record in the new store proves the switch. The record of a later move that began in that store proves it too.
pub fn new_store_shows_switch(record: &MoveRecord, switch: &Switch) -> bool {
    record.from == switch.cluster_id || record.id == switch.id && record.state == MoveState::Arrived
}

/// Records in `moves` that the new store is in use. After this, no start uses the old store again.
pub fn note_switch(moves: &mut Moves, switch: Switch, old: OldStore) {
    moves.unused.retain(|_, unused| *unused != switch.target);
    moves.unused.extend(old.database.map(|old| (switch.id, old)));
    moves.left.insert(old.place);
    moves.runs_etcd = false;
    moves.last = Some(switch.id);
    moves.in_use = Some(switch.target.clone());
    moves.interim_port = Some(switch.peer_port).filter(|port| *port != PEER_PORT);
    moves.switch = Some(Switch { is_decided: true, ..switch });
}

/// Returns the queue for a step that restarts something. It lists the controllers that come before `own` in the order of their
/// names, and then `own` itself. `own` has not taken the step yet.
pub fn queue(reports: &BTreeMap<String, Report>, step: Step, own: &str) -> Vec<Controller<String>> {
    let earlier = reports.iter().take_while(|(name, _)| name.as_str() < own).map(|(name, report)| {
        Controller::new(name.clone(), if report.step >= step { Progress::Done } else { Progress::Waiting })
    });
    earlier.chain([Controller::new(own.to_owned(), Progress::Waiting)]).collect()
}

#[cfg(test)]
pub mod tests {
    use super::MoveState::*;
    use super::*;
    use crate::operation::turns::{self, Turn};

    const ID: u64 = 7;
    const OLD: u64 = 1;
    const NEW: u64 = 2;

    pub fn record(state: MoveState) -> MoveRecord {
        MoveRecord {
            id: ID,
            state,
            from: OLD,
            to: "raft".to_owned(),
            leader: "a".to_owned(),
            controllers: vec!["a".to_owned(), "b".to_owned()],
            peer_port: PEER_PORT,
            is_dry_run: false,
            sealed: String::new(),
            marked_at: None,
        }
    }

    fn database(name: &str) -> Target {
        Target { kind: "postgres".to_owned(), data_source: name.to_owned().into(), ..Target::default() }
    }

    fn switch() -> Switch {
        Switch { id: ID, target: database("new"), peer_port: 2382, cluster_id: NEW, ..Switch::default() }
    }

    #[test]
    fn no_controller_serves_a_store_that_the_cluster_has_left() {
        // Each row has a move state and two expected duties: one for a controller that has not switched to the new store, and one for
        // a controller that has switched.
        for (state, before, after) in [
            (Running, Duty::TakePart, Duty::ReportArrival),
            (Marked, Duty::TakePart, Duty::ReportArrival),
            (Switched, Duty::Stop, Duty::Stop),
            (Arrived, Duty::Serve, Duty::ReportArrival),
            (Checked, Duty::Serve, Duty::ReportArrival),
            (Failed(String::new()), Duty::Serve, Duty::ReportArrival),
        ] {
            let record = record(state);
            assert_eq!(
                [None, Some(ID + 1), Some(ID)].map(|last| duty(&record, last)),
                [before, before, after]
            );
        }
    }

    #[test]
    fn a_copy_with_the_mark_does_not_prove_the_switch() {
        // Each row has a move state and two flags. They say whether that state proves the switch if it is found in the old store, and
        // if it is found in the new store.
        for (state, in_old, in_new) in [
            (Running, false, false),
            (Marked, false, false),
            (Switched, true, false),
            (Arrived, true, true),
            (Failed(String::new()), false, false),
        ] {
            let record = record(state);
            assert_eq!(
                [old_store_shows_switch(&record, ID), new_store_shows_switch(&record, &switch())],
                [in_old, in_new]
            );
            assert!(!old_store_shows_switch(&record, ID + 1));
        }
        let later = MoveRecord { id: ID + 1, from: NEW, ..record(Running) };
        assert!(new_store_shows_switch(&later, &switch()));
    }

    #[test]
    fn after_the_switch_only_the_old_database_is_unused() {
        let mut moves = Moves {
            unused: [(3, database("new")), (ID, database("new"))].into(),
            runs_etcd: true,
            ..Moves::default()
        };
        note_switch(
            &mut moves,
            switch(),
            OldStore { place: "old".to_owned(), database: Some(database("old")) },
        );
        let expected = Moves {
            switch: Some(Switch { is_decided: true, ..switch() }),
            last: Some(ID),
            in_use: Some(database("new")),
            left: ["old".to_owned()].into(),
            interim_port: Some(2382),
            unused: [(ID, database("old"))].into(),
            ..Moves::default()
        };
        assert!(moves == expected);
    }

    #[test]
    fn a_controller_restarts_after_those_with_earlier_names() {
        for (steps, expected) in
            [([Step::Held, Step::Held], "a"), ([Step::Done, Step::Held], "b"), ([Step::Done; 2], "c")]
        {
            let named = ["a", "b", "d"].into_iter().zip([steps[0], steps[1], Step::Held]);
            let reports =
                named.map(|(name, step)| (name.to_owned(), Report { step, ..Report::default() })).collect();
            assert_eq!(turns::next(queue(&reports, Step::Done, "c")), Turn::Next(expected.to_owned()));
        }
    }
}
