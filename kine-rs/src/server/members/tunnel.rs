//! Calls that only the leader of a raft group can answer, whichever member a client uses.
//!
//! The member that a client uses keeps the request until there is an answer. If it leads, it answers itself; otherwise it sends the
//! request to the leader, which serves it as if the client had asked there. A request that has certainly changed nothing is sent
//! again, so a client notices a change of the leader only by the time it takes.

use super::hashed::Hashed;
use crate::about::About;
use crate::about::REQUEST_TIMEOUT;
use crate::api::Api;
use crate::api::caller::{CertificateName, Credentials, IdentifiedUser, certificate_name};
use crate::api::contest::Leader;
use crate::api::error::{
    LEADER_CHANGED, NO_LEADER_IN_CLUSTER, TIMEOUT, TIMEOUT_LEADER_FAIL, TOO_MANY_REQUESTS,
};
use crate::api::kv::ROOM_THERE;
use crate::api::reply::HeldReply;
use crate::apply::Command;
use crate::auth::Caller;
use crate::backend::interface::PeerRequest;
use crate::batch::RequestId;
use crate::server::grpc::length::HEADER_BYTES;
use crate::server::grpc::measured::{Received, Sent};
use crate::server::grpc::services::Services;
use crate::store::budget::{Exhausted, UNCOUNTED_BYTES_MAX};
use crate::store::driver::answers::Forwarded;
use crate::store::{FORWARDED, Store};
use crate::txn::is_read_only;
use ::http::header::{AUTHORIZATION, CONTENT_TYPE, TE};
use ::http::request::Parts;
use ::http::{HeaderMap, HeaderValue, Method, Request, Response};
use bytes::{BufMut, Bytes, BytesMut};
use futures::Stream;
use futures::future::BoxFuture;
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost::Message;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, AlarmType, MemberListRequest, RangeRequest, TxnRequest};
use raftstore::RequestError;
use raftstore::membership::{Change, Member};
use std::pin::pin;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};

/// Numbers the requests of this process. It begins at random, so that a restarted member does not repeat numbers.
static NEXT_REQUEST: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(rand::random::<u64>() / 2));
/// Code for a missing answer. gRPC's own codes are not negative.
const UNKNOWN_OUTCOME: i32 = -1;
/// Path by which a member reports its name and its addresses for clients. Clients can't use paths without a slash.
const PUBLISH: &str = "publish";
/// Path for the place in the log that each member has reached, which only the leader knows.
const PROGRESS: &str = "progress";
/// Path for the hash of what the leader has stored.
const HASH: &str = "hash";
/// Path by which a member reports that its data differs from the leader's.
const CORRUPT: &str = "corrupt";
/// Path by which a member deletes the key of a contender for a lock or an election whose client has gone.
const WITHDRAW: &str = "withdraw";
const KEYS: &str = "/etcdserverpb.KV/";
const TXN: &str = "/etcdserverpb.KV/Txn";
const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";
const TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
/// The one stream that needs the leader. Its messages are calls of their own.
pub const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// A keep-alive has one number.
const KEEP_ALIVE_BYTES_MAX: usize = 1024;
/// Pause before a request is tried again, or is given up, while there is no leader.
const RETRY_AFTER: Duration = Duration::from_millis(20);
/// Pause before a member looks whether the group knows how clients find it.
const PUBLISH_AFTER: Duration = Duration::from_millis(20);
/// etcd's clients send their token in this header.
const TOKEN: &str = "token";

/// A client's request on its way to the leader.
#[derive(Clone, PartialEq, Message)]
struct Call {
    #[prost(string, tag = "1")]
    path: String,
    /// One gRPC message with its header.
    #[prost(bytes = "bytes", tag = "2")]
    body: Bytes,
    #[prost(string, optional, tag = "3")]
    token: Option<String>,
    #[prost(string, optional, tag = "4")]
    authorization: Option<String>,
    /// Common name of the client's certificate.
    #[prost(string, optional, tag = "5")]
    certificate_name: Option<String>,
    /// Member that a client uses, and its number of the request.
    #[prost(uint64, tag = "6")]
    member: u64,
    #[prost(uint64, tag = "7")]
    number: u64,
    /// The last place in the log that the member knew at first.
    #[prost(uint64, tag = "8")]
    since: u64,
    /// An earlier leader may have acted on the request.
    #[prost(bool, tag = "9")]
    is_repeated: bool,
    /// Bytes that the member may still store; absent: it has no quota.
    #[prost(uint64, optional, tag = "10")]
    room: Option<u64>,
    /// A write with a large reply is to be refused, because the member has no memory for it yet.
    #[prost(bool, tag = "11")]
    wants_small_reply: bool,
    /// User of the token, if the member knows it, and the revision of its accounts.
    #[prost(string, optional, tag = "12")]
    user: Option<String>,
    #[prost(uint64, tag = "13")]
    auth_revision: u64,
}

/// The leader's answer.
#[derive(Clone, PartialEq, Message)]
struct LeaderAnswer {
    #[prost(bytes = "bytes", tag = "1")]
    body: Bytes,
    #[prost(int32, tag = "2")]
    code: i32,
    #[prost(string, tag = "3")]
    message: String,
    /// The last place in the log that the leader has published.
    #[prost(uint64, tag = "4")]
    index: u64,
}

/// An answer, and the memory that it holds until the client has it. A small one holds none.
#[derive(Default)]
struct Reply {
    answer: LeaderAnswer,
    held: Option<HeldReply>,
}

/// Place in the log that each member has reached.
#[derive(Clone, PartialEq, Message, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    #[prost(uint64, tag = "1")]
    leader: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    /// The last entry of the leader's log.
    #[prost(uint64, tag = "3")]
    last: u64,
    #[prost(message, repeated, tag = "4")]
    members: Vec<MemberProgress>,
}

#[derive(Clone, PartialEq, Message, serde::Serialize)]
#[serde(rename_all = "camelCase")]
struct MemberProgress {
    #[prost(uint64, tag = "1")]
    id: u64,
    /// The last entry that the member has on disk.
    #[prost(uint64, tag = "2")]
    matched: u64,
    /// The leader has heard from it lately.
    #[prost(bool, tag = "3")]
    active: bool,
}

/// True if a call changes the store or needs knowledge that only the leader has. None of these calls is a stream.
pub fn is_for_leader(path: &str) -> bool {
    const SERVICES: [&str; 2] = ["/etcdserverpb.Auth/", "/etcdserverpb.Cluster/"];
    const METHODS: [&str; 9] = [
        "/etcdserverpb.KV/Put",
        "/etcdserverpb.KV/DeleteRange",
        TXN,
        "/etcdserverpb.KV/Compact",
        "/etcdserverpb.Lease/LeaseGrant",
        "/etcdserverpb.Lease/LeaseRevoke",
        TIME_TO_LIVE,
        "/etcdserverpb.Maintenance/Alarm",
        "/etcdserverpb.Maintenance/Downgrade",
    ];
    METHODS.contains(&path) || SERVICES.iter().any(|service| path.starts_with(service))
}

/// True for a call that needs no leader because of what it asks for: a transaction that changes nothing, and the members as this one
/// knows them.
pub fn only_reads(request: &Request<Bytes>) -> bool {
    let message = request.body().slice(HEADER_BYTES..);
    match request.uri().path() {
        TXN => TxnRequest::decode(message).is_ok_and(|txn| is_read_only(&txn)),
        MEMBER_LIST => MemberListRequest::decode(message).is_ok_and(|list| !list.linearizable),
        _ => false,
    }
}

/// True for a range that wants what this member has, however old.
pub fn is_serializable(request: &Request<Bytes>) -> bool {
    let message = request.body().slice(HEADER_BYTES..);
    RangeRequest::decode(message).is_ok_and(|range| range.serializable)
}

/// Answers a call that only the leader can answer, here or through the leader.
pub async fn answer(
    services: &Services,
    group: &raftstore::Handle,
    request: Request<Bytes>,
) -> Response<Body> {
    let (parts, body) = request.into_parts();
    order(services, group, Call { body, ..Call::of(&parts) }).await.into_response()
}

/// Answers a stream of keep-alives: each is a call of its own, because the leader can change in between.
pub fn answer_each(
    services: Services,
    group: raftstore::Handle,
    request: Request<Received>,
) -> Response<Body> {
    let (parts, mut body) = request.into_parts();
    let call = Call::of(&parts);
    let frames = async_stream::stream! {
        let mut waiting = BytesMut::new();
        let status = loop {
            match take_message(&mut waiting) {
                Ok(Some(body)) => {
                    let Reply { answer, .. } = order(&services, &group, Call { body, ..call.clone() }).await;
                    if answer.code != Code::Ok as i32 {
                        break Status::new(Code::from(answer.code), answer.message);
                    }
                    yield Ok(Frame::data(answer.body));
                    continue;
                }
                Ok(None) => {}
                Err(status) => break status,
            }
            match body.frame().await {
                Some(Ok(frame)) => waiting.extend(frame.into_data().iter().flatten()),
                Some(Err(error)) => break Status::from_error(error),
                None => break Status::ok(""),
            }
        };
        let mut trailers = HeaderMap::new();
        if status.add_header(&mut trailers).is_ok() {
            yield Ok::<_, Status>(Frame::trailers(trailers));
        }
    };
    response(frames)
}

fn response(frames: impl Stream<Item = Result<Frame<Bytes>, Status>> + Send + 'static) -> Response<Body> {
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// The next message of a stream, with its header, once all of it has arrived.
fn take_message(waiting: &mut BytesMut) -> Result<Option<Bytes>, Status> {
    let Some(header) = waiting.get(..HEADER_BYTES) else { return Ok(None) };
    let length = u32::from_be_bytes(header[1..].try_into().expect("four bytes")) as usize;
    if length > KEEP_ALIVE_BYTES_MAX {
        return Err(Status::out_of_range(format!("a keep-alive has at most {KEEP_ALIVE_BYTES_MAX} bytes")));
    }
    Ok((waiting.len() >= HEADER_BYTES + length).then(|| waiting.split_to(HEADER_BYTES + length).freeze()))
}

/// Orders the writes of locks and elections, whichever member leads.
pub struct ToLeader {
    pub services: Services,
    pub group: raftstore::Handle,
}

impl Leader for ToLeader {
    fn ask(
        &self,
        path: &'static str,
        credentials: &Credentials,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Status>> {
        let mut body = BytesMut::with_capacity(HEADER_BYTES + request.len());
        body.put_u8(0);
        body.put_u32(request.len() as u32);
        body.put(request);
        let Credentials { token, certificate_name, .. } = credentials.clone();
        let certificate_name = certificate_name.map(|name| name.to_string());
        let (path, body) = (path.to_owned(), body.freeze());
        let call = Call { path, body, token, certificate_name, ..Call::default() };
        let (services, group) = (self.services.clone(), self.group.clone());
        Box::pin(async move {
            let LeaderAnswer { mut body, code, message, .. } = order(&services, &group, call).await.answer;
            if code != Code::Ok as i32 {
                return Err(Status::new(Code::from(code), message));
            }
            Ok(body.split_off(HEADER_BYTES.min(body.len())))
        })
    }

    fn withdraw(&self, delete: TxnRequest) {
        let (services, group) = (self.services.clone(), self.group.clone());
        let call = Call { path: WITHDRAW.to_owned(), body: delete.encode_to_vec().into(), ..Call::default() };
        // There is no runtime any more when the last requests are dropped at the end of the process.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                let LeaderAnswer { code, message, .. } = order(&services, &group, call).await.answer;
                if code != Code::Ok as i32 {
                    tracing::debug!(
                        error = message,
                        "the key of an abandoned contender remains until its lease ends"
                    );
                }
            });
        }
    }
}

/// Lets the leader answer a call, for as long as a client waits for a new one.
async fn order(services: &Services, group: &raftstore::Handle, mut call: Call) -> Reply {
    call.member = group.member_id();
    call.number = NEXT_REQUEST.fetch_add(1, Ordering::Relaxed);
    call.since = services.store().view().index;
    call.room = services.api.room();
    let give_up = Instant::now() + REQUEST_TIMEOUT;
    let store = services.store();
    // Without a timer as long as there is a leader: one for each call would often wake a thread.
    let mut hopeless = pin!(async {
        loop {
            store.leaderless().await;
            tokio::time::sleep_until(give_up).await;
            if !store.has_leader() {
                return;
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    });
    loop {
        let answered = async {
            if store.leads() {
                call.wants_small_reply = false;
                services.call(&call).await
            } else {
                ask_and_hold(services, group, &mut call).await
            }
        };
        let reply = tokio::select! {
            biased;
            reply = answered => reply,
            // It may still take effect, once this member finds the others again.
            () = &mut hopeless => return timed_out(&call),
        };
        let answer = &reply.answer;
        // The leader went away without an answer. The next one finds out whether the request has taken effect.
        let is_unknown = answer.code == UNKNOWN_OUTCOME;
        if !is_unknown && !answer.has_changed_nothing() {
            // The client's next read may be answered by this member alone.
            if tokio::time::timeout_at(give_up, store.absorbed(answer.index)).await.is_err() {
                tracing::warn!("this member is behind the leader");
            }
            return reply;
        }
        call.is_repeated |= is_unknown;
        if Instant::now() >= give_up {
            return timed_out(&call);
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// The answer to a call that no leader has answered in time.
fn timed_out(call: &Call) -> Reply {
    let message = match call.path.as_str() {
        KEEP_ALIVE | TIME_TO_LIVE => NO_LEADER_IN_CLUSTER,
        _ if call.is_repeated => TIMEOUT_LEADER_FAIL,
        _ => TIMEOUT,
    };
    Reply::refusing(&Status::unavailable(message))
}

/// Asks the leader, and counts the memory of its answer.
async fn ask_and_hold(services: &Services, group: &raftstore::Handle, call: &mut Call) -> Reply {
    let store = services.store();
    call.wants_small_reply = call.path.starts_with(KEYS);
    call.identify(&services.api);
    let answer = ask_leader(group, call).await;
    if !call.wants_small_reply || answer.message != TOO_MANY_REQUESTS {
        return hold(store, &call.path, answer);
    }
    // The reply may be large. Only one such reply is asked for at a time, so that its memory is counted before the next one is.
    let _turn = services.large_reply.lock().await;
    if store.write_replies().is_overdrawn() {
        return Reply { answer, held: None };
    }
    call.wants_small_reply = false;
    hold(store, &call.path, ask_leader(group, call).await)
}

/// Counts the memory of an answer that another member has made.
fn hold(store: &Store, path: &str, answer: LeaderAnswer) -> Reply {
    let bytes = answer.body.len();
    if bytes <= UNCOUNTED_BYTES_MAX {
        return Reply { answer, held: None };
    }
    let reserved = if path.starts_with(KEYS) {
        // The write has taken effect, so its client has to get the reply.
        Some(store.write_replies().owe(bytes))
    } else {
        store.replies().try_take(bytes)
    };
    match reserved {
        Some(reserved) => Reply { answer, held: Some(reserved.into()) },
        None => Reply::refusing(&Exhausted.into()),
    }
}

async fn ask_leader(group: &raftstore::Handle, call: &Call) -> LeaderAnswer {
    let failed =
        |code, message: &str| LeaderAnswer { code, message: message.to_owned(), ..LeaderAnswer::default() };
    match group.request(call.encode_to_vec().into()).await {
        Ok(answer) => LeaderAnswer::decode(answer).unwrap_or_else(|_| failed(UNKNOWN_OUTCOME, "")),
        Err(RequestError::NotSent) => failed(Code::Unavailable as i32, NO_LEADER_IN_CLUSTER),
        Err(RequestError::Unknown) => failed(UNKNOWN_OUTCOME, ""),
    }
}

/// This member's entry in the list of members, as the group should have it. `None`: the store is not replicated.
pub fn here(store: &Store, about: &About) -> Option<Member> {
    let (id, level) = (store.group()?.member_id(), store.level());
    let (name, client_urls) = (about.member_name.clone(), about.client_urls.clone());
    Some(Member { id, name, client_urls, level, ..Member::default() })
}

/// True if the group knows this member's name and its addresses for clients.
fn is_listed(group: &raftstore::Handle, here: &Member) -> bool {
    let members = group.membership();
    members.member(here.id).is_some_and(|known| {
        known.name == here.name && known.client_urls == here.client_urls && known.level == here.level
    })
}

/// Waits until the group knows this member's name and its addresses for clients.
pub async fn listed(group: raftstore::Handle, here: Member) {
    while !is_listed(&group, &here) {
        tokio::time::sleep(PUBLISH_AFTER).await;
    }
}

/// Reports this member's name and addresses to the group, and tries until that succeeds.
pub async fn publish(store: Store, group: raftstore::Handle, here: Member) {
    while !is_listed(&group, &here) {
        if store.leads() {
            // A change that is refused now is tried again.
            group.change(publication(here.clone())).await.ok();
        } else {
            let body = here.encode_to_vec().into();
            ask_leader(&group, &Call { path: PUBLISH.to_owned(), body, ..Call::default() }).await;
        }
        tokio::time::sleep(PUBLISH_AFTER).await;
    }
}

/// Place in the log that each member has reached; `None` while there is no leader.
pub async fn progress(store: &Store, group: &raftstore::Handle) -> Option<Progress> {
    if store.leads() {
        return Some(Progress::here(group));
    }
    let answer = ask_leader(group, &Call { path: PROGRESS.to_owned(), ..Call::default() }).await;
    let progress = (answer.code == Code::Ok as i32).then(|| Progress::decode(answer.body).ok()).flatten();
    progress.filter(|progress| progress.leader != 0)
}

/// Hash of what the leader has stored; `None`: there is no leader, or it can't tell now.
pub async fn hash_of_leader(group: &raftstore::Handle) -> Option<Hashed> {
    let answer = ask_leader(group, &Call { path: HASH.to_owned(), ..Call::default() }).await;
    // A leader of an older release refuses the path.
    let hashed = (answer.code == Code::Ok as i32).then(|| Hashed::decode(answer.body).ok()).flatten();
    hashed.filter(|hashed| *hashed != Hashed::default())
}

/// Makes the leader raise the alarm CORRUPT for this member. The next comparison tries again if it couldn't.
pub async fn report_corrupt(group: &raftstore::Handle) {
    let call = Call { path: CORRUPT.to_owned(), member: group.member_id(), ..Call::default() };
    ask_leader(group, &call).await;
}

fn raise_corrupt(store: &Store, member_id: u64) {
    let (action, alarm) = (AlarmAction::Activate as i32, AlarmType::Corrupt as i32);
    let alarm = Command::Alarm(AlarmRequest { action, member_id, alarm });
    if let Err(error) = store.submit(Caller::Server, alarm) {
        tracing::warn!(%error, "the alarm CORRUPT could not be raised");
    }
}

impl Progress {
    fn here(group: &raftstore::Handle) -> Progress {
        let status = group.status();
        let followers = group.followers().into_iter();
        let mut members: Vec<_> = followers
            .map(|follower| MemberProgress {
                id: follower.id,
                matched: follower.matched,
                active: follower.active,
            })
            .collect();
        members.push(MemberProgress { id: group.member_id(), matched: status.last, active: true });
        Progress { leader: group.member_id(), term: status.term, last: status.last, members }
    }
}

fn publication(Member { id, name, client_urls, level, .. }: Member) -> Change {
    Change::Publish { id, name, client_urls, level }
}

/// Serves the requests of other members until the store ends.
pub async fn serve(services: Services, mut requests: mpsc::Receiver<PeerRequest>) {
    let mut calls = JoinSet::new();
    while let Some(PeerRequest { body, answer }) = requests.recv().await {
        while calls.try_join_next().is_some() {}
        let services = services.clone();
        calls.spawn(async move {
            // Without an answer the sender learns that the outcome is unknown.
            if let Ok(call) = Call::decode(body) {
                let mut held = None;
                let reply = if call.path == PUBLISH {
                    if let (Some(group), Ok(member)) = (services.store().group(), Member::decode(call.body)) {
                        group.change(publication(member)).await.ok();
                    }
                    LeaderAnswer::default()
                } else if call.path == PROGRESS {
                    let group = services.store().group().filter(|_| services.store().leads());
                    let progress = group.map(Progress::here).unwrap_or_default();
                    LeaderAnswer { body: progress.encode_to_vec().into(), ..LeaderAnswer::default() }
                } else if call.path == HASH && services.store().leads() {
                    let hashed = Hashed::here(services.store(), None).await.unwrap_or_default();
                    LeaderAnswer { body: hashed.encode_to_vec().into(), ..LeaderAnswer::default() }
                } else if call.path == CORRUPT && services.store().leads() {
                    raise_corrupt(services.store(), call.member);
                    LeaderAnswer::default()
                } else if services.store().leads() {
                    let reply = services.call(&call).await;
                    held = reply.held;
                    LeaderAnswer { index: services.store().view().index, ..reply.answer }
                } else {
                    let (code, message) = (Code::Unavailable as i32, LEADER_CHANGED.to_owned());
                    LeaderAnswer { code, message, ..LeaderAnswer::default() }
                };
                let encoded = reply.encode_to_vec().into();
                // The memory of a large reply counts until the other member has it.
                answer(match held {
                    Some(held) => held.lend(encoded),
                    None => encoded,
                });
            }
        });
    }
}

impl Services {
    fn store(&self) -> &Store {
        &self.api.store
    }

    async fn withdraw(&self, delete: Bytes) -> Result<(), Status> {
        let delete = TxnRequest::decode(delete).map_err(|error| Status::internal(error.to_string()))?;
        self.store().propose(Caller::Server, Command::Txn(delete.into())).await?;
        Ok(())
    }

    /// Answers a call on this member.
    async fn call(&self, call: &Call) -> Reply {
        let forwarded = Forwarded {
            request: RequestId { member: call.member, number: call.number },
            since: call.since,
            is_repeated: call.is_repeated,
            wants_small_reply: call.wants_small_reply,
        };
        let answer = async {
            if call.path == WITHDRAW {
                let withdrawn = self.withdraw(call.body.clone()).await;
                return withdrawn.map_or_else(|status| Reply::refusing(&status), |()| Reply::default());
            }
            let Ok(response) = self.route(call.request().map(Received::from), Default::default()).await;
            Reply::of(response).await
        };
        ROOM_THERE.scope(call.room, FORWARDED.scope(forwarded, answer)).await
    }
}

impl Reply {
    async fn of(response: Response<Sent>) -> Reply {
        let (parts, mut sent) = response.into_parts();
        let held = sent.take_held();
        let collected = match sent.collect().await {
            Ok(collected) => collected,
            Err(status) => return Reply::refusing(&status),
        };
        match Status::from_header_map(collected.trailers().unwrap_or(&parts.headers)) {
            Some(status) if status.code() != Code::Ok => Reply::refusing(&status),
            _ => {
                Reply { answer: LeaderAnswer { body: collected.to_bytes(), ..LeaderAnswer::default() }, held }
            }
        }
    }

    fn refusing(status: &Status) -> Reply {
        let (code, message) = (status.code() as i32, status.message().to_owned());
        Reply { answer: LeaderAnswer { code, message, ..LeaderAnswer::default() }, held: None }
    }

    fn into_response(self) -> Response<Body> {
        let Reply { answer, held } = self;
        if answer.code != Code::Ok as i32 {
            return Status::new(Code::from(answer.code), answer.message).into_http();
        }
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let frames = [Ok::<_, Status>(Frame::data(answer.body)), Ok(Frame::trailers(trailers))];
        let mut response = response(futures::stream::iter(frames));
        if let Some(held) = held {
            response.extensions_mut().insert(held);
        }
        response
    }
}

impl Call {
    /// A call without its body.
    fn of(parts: &Parts) -> Call {
        let header =
            |name: &str| parts.headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let certificate_name =
            certificate_name(&parts.headers, &parts.extensions).map(|name| name.to_string());
        Call {
            path: parts.uri.path().to_owned(),
            token: header(TOKEN),
            authorization: header(AUTHORIZATION.as_str()),
            certificate_name,
            ..Call::default()
        }
    }

    fn request(&self) -> Request<Body> {
        let mut request = Request::new(Body::new(Full::new(self.body.clone())));
        *request.method_mut() = Method::POST;
        // Paths come from requests, so they are valid.
        *request.uri_mut() = self.path.parse().unwrap_or_default();
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        let mut copy = |name: &'static str, value: &Option<String>| {
            if let Some(value) = value.as_deref().and_then(|value| value.parse().ok()) {
                headers.insert(name, value);
            }
        };
        copy(TOKEN, &self.token);
        copy("authorization", &self.authorization);
        if let Some(name) = &self.certificate_name {
            request.extensions_mut().insert(CertificateName(name.as_str().into()));
        }
        if let Some(name) = &self.user {
            let (name, auth_revision) = (name.as_str().into(), self.auth_revision);
            request.extensions_mut().insert(IdentifiedUser { name, auth_revision });
        }
        request
    }

    /// Adds the user as this member knows it.
    fn identify(&mut self, api: &Api) {
        self.user = None;
        if api.store.sessions().enforced()
            && let Ok(Caller::User { name, auth_revision }) =
                api.caller(&tonic::Request::from_http(self.request()))
        {
            (self.user, self.auth_revision) = (Some(name.to_string()), auth_revision);
        }
    }
}

impl LeaderAnswer {
    /// True if no member has acted on the request, so that it can be sent again.
    fn has_changed_nothing(&self) -> bool {
        self.code == Code::Unavailable as i32
            && [LEADER_CHANGED, NO_LEADER_IN_CLUSTER].contains(&self.message.as_str())
    }
}
