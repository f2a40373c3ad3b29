//! Requests that only the leader can serve, their answers, and the client and member that a request comes from. Plain data.

use crate::apply::{Command, Reply};
use crate::auth::{Caller, Refusal};
use crate::store::driver::answers::Forwarded;
use crate::store::driver::{AnswerAt, WriteReply};
use crate::store::hashed::Hashed;
use crate::store::progress::Progress;
use proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use raftstore::membership::{Change, Membership};
use std::sync::Arc;

#[derive(Clone, Debug)]
pub enum LeaderRequest {
    Command(Command, AnswerAt),
    Renew(LeaseKeepAliveRequest),
    TimeToLive(LeaseTimeToLiveRequest),
    /// Asks for the member list, including every change that was acknowledged.
    Members,
    ChangeMembers(Change),
    Progress,
    /// Asks for the hash of all rows.
    Hash,
}

pub enum LeaderAnswer {
    Reply(WriteReply),
    Renewed(LeaseKeepAliveResponse),
    TimeToLive(LeaseTimeToLiveResponse),
    /// Also the answer to `ChangeMembers`.
    Members(Arc<Membership>),
    Progress(Progress),
    /// `None`: the rows could not be read.
    Hash(Option<Hashed>),
}

impl LeaderRequest {
    /// False for a command that is valid only on the member that created it. Such a command relies on that member's lease
    /// deadlines, or it requires a store without a raft group.
    pub(super) fn may_be_forwarded(&self) -> bool {
        !matches!(
            self,
            LeaderRequest::Command(
                Command::LeaseExpire { .. } | Command::LeaseCheckpoint(_) | Command::PeerUrls(_),
                _
            )
        )
    }

    /// True if the reply can have any size.
    pub(super) fn may_return_keys(&self) -> bool {
        matches!(self, LeaderRequest::Command(Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_), _))
    }

    /// True if the request changes no stored data. Then it does not matter whether an earlier attempt was served.
    pub(super) fn is_repeatable(&self) -> bool {
        !matches!(self, LeaderRequest::Command(..) | LeaderRequest::ChangeMembers(_))
    }

    /// False if the kind of the reply does not match the command.
    pub(super) fn is_answered_by(&self, answer: &LeaderAnswer) -> bool {
        let (LeaderRequest::Command(command, _), LeaderAnswer::Reply(WriteReply { reply, .. })) =
            (self, answer)
        else {
            return true;
        };
        match command {
            Command::Put(_) => matches!(reply, Reply::Put(_)),
            Command::DeleteRange(_) => matches!(reply, Reply::DeleteRange(_)),
            Command::Txn(_) => matches!(reply, Reply::Txn(_)),
            Command::Compact { .. } => matches!(reply, Reply::Compact(_)),
            Command::LeaseGrant { .. } => matches!(reply, Reply::LeaseGrant(_)),
            Command::LeaseRevoke { .. } => matches!(reply, Reply::LeaseRevoke(_)),
            Command::Alarm(_) => matches!(reply, Reply::Alarm(_)),
            Command::Accounts(_) => matches!(reply, Reply::Accounts(_)),
            Command::Authenticate { .. } => matches!(reply, Reply::Authenticate(_)),
            Command::Downgrade { .. } => matches!(reply, Reply::Downgrade(_)),
            _ => true,
        }
    }
}

/// The client for which a request is made, or the server itself.
#[derive(Clone)]
pub struct Requester {
    /// The caller as this member identifies it. A leader that gets the request identifies the caller again from the credentials,
    /// because this member's accounts can be behind, and this member may not know the token.
    pub caller: Result<Caller, Refusal>,
    pub credentials: Credentials,
    /// The plain password of a login or of a new user. Only `legacy` sends it, because leaders of our first release do not accept a
    /// password hash.
    pub password: Option<String>,
}

impl From<Caller> for Requester {
    fn from(caller: Caller) -> Self {
        Requester { caller: Ok(caller), credentials: Credentials::default(), password: None }
    }
}

impl Requester {
    /// The user that this member has identified.
    pub(super) fn user(&self) -> Option<IdentifiedUser> {
        match &self.caller {
            Ok(Caller::User { name, auth_revision }) => {
                Some(IdentifiedUser { name: name.clone(), auth_revision: *auth_revision })
            }
            _ => None,
        }
    }

    pub(super) fn is_server(&self) -> bool {
        self.caller == Ok(Caller::Server)
    }
}

/// The credentials of a request, not verified yet. A stream keeps them and verifies each of its requests, because a token can
/// expire before the stream ends.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    pub token: Option<Arc<str>>,
    pub certificate_name: Option<Arc<str>>,
    pub identified: Option<IdentifiedUser>,
}

/// The user to whom a token belongs, as identified by the member that the client is connected to.
///
/// A simple token is renewed only on the member where it is used, so the leader may not know the token any more.
#[derive(Clone, Debug)]
pub struct IdentifiedUser {
    pub name: Arc<str>,
    pub auth_revision: u64,
}

/// The member that a client is connected to, and the id that this member has given to the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub forwarded: Forwarded,
    /// Bytes that the member may still store, or `None` if the member has no quota.
    pub room: Option<u64>,
}

impl Origin {
    pub fn member(&self) -> u64 {
        self.forwarded.request.member
    }
}
