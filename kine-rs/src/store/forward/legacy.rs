//! Compatibility with leaders that run our first release, which accept the gRPC calls of clients instead of commands.
//! `server::members::legacy` serves followers of that release. Delete both modules, and `Requester::password`, when upgrades from
//! that release are no longer supported.
//!
//! Every leader is first sent a request in the encoding of `wire`. A leader of the first release reads that request as a call
//! without a path, and refuses it without acting. The request is then translated into the call that a client would have made.
//! Such a leader reports errors only as a gRPC status, so this is the only place that compares error texts.

use super::request::{LeaderAnswer, LeaderRequest, Origin, Requester};
use super::wire::{hash_answer, unreadable};
use crate::apply::{ApplyError, Command, NotNow, Reply};
use crate::auth::AccountChange;
use crate::store::ProposeError;
use crate::store::driver::{AnswerAt, WriteReply};
use crate::store::progress::Progress;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{BufMut, Bytes};
use kine_state::status::{LEADER_CHANGED, NO_LEADER_IN_CLUSTER, TOO_MANY_REQUESTS};
use prost::{DecodeError, Message};
use proto::authpb::UserAddOptions;
use proto::etcdserverpb::downgrade_request::DowngradeAction;
use proto::etcdserverpb::{self as pb, AlarmType};
use raftstore::membership::{Change, Member, Membership};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tonic::Code;

/// Paths of calls that a member makes for itself. Their bodies have no gRPC header.
pub const PUBLISH: &str = "publish";
pub const PROGRESS: &str = "progress";
pub const HASH: &str = "hash";
pub const CORRUPT: &str = "corrupt";
pub const WITHDRAW: &str = "withdraw";
/// Length of gRPC's header of a message.
const HEADER_BYTES: usize = 5;

/// A client's call on its way to the leader. Most fields are those of `Origin` and `Credentials`.
#[derive(Clone, PartialEq, Message)]
pub struct Call {
    #[prost(string, tag = "1")]
    pub path: String,
    /// One gRPC message with its header.
    #[prost(bytes = "bytes", tag = "2")]
    pub body: Bytes,
    #[prost(string, optional, tag = "3")]
    pub token: Option<String>,
    #[prost(string, optional, tag = "4")]
    pub authorization: Option<String>,
    #[prost(string, optional, tag = "5")]
    pub certificate_name: Option<String>,
    #[prost(uint64, tag = "6")]
    pub member: u64,
    #[prost(uint64, tag = "7")]
    pub number: u64,
    #[prost(uint64, tag = "8")]
    pub since: u64,
    #[prost(bool, tag = "9")]
    pub is_repeated: bool,
    #[prost(uint64, optional, tag = "10")]
    pub room: Option<u64>,
    #[prost(bool, tag = "11")]
    pub wants_small_reply: bool,
    #[prost(string, optional, tag = "12")]
    pub user: Option<String>,
    #[prost(uint64, tag = "13")]
    pub auth_revision: u64,
}

/// The gRPC response to a call, or its status.
#[derive(Clone, PartialEq, Message)]
pub struct CallAnswer {
    #[prost(bytes = "bytes", tag = "1")]
    pub body: Bytes,
    #[prost(int32, tag = "2")]
    pub code: i32,
    #[prost(string, tag = "3")]
    pub message: String,
    /// The last log index that the leader has published.
    #[prost(uint64, tag = "4")]
    pub index: u64,
}

/// The raft term whose leader was found to run the first release, or 0. The term identifies the leader's release, because a
/// member that is upgraded or downgraded leads again only in a later term. A wrong value does no harm, because every release
/// serves a `Call`.
#[derive(Default)]
pub(super) struct KnownLeader(AtomicU64);

impl KnownLeader {
    pub fn leads_in(&self, term: u64) -> bool {
        term != 0 && self.0.load(Ordering::Relaxed) == term
    }

    /// Records that the leader of `term` runs the first release. `answer` is its answer to a request in the encoding of `wire`.
    ///
    /// # Errors
    /// When the member that answered is not the leader.
    pub fn note(&self, term: u64, answer: Bytes) -> Result<(), ProposeError> {
        if CallAnswer::decode(answer).map_err(unreadable)?.code != Code::Unimplemented as i32 {
            return Err(not_leading());
        }
        self.0.store(term, Ordering::Relaxed);
        Ok(())
    }
}

fn not_leading() -> ProposeError {
    ApplyError::NotNow(NotNow::NoLeader).into()
}

pub fn encode_request(
    requester: &Requester,
    request: &LeaderRequest,
    origin: &Origin,
) -> Result<Bytes, ProposeError> {
    let call = match request {
        LeaderRequest::Command(command, answer_at) => of_command(requester, command, *answer_at),
        LeaderRequest::Renew(renewal) => Some(grpc("Lease/LeaseKeepAlive", renewal)),
        LeaderRequest::TimeToLive(asked) => Some(grpc("Lease/LeaseTimeToLive", asked)),
        LeaderRequest::Members => {
            Some(grpc("Cluster/MemberList", &pb::MemberListRequest { linearizable: true }))
        }
        LeaderRequest::ChangeMembers(change) => of_change(change.clone()),
        LeaderRequest::Progress => Some(own(PROGRESS, &())),
        LeaderRequest::Hash => Some(own(HASH, &())),
    };
    let (credentials, user, forwarded) = (&requester.credentials, requester.user(), origin.forwarded);
    let call = Call {
        token: credentials.token.as_deref().map(str::to_owned),
        certificate_name: credentials.certificate_name.as_deref().map(str::to_owned),
        member: forwarded.request.member,
        number: forwarded.request.number,
        since: forwarded.since,
        is_repeated: forwarded.is_repeated,
        room: origin.room,
        wants_small_reply: forwarded.wants_small_reply,
        auth_revision: user.as_ref().map_or(0, |user| user.auth_revision),
        user: user.map(|user| user.name.to_string()),
        ..call.ok_or(ApplyError::OldMember)?
    };
    Ok(call.encode_to_vec().into())
}

fn grpc(method: &str, message: &impl Message) -> Call {
    let length = message.encoded_len();
    let mut body = Vec::with_capacity(HEADER_BYTES + length);
    body.put_u8(0);
    body.put_u32(length as u32);
    message.encode_raw(&mut body);
    Call { path: format!("/etcdserverpb.{method}"), body: body.into(), ..Call::default() }
}

fn own(path: &str, message: &impl Message) -> Call {
    Call { path: path.to_owned(), body: message.encode_to_vec().into(), ..Call::default() }
}

fn of_command(requester: &Requester, command: &Command, answer_at: AnswerAt) -> Option<Call> {
    let password = || requester.password.clone().unwrap_or_default();
    Some(match command {
        Command::Txn(txn) if requester.is_server() => own(WITHDRAW, &**txn),
        Command::Alarm(alarm) if requester.is_server() && alarm.alarm == AlarmType::Corrupt as i32 => {
            own(CORRUPT, &())
        }
        Command::Put(put) => grpc("KV/Put", put),
        Command::DeleteRange(delete) => grpc("KV/DeleteRange", delete),
        Command::Txn(txn) => grpc("KV/Txn", &**txn),
        &Command::Compact { revision } => {
            grpc("KV/Compact", &pb::CompactionRequest { revision, physical: answer_at == AnswerAt::Removal })
        }
        &Command::LeaseGrant { id, ttl } => grpc("Lease/LeaseGrant", &pb::LeaseGrantRequest { id, ttl }),
        &Command::LeaseRevoke { id } => grpc("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id }),
        Command::Alarm(alarm) => grpc("Maintenance/Alarm", alarm),
        Command::Accounts(change) => of_accounts(change.clone(), password()),
        Command::Authenticate { user, .. } => {
            grpc("Auth/Authenticate", &pb::AuthenticateRequest { name: user.clone(), password: password() })
        }
        Command::Downgrade { target } => {
            let action = target.map_or(DowngradeAction::Cancel, |_| DowngradeAction::Enable) as i32;
            let version = target.map(|target| target.to_string()).unwrap_or_default();
            grpc("Maintenance/Downgrade", &pb::DowngradeRequest { action, version })
        }
        _ => return None,
    })
}

fn of_accounts(change: AccountChange, password: String) -> Call {
    match change {
        AccountChange::Enable => grpc("Auth/AuthEnable", &()),
        AccountChange::Disable => grpc("Auth/AuthDisable", &()),
        AccountChange::AddUser { name, password_hash } => {
            let options = Some(UserAddOptions { no_password: password_hash.is_none() });
            grpc("Auth/UserAdd", &pb::AuthUserAddRequest { name, password, options, ..Default::default() })
        }
        AccountChange::DeleteUser { name } => grpc("Auth/UserDelete", &pb::AuthUserDeleteRequest { name }),
        AccountChange::ChangePassword { name, password_hash } => {
            let hashed_password = BASE64_STANDARD.encode(password_hash);
            let request = pb::AuthUserChangePasswordRequest { name, hashed_password, ..Default::default() };
            grpc("Auth/UserChangePassword", &request)
        }
        AccountChange::GrantRole { user, role } => {
            grpc("Auth/UserGrantRole", &pb::AuthUserGrantRoleRequest { user, role })
        }
        AccountChange::RevokeRole { user, role } => {
            grpc("Auth/UserRevokeRole", &pb::AuthUserRevokeRoleRequest { name: user, role })
        }
        AccountChange::AddRole { name } => grpc("Auth/RoleAdd", &pb::AuthRoleAddRequest { name }),
        AccountChange::DeleteRole { name } => {
            grpc("Auth/RoleDelete", &pb::AuthRoleDeleteRequest { role: name })
        }
        AccountChange::GrantPermission { role, permission } => {
            let request = pb::AuthRoleGrantPermissionRequest { name: role, perm: Some(permission) };
            grpc("Auth/RoleGrantPermission", &request)
        }
        AccountChange::RevokePermission { role, key, range_end } => {
            grpc("Auth/RoleRevokePermission", &pb::AuthRoleRevokePermissionRequest { role, key, range_end })
        }
    }
}

fn of_change(change: Change) -> Option<Call> {
    Some(match change {
        Change::Add(Member { peer_urls, learner, .. }) => {
            grpc("Cluster/MemberAdd", &pb::MemberAddRequest { peer_ur_ls: peer_urls, is_learner: learner })
        }
        Change::Promote(id) => grpc("Cluster/MemberPromote", &pb::MemberPromoteRequest { id }),
        Change::Remove(id) => grpc("Cluster/MemberRemove", &pb::MemberRemoveRequest { id }),
        Change::Readdress { id, peer_urls } => {
            grpc("Cluster/MemberUpdate", &pb::MemberUpdateRequest { id, peer_ur_ls: peer_urls })
        }
        Change::Publish { id, name, client_urls, level } => {
            own(PUBLISH, &Member { id, name, client_urls, level, ..Member::default() })
        }
        _ => return None,
    })
}

/// Returns the outcome, and the last log index that the leader had published.
pub fn decode_answer(
    request: &LeaderRequest,
    answer: Bytes,
) -> Result<(Result<LeaderAnswer, ProposeError>, u64), ProposeError> {
    let CallAnswer { body, code, message, index } = CallAnswer::decode(answer).map_err(unreadable)?;
    let outcome = match (Code::from(code), message.as_str()) {
        (Code::Ok, _) => match read_body(request, body).map_err(unreadable)? {
            LeaderAnswer::Progress(Progress { leader: 0, .. }) => Err(not_leading()),
            answer => Ok(answer),
        },
        (Code::Unavailable, LEADER_CHANGED | NO_LEADER_IN_CLUSTER) => Err(not_leading()),
        (Code::ResourceExhausted, TOO_MANY_REQUESTS) => Err(ApplyError::Busy.into()),
        (code, _) => Err(ProposeError::Relayed { code, message }),
    };
    Ok((outcome, index))
}

fn read_body(request: &LeaderRequest, body: Bytes) -> Result<LeaderAnswer, DecodeError> {
    // The body may lack even the header, because answers to a member's own commands and changes are empty.
    let message = body.slice(HEADER_BYTES.min(body.len())..);
    Ok(match request {
        LeaderRequest::Command(command, _) => {
            LeaderAnswer::Reply(WriteReply { reply: read_reply(command, message)?, held: None })
        }
        LeaderRequest::Renew(_) => LeaderAnswer::Renewed(Message::decode(message)?),
        LeaderRequest::TimeToLive(_) => LeaderAnswer::TimeToLive(Message::decode(message)?),
        LeaderRequest::ChangeMembers(Change::Add(_)) => {
            members(pb::MemberAddResponse::decode(message)?.members)
        }
        // The other responses of the Cluster service have the same fields as `MemberListResponse`.
        LeaderRequest::Members | LeaderRequest::ChangeMembers(_) => {
            members(pb::MemberListResponse::decode(message)?.members)
        }
        LeaderRequest::Progress => LeaderAnswer::Progress(Message::decode(body)?),
        LeaderRequest::Hash => hash_answer(Message::decode(body)?),
    })
}

fn read_reply(command: &Command, message: Bytes) -> Result<Reply, DecodeError> {
    Ok(match command {
        Command::Put(_) => Reply::Put(Message::decode(message)?),
        Command::DeleteRange(_) => Reply::DeleteRange(Message::decode(message)?),
        Command::Txn(_) => Reply::Txn(Message::decode(message)?),
        Command::Compact { .. } => Reply::Compact(Message::decode(message)?),
        Command::LeaseGrant { .. } => Reply::LeaseGrant(Message::decode(message)?),
        Command::LeaseRevoke { .. } => Reply::LeaseRevoke(Message::decode(message)?),
        Command::Alarm(_) => Reply::Alarm(Message::decode(message)?),
        // The response to every change of accounts has only a header.
        Command::Accounts(_) => {
            Reply::Accounts(pb::AuthEnableResponse::decode(message)?.header.unwrap_or_default())
        }
        Command::Authenticate { .. } => Reply::Authenticate(Message::decode(message)?),
        Command::Downgrade { .. } => Reply::Downgrade(Message::decode(message)?),
        _ => Reply::Done(()),
    })
}

fn members(listed: Vec<pb::Member>) -> LeaderAnswer {
    let member = |pb::Member { id, name, peer_ur_ls, client_ur_ls, is_learner }| Member {
        id,
        name,
        peer_urls: peer_ur_ls,
        client_urls: client_ur_ls,
        learner: is_learner,
        ..Member::default()
    };
    LeaderAnswer::Members(Arc::new(Membership::new(listed.into_iter().map(member).collect())))
}
