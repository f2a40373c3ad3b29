//! Members of a raft group, as etcd's clients see them: their list, and the errors of its changes.

use super::Api;
use super::details::refused_for_now;
use super::error::{
    ID_NOT_FOUND, LEADER_CHANGED, LEARNER_NOT_READY, MEMBER_EXISTS, MEMBER_NOT_FOUND, MEMBER_URL_EXISTS,
    NO_LEARNER, NOT_ENOUGH_STARTED, TIMEOUT_LEADER_FAIL, TOO_MANY_LEARNERS, UNHEALTHY_CLUSTER,
};
use crate::bbolt::etcd;
use crate::mvcc::State;
use proto::etcdserverpb::Member;
use raftstore::ProposeChangeError;
use raftstore::membership::{self, ChangeError, Membership};
use tonic::{Code, Status};

impl Api {
    /// All members, as etcd stores them. A store that is not replicated has one.
    pub fn recorded_members(&self, view: &State) -> Vec<etcd::Member> {
        let Some(group) = self.store.group() else {
            return vec![etcd::Member {
                id: self.store.identity().member_id,
                peer_urls: view.peer_urls.as_deref().unwrap_or_default().to_vec(),
                is_learner: false,
                name: self.about.member_name.clone(),
                client_urls: self.about.client_urls.clone(),
            }];
        };
        let recorded = |member: &membership::Member| etcd::Member {
            id: member.id,
            peer_urls: member.peer_urls.clone(),
            is_learner: member.learner,
            name: member.name.clone(),
            client_urls: member.client_urls.clone(),
        };
        group.membership().members.iter().map(recorded).collect()
    }
}

pub fn listed(membership: &Membership) -> Vec<Member> {
    membership.members.iter().map(shown).collect()
}

pub fn shown(member: &membership::Member) -> Member {
    Member {
        id: member.id,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.learner,
    }
}

/// etcd's answer to a change that was refused.
pub fn refusal(error: &ProposeChangeError) -> Status {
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
