//! The gRPC status of each error of the store. Those of the state machine, and etcd's texts, are in `kine_state::status`.

pub use kine_state::status::*;

use crate::snapshot::SnapshotError;
use crate::store::budget::Exhausted;
use crate::store::driver::hashes::HashError;
use crate::store::watch::WatchRefusal;
use crate::store::{ProposeError, Unavailable};
use tonic::Status;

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
            ProposeError::Change(error) => super::members::refusal(&error),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::details::is_refusal;
    use raftstore::ProposeChangeError;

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
