//! Maps the store's errors to gRPC statuses. The state machine's errors and etcd's texts are in `kine_state::status`.

pub use kine_state::status::*;

use super::details::refused_for_now;
use crate::snapshot::SnapshotError;
use crate::store::budget::Exhausted;
use crate::store::driver::hashes::HashError;
use crate::store::watch::WatchRefusal;
use crate::store::{ProposeError, Unavailable};
use raftstore::ProposeChangeError;
use raftstore::membership::ChangeError;
use tonic::{Code, Status};

/// The cancel reason of a watch that was not created.
pub fn watch_refusal(refusal: WatchRefusal) -> String {
    match refusal {
        WatchRefusal::NegativeStart => COMPACTED.into(),
        WatchRefusal::EmptyRange => "mvcc: watcher range is empty".into(),
        WatchRefusal::DuplicateId => "mvcc: duplicate watch ID provided on the WatchStream".into(),
        WatchRefusal::TooManyWatchers => TOO_MANY_REQUESTS.into(),
        WatchRefusal::Denied(text) => text,
    }
}

impl From<HashError> for Status {
    fn from(error: HashError) -> Self {
        match error {
            HashError::Read(error) => error.into(),
            HashError::Lost(error) => Status::aborted(format!("etcdserver: {error}")),
        }
    }
}

impl From<SnapshotError> for Status {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Read(error) => error.into(),
            SnapshotError::Abandoned(_) => Status::aborted(format!("etcdserver: {error}")),
            SnapshotError::Write(_) => Status::internal(format!("etcdserver: {error}")),
        }
    }
}

impl From<ProposeError> for Status {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Apply(error) => error.into(),
            ProposeError::TooMany => Status::resource_exhausted(TOO_MANY_REQUESTS),
            ProposeError::Stopped => Status::unavailable(STOPPED),
            ProposeError::Unavailable(error) => error.into(),
            ProposeError::Change(error) => change_refusal(&error),
            ProposeError::Unanswered => Status::unavailable(TIMEOUT_LEADER_FAIL),
            ProposeError::Relayed { code, message } => Status::new(code, message),
        }
    }
}

impl From<Unavailable> for Status {
    fn from(_: Unavailable) -> Self {
        Status::unavailable(TIMEOUT)
    }
}

impl From<Exhausted> for Status {
    fn from(_: Exhausted) -> Self {
        Status::resource_exhausted(TOO_MANY_REQUESTS)
    }
}

/// The error with which etcd refuses a membership change.
fn change_refusal(error: &ProposeChangeError) -> Status {
    let (code, text) = match error {
        ProposeChangeError::NotLeader => (Code::Unavailable, LEADER_CHANGED),
        ProposeChangeError::Lost => (Code::Unavailable, LEADER_CHANGED),
        ProposeChangeError::Unknown => (Code::Unavailable, TIMEOUT_LEADER_FAIL),
        ProposeChangeError::Pending | ProposeChangeError::Unhealthy => {
            return refused_for_now(UNHEALTHY_CLUSTER);
        }
        ProposeChangeError::NotStarted => (Code::Unknown, NOT_ENOUGH_STARTED),
        ProposeChangeError::TooManyLearners => (Code::FailedPrecondition, TOO_MANY_LEARNERS),
        ProposeChangeError::NotCaughtUp => (Code::FailedPrecondition, LEARNER_NOT_READY),
        ProposeChangeError::Refused(refused) => match refused {
            ChangeError::IdExists(_) => (Code::FailedPrecondition, MEMBER_EXISTS),
            ChangeError::UrlExists(_) => (Code::FailedPrecondition, MEMBER_URL_EXISTS),
            ChangeError::NotFound(_) | ChangeError::Removed(_) => (Code::NotFound, MEMBER_NOT_FOUND),
            ChangeError::NotLearner(_) => (Code::FailedPrecondition, NO_LEARNER),
            ChangeError::LastVoter => (Code::Unknown, NOT_ENOUGH_STARTED),
            ChangeError::Unknown => (Code::Internal, ID_NOT_FOUND),
        },
    };
    Status::new(code, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::details::is_refusal;

    #[test]
    fn a_client_can_tell_a_refused_change_from_a_lost_answer() {
        for (error, is_refused) in [
            (ProposeError::Change(ProposeChangeError::Unhealthy), true),
            (ProposeError::Change(ProposeChangeError::Pending), true),
            (ProposeError::Change(ProposeChangeError::NotStarted), true),
            (ProposeError::Change(ProposeChangeError::Lost), false),
            (ProposeError::Change(ProposeChangeError::Unknown), false),
            (ProposeError::Unanswered, false),
            (ProposeError::Stopped, false),
        ] {
            let received = Status::from_header_map(Status::from(error).into_http::<()>().headers()).unwrap();
            assert_eq!(is_refusal(&received), is_refused, "{received}");
        }
    }
}
