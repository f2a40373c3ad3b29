//! The encoding of a request to the leader and of its answer. `docs/internals/formats/forwarding.md` describes it.
//!
//! Each message is an envelope with a payload. The envelopes' field numbers begin at 16. So a member that knows only the
//! encoding of `legacy` sees an empty request, and that member's answer decodes as an empty envelope here.

mod accounts;
mod errors;
#[cfg(test)]
mod tests;

use super::request::{Credentials, IdentifiedUser, LeaderAnswer, LeaderRequest, Origin, Requester};
use crate::apply::{ApplyError, Command, Reply};
use crate::batch::{Release, RequestId};
use crate::store::ProposeError;
use crate::store::driver::answers::Forwarded;
use crate::store::driver::{AnswerAt, WriteReply};
use crate::store::hashed::Hashed;
use accounts::WireAccountChange;
use bytes::Bytes;
use errors::WireError;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use prost::{Enumeration, Message};
use proto::etcdserverpb::{CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest};
use raftstore::membership::{Change, Member};
use std::sync::Arc;

/// Field of the payload in both envelopes.
const PAYLOAD: u32 = 17;

type Outcome = Result<LeaderAnswer, ProposeError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
enum Kind {
    Put = 1,
    DeleteRange = 2,
    Txn = 3,
    Compact = 4,
    LeaseGrant = 5,
    LeaseRevoke = 6,
    Alarm = 7,
    Accounts = 8,
    Login = 9,
    Downgrade = 10,
    Renew = 11,
    TimeToLive = 12,
    Members = 13,
    AddMember = 14,
    PromoteMember = 15,
    RemoveMember = 16,
    ReaddressMember = 17,
    PublishMember = 18,
    Progress = 19,
    Hash = 20,
}

#[derive(Clone, PartialEq, Message)]
struct RequestEnvelope {
    /// The kind of the payload, as the number of a `Kind`.
    #[prost(int32, tag = "16")]
    kind: i32,
    #[prost(bytes = "bytes", tag = "17")]
    payload: Bytes,
    #[prost(uint64, tag = "18")]
    member: u64,
    #[prost(uint64, tag = "19")]
    number: u64,
    #[prost(uint64, tag = "20")]
    since: u64,
    #[prost(bool, tag = "21")]
    is_repeated: bool,
    #[prost(bool, tag = "22")]
    wants_small_reply: bool,
    #[prost(uint64, optional, tag = "23")]
    room: Option<u64>,
    #[prost(bool, tag = "24")]
    is_server: bool,
    #[prost(string, optional, tag = "25")]
    token: Option<String>,
    #[prost(string, optional, tag = "26")]
    certificate_name: Option<String>,
    #[prost(string, optional, tag = "27")]
    user: Option<String>,
    #[prost(uint64, tag = "28")]
    auth_revision: u64,
}

#[derive(Clone, PartialEq, Message)]
struct AnswerEnvelope {
    /// The last log index that the leader has published. Every answer in this encoding has it.
    #[prost(uint64, optional, tag = "16")]
    index: Option<u64>,
    #[prost(bytes = "bytes", tag = "17")]
    payload: Bytes,
    #[prost(message, optional, tag = "18")]
    error: Option<WireError>,
}

#[derive(Clone, PartialEq, Message)]
struct WireLogin {
    #[prost(string, tag = "1")]
    user: String,
    #[prost(string, tag = "2")]
    token_prefix: String,
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

#[derive(Clone, PartialEq, Message)]
struct WireDowngrade {
    /// Absent if the downgrade is cancelled.
    #[prost(uint32, optional, tag = "1")]
    major: Option<u32>,
    #[prost(uint32, tag = "2")]
    minor: u32,
}

/// A request as the leader receives it.
pub struct Arrived {
    /// `None`: this release does not know the request.
    pub request: Option<LeaderRequest>,
    /// `None` if the request comes from the other member itself and not from a client.
    pub credentials: Option<Credentials>,
    pub origin: Origin,
}

/// # Errors
/// Fails for a kind of request that members never forward.
pub fn encode_request(
    requester: &Requester,
    request: &LeaderRequest,
    origin: &Origin,
) -> Result<Bytes, ProposeError> {
    let Forwarded { request: id, since, is_repeated, wants_small_reply } = origin.forwarded;
    let (credentials, user) = (&requester.credentials, requester.user());
    let envelope = RequestEnvelope {
        kind: 0,
        payload: Bytes::new(),
        member: id.member,
        number: id.number,
        since,
        is_repeated,
        wants_small_reply,
        room: origin.room,
        is_server: requester.is_server(),
        token: credentials.token.as_deref().map(str::to_owned),
        certificate_name: credentials.certificate_name.as_deref().map(str::to_owned),
        auth_revision: user.as_ref().map_or(0, |user| user.auth_revision),
        user: user.map(|user| user.name.to_string()),
    };
    let encoded = match request {
        LeaderRequest::Command(command, answer_at) => envelope.with_command(command, *answer_at),
        LeaderRequest::Renew(renewal) => Some(envelope.with(Kind::Renew, renewal)),
        LeaderRequest::TimeToLive(asked) => Some(envelope.with(Kind::TimeToLive, asked)),
        LeaderRequest::Members => Some(envelope.with(Kind::Members, &())),
        LeaderRequest::ChangeMembers(change) => envelope.with_change(change.clone()),
        LeaderRequest::Progress => Some(envelope.with(Kind::Progress, &())),
        LeaderRequest::Hash => Some(envelope.with(Kind::Hash, &())),
    };
    encoded.ok_or(ApplyError::OldMember.into())
}

impl RequestEnvelope {
    fn with(self, kind: Kind, payload: &impl Message) -> Bytes {
        with_message(&RequestEnvelope { kind: kind as i32, ..self }, payload)
    }

    fn with_command(self, command: &Command, answer_at: AnswerAt) -> Option<Bytes> {
        Some(match command {
            Command::Put(put) => self.with(Kind::Put, put),
            Command::DeleteRange(delete) => self.with(Kind::DeleteRange, delete),
            Command::Txn(txn) => self.with(Kind::Txn, &**txn),
            &Command::Compact { revision } => {
                let physical = answer_at == AnswerAt::Removal;
                self.with(Kind::Compact, &CompactionRequest { revision, physical })
            }
            &Command::LeaseGrant { id, ttl } => self.with(Kind::LeaseGrant, &LeaseGrantRequest { id, ttl }),
            &Command::LeaseRevoke { id } => self.with(Kind::LeaseRevoke, &LeaseRevokeRequest { id }),
            Command::Alarm(alarm) => self.with(Kind::Alarm, alarm),
            Command::Accounts(change) => self.with(Kind::Accounts, &WireAccountChange::from(change.clone())),
            Command::Authenticate { user, token_prefix, auth_revision } => {
                let (user, token_prefix) = (user.clone(), token_prefix.clone());
                self.with(Kind::Login, &WireLogin { user, token_prefix, auth_revision: *auth_revision })
            }
            Command::Downgrade { target } => {
                let major = target.map(|target| target.major);
                let minor = target.map_or(0, |target| target.minor);
                self.with(Kind::Downgrade, &WireDowngrade { major, minor })
            }
            _ => return None,
        })
    }

    fn with_change(self, change: Change) -> Option<Bytes> {
        let only = Member { id: change.id(), ..Member::default() };
        let (kind, member) = match change {
            Change::Add(member) => (Kind::AddMember, member),
            Change::Promote(_) => (Kind::PromoteMember, only),
            Change::Remove(_) => (Kind::RemoveMember, only),
            Change::Readdress { peer_urls, .. } => (Kind::ReaddressMember, Member { peer_urls, ..only }),
            Change::Publish { name, client_urls, level, .. } => {
                (Kind::PublishMember, Member { name, client_urls, level, ..only })
            }
            _ => return None,
        };
        Some(self.with(kind, &member))
    }
}

/// Decodes a request. Returns `None` if it is not in this encoding.
pub fn decode_request(body: Bytes) -> Option<Arrived> {
    let envelope = RequestEnvelope::decode(body).ok().filter(|envelope| envelope.kind != 0)?;
    let RequestEnvelope { member, number, since, is_repeated, wants_small_reply, room, .. } = envelope;
    let forwarded =
        Forwarded { request: RequestId { member, number }, since, is_repeated, wants_small_reply };
    let auth_revision = envelope.auth_revision;
    let credentials = Credentials {
        token: envelope.token.map(Arc::from),
        certificate_name: envelope.certificate_name.map(Arc::from),
        identified: envelope.user.map(|name| IdentifiedUser { name: name.into(), auth_revision }),
    };
    Some(Arrived {
        request: Kind::try_from(envelope.kind).ok().and_then(|kind| decode_payload(kind, &envelope.payload)),
        credentials: (!envelope.is_server).then_some(credentials),
        origin: Origin { forwarded, room },
    })
}

/// Decodes from a borrowed slice, so that keys and values are copied. Otherwise a stored key or value would keep the
/// connection's whole buffer alive.
fn decode_payload(kind: Kind, payload: &[u8]) -> Option<LeaderRequest> {
    fn read<M: Message + Default>(payload: &[u8]) -> Option<M> {
        M::decode(payload).ok()
    }
    let command = |command| LeaderRequest::Command(command, AnswerAt::Commit);
    let change = LeaderRequest::ChangeMembers;
    Some(match kind {
        Kind::Put => command(Command::Put(read(payload)?)),
        Kind::DeleteRange => command(Command::DeleteRange(read(payload)?)),
        Kind::Txn => command(Command::Txn(Arc::new(read(payload)?))),
        Kind::Compact => {
            let CompactionRequest { revision, physical } = read(payload)?;
            let answer_at = if physical { AnswerAt::Removal } else { AnswerAt::Commit };
            LeaderRequest::Command(Command::Compact { revision }, answer_at)
        }
        Kind::LeaseGrant => {
            let LeaseGrantRequest { id, ttl } = read(payload)?;
            command(Command::LeaseGrant { id, ttl })
        }
        Kind::LeaseRevoke => command(Command::LeaseRevoke { id: read::<LeaseRevokeRequest>(payload)?.id }),
        Kind::Alarm => command(Command::Alarm(read(payload)?)),
        Kind::Accounts => command(Command::Accounts(read::<WireAccountChange>(payload)?.into_change()?)),
        Kind::Login => {
            let WireLogin { user, token_prefix, auth_revision } = read(payload)?;
            command(Command::Authenticate { user, token_prefix, auth_revision })
        }
        Kind::Downgrade => {
            let WireDowngrade { major, minor } = read(payload)?;
            command(Command::Downgrade { target: major.map(|major| Release { major, minor }) })
        }
        Kind::Renew => LeaderRequest::Renew(read(payload)?),
        Kind::TimeToLive => LeaderRequest::TimeToLive(read(payload)?),
        Kind::Members => LeaderRequest::Members,
        Kind::AddMember => change(Change::Add(read(payload)?)),
        Kind::PromoteMember => change(Change::Promote(read::<Member>(payload)?.id)),
        Kind::RemoveMember => change(Change::Remove(read::<Member>(payload)?.id)),
        Kind::ReaddressMember => {
            let Member { id, peer_urls, .. } = read(payload)?;
            change(Change::Readdress { id, peer_urls })
        }
        Kind::PublishMember => {
            let Member { id, name, client_urls, level, .. } = read(payload)?;
            change(Change::Publish { id, name, client_urls, level })
        }
        Kind::Progress => LeaderRequest::Progress,
        Kind::Hash => LeaderRequest::Hash,
    })
}

/// Encodes an answer. `index` is the last log index that the leader has published.
pub fn encode_answer(outcome: Outcome, index: u64) -> Bytes {
    let envelope = AnswerEnvelope { index: Some(index), ..AnswerEnvelope::default() };
    match outcome {
        Ok(LeaderAnswer::Reply(WriteReply { reply, .. })) => {
            with_payload(&envelope, reply.encoded_len(), |buffer| reply.encode(buffer))
        }
        Ok(LeaderAnswer::Renewed(renewed)) => with_message(&envelope, &renewed),
        Ok(LeaderAnswer::TimeToLive(lease)) => with_message(&envelope, &lease),
        Ok(LeaderAnswer::Members(members)) => with_message(&envelope, &*members),
        Ok(LeaderAnswer::Progress(progress)) => with_message(&envelope, &progress),
        Ok(LeaderAnswer::Hash(hashed)) => with_message(&envelope, &hashed.unwrap_or_default()),
        Err(error) => AnswerEnvelope { error: Some(error.into()), ..envelope }.encode_to_vec().into(),
    }
}

/// Returns the outcome, and the last log index that the leader had published. Returns `None` if the answer is
/// not in this encoding.
///
/// # Errors
/// When the answer cannot be read, which leaves the outcome unknown.
pub fn decode_answer(request: &LeaderRequest, answer: Bytes) -> Result<Option<(Outcome, u64)>, ProposeError> {
    let AnswerEnvelope { index, payload, error } = AnswerEnvelope::decode(answer).map_err(unreadable)?;
    let Some(index) = index else { return Ok(None) };
    if let Some(error) = error {
        return Ok(Some((Err(error.into()), index)));
    }
    let answer = match request {
        LeaderRequest::Command(..) => {
            let reply = Reply::decoded(payload).ok_or(ApplyError::Unresolved)?;
            Ok(LeaderAnswer::Reply(WriteReply { reply, held: None }))
        }
        LeaderRequest::Renew(_) => Message::decode(payload).map(LeaderAnswer::Renewed),
        LeaderRequest::TimeToLive(_) => Message::decode(payload).map(LeaderAnswer::TimeToLive),
        LeaderRequest::Members | LeaderRequest::ChangeMembers(_) => {
            Message::decode(payload).map(|members| LeaderAnswer::Members(Arc::new(members)))
        }
        LeaderRequest::Progress => Message::decode(payload).map(LeaderAnswer::Progress),
        LeaderRequest::Hash => Hashed::decode(payload).map(hash_answer),
    };
    Ok(Some((Ok(answer.map_err(unreadable)?), index)))
}

/// An empty message stands for a hash that could not be computed.
pub(super) fn hash_answer(hashed: Hashed) -> LeaderAnswer {
    LeaderAnswer::Hash(Some(hashed).filter(|hashed| *hashed != Hashed::default()))
}

pub(super) fn unreadable(error: prost::DecodeError) -> ProposeError {
    tracing::warn!(%error, "cannot decode the leader's answer to a forwarded request");
    ApplyError::Unresolved.into()
}

fn with_message(envelope: &impl Message, payload: &impl Message) -> Bytes {
    with_payload(envelope, payload.encoded_len(), |buffer| payload.encode_raw(buffer))
}

/// Encodes an envelope followed directly by its payload, so that large values are copied only once.
fn with_payload(envelope: &impl Message, length: usize, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let field = key_len(PAYLOAD) + encoded_len_varint(length as u64) + length;
    let mut buffer = Vec::with_capacity(envelope.encoded_len() + field);
    envelope.encode_raw(&mut buffer);
    encode_key(PAYLOAD, WireType::LengthDelimited, &mut buffer);
    encode_varint(length as u64, &mut buffer);
    write(&mut buffer);
    buffer.into()
}
