//! Decides whether an operation may begin while other operations are in flight. Pure.
//!
//! Invariant: only [`TABLE`] says which operations exclude each other, and the table in the manual is generated from it.
//! Conditions that concern only one operation are in that operation's folder, such as `rotation::begin`. `permit` calls this.

#[cfg(test)]
mod reference;

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::turns::{self, Progress, Turn};

/// The kinds of long operations. Their names appear in `k0s status -o json` and in the Leases with which operations announce
/// themselves, which other releases read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// `k0s upgrade` on a controller.
    Upgrade,
    /// `k0s upgrade --rollback` on a controller.
    Rollback,
    Plan,
    ClusterRollback,
    Rotation,
    Move,
    Export,
    Join,
    Leave,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    Allowed,
    /// Both operations may be in flight together, but controllers restart one at a time.
    InTurn,
    Refused,
}

/// Says whether the operation of a row may begin while the operation of a column is in flight. Rows and columns are in the order
/// of [`Operation`].
#[rustfmt::skip]
const TABLE: [[Rule; 9]; 9] = {
    use Rule::{Allowed as YES, InTurn as TURN, Refused as NO};
    [
        //                     Upgrade Rollback Plan  ClusterRollback Rotation Move Export Join Leave
        /* Upgrade */         [TURN,   TURN,    TURN, NO,             NO,      NO,  NO,    YES, YES],
        /* Rollback */        [YES,    YES,     YES,  YES,            NO,      NO,  YES,   YES, YES],
        /* Plan */            [TURN,   TURN,    YES,  NO,             NO,      NO,  NO,    YES, YES],
        /* ClusterRollback */ [TURN,   TURN,    YES,  YES,            NO,      NO,  NO,    YES, YES],
        /* Rotation */        [NO,     NO,      NO,   NO,             NO,      NO,  NO,    YES, YES],
        /* Move */            [NO,     NO,      NO,   NO,             NO,      NO,  NO,    NO,  NO ],
        /* Export */          [NO,     NO,      NO,   NO,             NO,      NO,  YES,   YES, YES],
        /* Join */            [YES,    YES,     YES,  YES,            YES,     NO,  NO,    YES, YES],
        /* Leave */           [YES,    YES,     YES,  YES,            YES,     NO,  YES,   YES, YES],
    ]
};

#[derive(Debug, Clone, Copy)]
pub struct Wanted {
    pub operation: Operation,
    /// The address of the controller that asks for its turn to restart. If it is `None`, [`Rule::InTurn`] refuses nothing.
    pub turn_of: Option<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct InFlight {
    pub operation: Operation,
    pub progress: String,
    /// How to finish or cancel the operation.
    pub remedy: String,
    /// The controller that the operation is restarting now.
    #[serde(skip)]
    pub restarts: Option<Restarted>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restarted {
    /// `None` if the record does not say which controller it is.
    pub address: Option<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Refusal {
    pub wanted: Operation,
    pub rule: Rule,
    pub running: InFlight,
}

pub fn may_begin(wanted: Wanted, in_flight: &[InFlight]) -> Result<(), Refusal> {
    let with_rule =
        |rule| in_flight.iter().filter(move |running| wanted.operation.beside(running.operation) == rule);
    let refusal =
        |rule, running: &InFlight| Err(Refusal { wanted: wanted.operation, rule, running: running.clone() });
    if let Some(running) = with_rule(Rule::Refused).next() {
        return refusal(Rule::Refused, running);
    }
    let Some(own) = wanted.turn_of else { return Ok(()) };
    let others = with_rule(Rule::InTurn)
        .filter(|running| running.restarts_other_than(own))
        .map(|running| turns::Controller::new(running, Progress::Restarting));
    match turns::next(others) {
        Turn::Taken(running) => refusal(Rule::InTurn, running),
        Turn::Next(_) | Turn::Blocked(_) | Turn::Finished => Ok(()),
    }
}

impl Operation {
    pub fn beside(self, running: Operation) -> Rule {
        TABLE[self as usize][running as usize]
    }

    /// The operation's indefinite article and name, for messages.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Operation::Upgrade => ("an", "upgrade of a controller"),
            Operation::Rollback => ("a", "rollback of a controller"),
            Operation::Plan => ("an", "Autopilot Plan"),
            Operation::ClusterRollback => ("a", "rollback of the cluster"),
            Operation::Rotation => ("a", "rotation of keys"),
            Operation::Move => ("a", "move of the datastore"),
            Operation::Export => ("an", "export of the datastore"),
            Operation::Join => ("a", "join of a controller"),
            Operation::Leave => ("a", "removal of a controller"),
        }
    }
}

impl From<Operation> for Wanted {
    fn from(operation: Operation) -> Wanted {
        Wanted { operation, turn_of: None }
    }
}

impl InFlight {
    pub fn restarts_other_than(&self, controller: IpAddr) -> bool {
        self.restarts.is_some_and(|restarted| restarted.address != Some(controller))
    }
}

impl fmt::Display for InFlight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (article, name) = self.operation.words();
        write!(f, "{article} {name} is in flight: {}; {}", self.progress, self.remedy)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let InFlight { operation, progress, remedy, .. } = &self.running;
        let (_, wanted) = self.wanted.words();
        let (article, running) = operation.words();
        let article = if *operation == self.wanted { "another" } else { article };
        write!(f, "the {wanted} cannot begin, because {article} {running} is in flight: {progress}; {remedy}")
    }
}

#[cfg(test)]
mod tests {
    use super::Operation::*;
    use super::*;

    const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    fn running(operation: Operation, restarts: Option<&str>) -> InFlight {
        let restarts = restarts.map(|address| Restarted { address: address.parse().ok() });
        InFlight { operation, progress: "half done".to_owned(), remedy: "run `end`".to_owned(), restarts }
    }

    #[test]
    fn operations_that_would_harm_each_other_are_refused_in_both_orders() {
        let upgrades = [Upgrade, Rollback, Plan, ClusterRollback];
        let mut pairs =
            vec![(Move, Rotation), (Move, Join), (Move, Leave), (Export, Rotation), (Export, Move)];
        pairs.extend(upgrades.into_iter().flat_map(|upgrade| [(upgrade, Rotation), (upgrade, Move)]));
        pairs.extend([Upgrade, Plan, ClusterRollback].map(|upgrade| (upgrade, Export)));
        for (wanted, other) in
            pairs.into_iter().flat_map(|(first, second)| [(first, second), (second, first)])
        {
            assert!(
                may_begin(wanted.into(), &[running(other, None)]).is_err(),
                "{wanted:?} beside {other:?}"
            );
        }
    }

    #[test]
    fn machines_can_be_replaced_and_rolled_back_during_an_upgrade() {
        let in_flight =
            [Upgrade, Plan, ClusterRollback].map(|operation| running(operation, Some("192.0.2.2")));
        for operation in [Join, Leave, Rollback] {
            assert_eq!(may_begin(Wanted { operation, turn_of: Some(OWN) }, &in_flight), Ok(()));
        }
        for operation in [Join, Leave] {
            assert_eq!(may_begin(operation.into(), &[running(Rotation, None)]), Ok(()));
        }
    }

    #[test]
    fn an_upgrade_by_hand_yields_only_to_the_restart_of_another_controller() {
        for (other, restarts, turn_of, expected) in [
            (Upgrade, Some("192.0.2.2"), Some(OWN), Some(Rule::InTurn)),
            (Plan, Some("192.0.2.2"), Some(OWN), Some(Rule::InTurn)),
            (Upgrade, Some("unknown"), Some(OWN), Some(Rule::InTurn)),
            (Upgrade, Some("192.0.2.1"), Some(OWN), None),
            (Plan, None, Some(OWN), None),
            (Upgrade, Some("192.0.2.2"), None, None),
            (Rotation, None, None, Some(Rule::Refused)),
        ] {
            let decided = may_begin(Wanted { operation: Upgrade, turn_of }, &[running(other, restarts)]);
            assert_eq!(
                decided.err().map(|refusal| refusal.rule),
                expected,
                "{other:?} {restarts:?} {turn_of:?}"
            );
        }
    }

    #[test]
    fn a_refusal_names_the_operation_its_progress_and_the_remedy() {
        assert_eq!(
            may_begin(Export.into(), &[running(Join, None), running(Rotation, None)])
                .unwrap_err()
                .to_string(),
            "the export of the datastore cannot begin, because a rotation of keys is in flight: half done; run `end`"
        );
    }
}
