//! Lets a long operation begin if the `gate` allows it. This module announces the operation with a claim, reads the other
//! operations' records, and then lets the operation write its own record.
//!
//! Invariant: if two conflicting operations begin at the same instant, the one with the later claim is refused. The commands
//! of `+k0s.101` write no claim. To exclude them too, an operation writes its record to the datastore only if the other records
//! there are unchanged.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::claim::{self, Claim};
use super::gate::{self, Operation, Refusal, Wanted};
use super::survey::{ANSWER_WITHIN, Survey, Surveyor};
use crate::datastore::client::Unchanged;
use crate::kubernetes::reconcile::api;

/// Time for the API server to create a claim, or to delete it.
const WRITE_WITHIN: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Proof that the gate has allowed an operation to begin.
#[derive(Debug)]
pub struct Permit {
    /// The conditions for the write of the operation's record.
    pub unchanged: Vec<Unchanged>,
    /// Set if the operation goes ahead although not all records could be read.
    unread: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum GateError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("cannot find out whether another operation is in flight, because {0}; see `k0s status`")]
    Unread(String),
}

/// Runs `begin` if the gate lets the operation pass. `begin` must write the operation's record, and should then return soon.
pub async fn with<T, F: Future<Output = T>>(
    surveyor: &Surveyor,
    wanted: impl Into<Wanted>,
    begin: impl FnOnce(Permit) -> F,
) -> Result<T, GateError> {
    let wanted = wanted.into();
    let claim = write_claim(surveyor, wanted.operation).await;
    let pass = async {
        let permit =
            decide_after_earlier_claims(surveyor, wanted, claim.as_ref().ok().and_then(Claim::order)).await?;
        // Go ahead even if the claim (the Lease that announces the operation) could not be written. The operation may be the fix
        // for a datastore that refuses writes.
        if let Some(reason) = permit.unread.as_ref().or(claim.as_ref().err()) {
            tracing::warn!(
                "going ahead without making sure that no other operation is in flight, because {reason}"
            );
        }
        Ok(begin(permit).await)
    };
    let Ok(claim) = &claim else { return pass.await };
    let passed = tokio::select! {
        passed = pass => passed,
        never = claim.keep() => match never {},
    };
    // Deleting the claim can fail, because the operation may have stopped the API server or blocked all writes.
    if !matches!(timeout(WRITE_WITHIN, claim.release()).await, Ok(Ok(()))) {
        tracing::debug!("the lease of this operation was not deleted, and expires within {:?}", claim::LASTS);
    }
    passed
}

/// Checks whether the operation may begin, without announcing it by a claim. This is for a dry run, or to refuse an operation
/// before long preparations.
pub async fn check(surveyor: &Surveyor, wanted: impl Into<Wanted>) -> Result<(), GateError> {
    decide(wanted.into(), surveyor.read(ANSWER_WITHIN).await).map(drop)
}

async fn write_claim(surveyor: &Surveyor, operation: Operation) -> Result<Claim, String> {
    let written =
        timeout(WRITE_WITHIN, Claim::write(surveyor.client()?, operation, surveyor.address())).await;
    let written = written.map_err(|_| "the Kubernetes API does not answer".to_owned())?;
    written.map_err(|error| {
        format!("the operation's lease cannot be written to the Kubernetes API: {}", api::reason(&error))
    })
}

/// Waits until conflicting operations that were announced earlier have given up their claims, and then decides. An operation
/// gives up its claim soon: when it is refused, or when it has written its record. Only then is it known whether it runs.
async fn decide_after_earlier_claims(
    surveyor: &Surveyor,
    wanted: Wanted,
    own: Option<u64>,
) -> Result<Permit, GateError> {
    let mut waiting_since = None;
    loop {
        let survey = surveyor.read_before(own, ANSWER_WITHIN).await;
        let earlier = gate::may_begin(wanted, &survey.beginning);
        let permit = decide(wanted, survey)?;
        let Err(refusal) = earlier else { return Ok(permit) };
        let since = waiting_since.get_or_insert_with(|| {
            tracing::warn!(
                "waiting up to {:?} for another command to end: {}",
                claim::LASTS,
                refusal.running
            );
            Instant::now()
        });
        if since.elapsed() > claim::LASTS {
            return Err(refusal.into());
        }
        sleep(LOOK_EVERY).await;
    }
}

fn decide(wanted: Wanted, Survey { running, unread, unchanged, .. }: Survey) -> Result<Permit, GateError> {
    gate::may_begin(wanted, &running)?;
    match unread {
        Some(reason) if !may_be_the_repair(wanted.operation) => Err(GateError::Unread(reason)),
        unread => Ok(Permit { unchanged, unread }),
    }
}

/// True for operations that concern only one machine or that save the data. These operations must work even if the cluster does
/// not answer.
fn may_be_the_repair(operation: Operation) -> bool {
    match operation {
        Operation::Upgrade | Operation::Rollback | Operation::Export | Operation::Join | Operation::Leave => {
            true
        }
        Operation::Plan | Operation::ClusterRollback | Operation::Rotation | Operation::Move => false,
    }
}

#[cfg(test)]
mod tests {
    use super::super::in_flight;
    use super::super::rotation_record::RotationRecord;
    use super::*;

    #[test]
    fn only_a_possible_repair_may_begin_on_a_silent_cluster_and_a_known_conflict_always_refuses() {
        let silent = || Survey { unread: Some("the API does not answer".to_owned()), ..Survey::default() };
        for operation in [Operation::Upgrade, Operation::Rollback] {
            assert!(decide(operation.into(), silent()).unwrap().unread.is_some());
            let rotation: RotationRecord = serde_json::from_str(r#"{"phase": "Issue"}"#).unwrap();
            let rotating = Survey { running: Vec::from_iter(in_flight::rotation(&rotation)), ..silent() };
            assert!(matches!(decide(operation.into(), rotating), Err(GateError::Refused(_))));
        }
        for operation in [Operation::Rotation, Operation::Move, Operation::Plan] {
            assert!(matches!(decide(operation.into(), silent()), Err(GateError::Unread(_))));
        }
    }
}
