//! Decides from the controllers' reports whether a move can continue. Pure: `team` gives it the reports and the time.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::operation::move_record::{MoveRecord, Seen};

/// Time in which each controller must write a report.
const SILENT_MAX: Duration = Duration::from_secs(20);

/// Tracks when each controller last wrote its report.
#[derive(Default)]
pub struct RollCall {
    /// By controller: the revision of its report, and the time at which that revision was first seen.
    heard: BTreeMap<String, (i64, Duration)>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Interruption {
    #[error("the move has ended")]
    Ended,
    #[error("{0} has been silent for {SILENT_MAX:?}")]
    Silent(String),
    #[error(
        "the cluster has the controllers {}, but answers came from {}. Each controller must run this release of k0s. If a member is \
         gone, remove it with `k0s etcd leave --peer-address`",
        expected.join(", "),
        heard.join(", ")
    )]
    OtherControllers { expected: Vec<String>, heard: Vec<String> },
}

impl RollCall {
    /// `now` is the time since this controller began to take part in the move `record`.
    pub fn check(&mut self, record: &MoveRecord, seen: &Seen, now: Duration) -> Result<(), Interruption> {
        if !seen.record.as_ref().is_some_and(|stored| stored.id == record.id && stored.state.is_in_flight()) {
            return Err(Interruption::Ended);
        }
        for (name, report) in &seen.reports {
            let heard = self.heard.entry(name.clone()).or_default();
            if heard.0 != report.revision {
                *heard = (report.revision, now);
            }
            if now - heard.1 >= SILENT_MAX {
                return Err(Interruption::Silent(name.clone()));
            }
        }
        let expected = record.controllers.len();
        if self.heard.len() > expected || self.heard.len() < expected && now > SILENT_MAX {
            let heard = self.heard.keys().cloned().collect();
            return Err(Interruption::OtherControllers { expected: record.controllers.clone(), heard });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::decide::tests::record;
    use super::*;
    use crate::operation::move_record::{MoveState, Report};

    /// Each round is a time in seconds, with the revision of each controller's report. The move expects the controllers a and b.
    fn outcome(state: MoveState, rounds: &[(u64, &[(&str, i64)])]) -> Result<(), Interruption> {
        let mut roll_call = RollCall::default();
        rounds.iter().try_for_each(|(second, reports)| {
            let report = |(name, revision): &(&str, i64)| {
                (name.to_string(), Report { revision: *revision, ..Report::default() })
            };
            let seen = Seen {
                record: Some(record(state.clone())),
                reports: reports.iter().map(report).collect(),
                ..Seen::default()
            };
            roll_call.check(&record(MoveState::Running), &seen, Duration::from_secs(*second))
        })
    }

    #[test]
    fn a_move_continues_only_while_exactly_its_controllers_report() {
        let running = |rounds| outcome(MoveState::Running, rounds);
        assert_eq!(
            running(&[(0, &[]), (19, &[("a", 1)]), (30, &[("a", 2), ("b", 3)]), (60, &[("a", 4), ("b", 5)])]),
            Ok(())
        );
        assert_eq!(
            running(&[(1, &[("a", 1), ("b", 2)]), (21, &[("a", 3), ("b", 2)])]),
            Err(Interruption::Silent("b".to_owned()))
        );
        assert!(matches!(running(&[(21, &[("a", 1)])]), Err(Interruption::OtherControllers { .. })));
        assert!(matches!(
            running(&[(0, &[("a", 1), ("b", 2), ("c", 3)])]),
            Err(Interruption::OtherControllers { .. })
        ));
        assert_eq!(outcome(MoveState::Failed(String::new()), &[(0, &[])]), Err(Interruption::Ended));
    }
}
