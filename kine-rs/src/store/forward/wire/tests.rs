//! Tests of the encoding of requests to the leader, of its answers and of its errors.

use super::*;
use crate::apply::NotNow;
use crate::auth::{AccountChange, Caller, Refusal};
use crate::store::forward::legacy::{Call, CallAnswer};
use proto::authpb::Permission;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{
    AlarmRequest, DeleteRangeRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, PutRequest, RequestOp,
    TxnRequest,
};
use tonic::{Code, Status};

const ORIGIN: Origin = Origin {
    forwarded: Forwarded {
        request: RequestId { member: 1, number: 2 },
        since: 3,
        is_repeated: true,
        wants_small_reply: true,
    },
    room: Some(0),
};

fn put() -> PutRequest {
    PutRequest { key: "k".into(), value: "v".into(), ..Default::default() }
}

fn requests() -> Vec<LeaderRequest> {
    let (user, role) = (|| "user".to_owned(), || "role".to_owned());
    let permission = Permission { perm_type: 2, key: "a".into(), range_end: "b".into() };
    let accounts = [
        AccountChange::Enable,
        AccountChange::Disable,
        AccountChange::AddUser { name: user(), password_hash: None },
        AccountChange::AddUser { name: user(), password_hash: Some(Bytes::new()) },
        AccountChange::DeleteUser { name: user() },
        AccountChange::ChangePassword { name: user(), password_hash: Bytes::new() },
        AccountChange::GrantRole { user: user(), role: role() },
        AccountChange::RevokeRole { user: user(), role: role() },
        AccountChange::AddRole { name: role() },
        AccountChange::DeleteRole { name: role() },
        AccountChange::GrantPermission { role: role(), permission },
        AccountChange::RevokePermission { role: role(), key: "a".into(), range_end: "b".into() },
    ];
    // Nest the transactions as deeply as a client's message may.
    let only =
        |request| TxnRequest { success: vec![RequestOp { request: Some(request) }], ..Default::default() };
    let nested = (0..49).fold(only(Op::RequestPut(put())), |inner, _| only(Op::RequestTxn(inner)));
    let commands = [
        Command::Put(put()),
        Command::DeleteRange(DeleteRangeRequest { key: "k".into(), prev_kv: true, ..Default::default() }),
        Command::Txn(nested.into()),
        Command::Compact { revision: 4 },
        Command::LeaseGrant { id: -5, ttl: 6 },
        Command::LeaseRevoke { id: -5 },
        Command::Alarm(AlarmRequest { action: 1, member_id: 7, alarm: 2 }),
        Command::Authenticate { user: user(), token_prefix: "t".to_owned(), auth_revision: 8 },
        Command::Downgrade { target: Some(Release { major: 0, minor: 6 }) },
        Command::Downgrade { target: None },
    ];
    let urls = || vec!["http://a:1".to_owned()];
    let changes = [
        Change::Add(Member { id: 9, peer_urls: urls(), learner: true, ..Member::default() }),
        Change::Promote(9),
        Change::Remove(9),
        Change::Readdress { id: 9, peer_urls: urls() },
        Change::Publish { id: 9, name: "n".to_owned(), client_urls: urls(), level: 2 },
    ];
    let others = [
        LeaderRequest::Command(Command::Compact { revision: 4 }, AnswerAt::Removal),
        LeaderRequest::Renew(LeaseKeepAliveRequest { id: 5 }),
        LeaderRequest::TimeToLive(LeaseTimeToLiveRequest { id: 5, keys: true }),
        LeaderRequest::Members,
        LeaderRequest::Progress,
        LeaderRequest::Hash,
    ];
    let commands = commands.into_iter().chain(accounts.map(Command::Accounts));
    let commands = commands.map(|command| LeaderRequest::Command(command, AnswerAt::Commit));
    commands.chain(changes.map(LeaderRequest::ChangeMembers)).chain(others).collect()
}

fn client() -> Requester {
    let credentials =
        Credentials { token: Some("t".into()), certificate_name: Some("c".into()), identified: None };
    let caller = Ok(Caller::User { name: "u".into(), auth_revision: 4 });
    Requester { caller, credentials, password: Some("secret".to_owned()) }
}

#[test]
fn requests_survive_their_encoding() {
    for request in requests() {
        let arrived = decode_request(encode_request(&client(), &request, &ORIGIN).unwrap()).unwrap();
        assert_eq!(format!("{:?}", arrived.request), format!("{:?}", Some(&request)));
        assert_eq!(arrived.origin, ORIGIN);
    }
}

#[test]
fn only_the_server_arrives_without_credentials() {
    let has_credentials = |caller| {
        let requester = Requester { caller, ..Caller::Nobody.into() };
        let encoded = encode_request(&requester, &LeaderRequest::Members, &ORIGIN).unwrap();
        decode_request(encoded).unwrap().credentials.is_some()
    };
    assert!(!has_credentials(Ok(Caller::Server)));
    assert!(has_credentials(Ok(Caller::Nobody)) && has_credentials(Err(Refusal::InvalidToken)));
}

/// Later releases must read and write the same bytes.
#[test]
fn a_request_and_an_answer_have_the_documented_bytes() {
    let request = LeaderRequest::Command(Command::Put(put()), AnswerAt::Commit);
    let expected = b"\x80\x01\x01\x90\x01\x01\x98\x01\x02\xa0\x01\x03\xa8\x01\x01\xb0\x01\x01\xb8\x01\x00\
        \xca\x01\x01t\xd2\x01\x01c\xda\x01\x01u\xe0\x01\x04\x8a\x01\x06\x0a\x01k\x12\x01v";
    assert_eq!(encode_request(&client(), &request, &ORIGIN).unwrap(), expected[..]);
    let reply = WriteReply { reply: Reply::Put(Default::default()), held: None };
    assert_eq!(encode_answer(Ok(LeaderAnswer::Reply(reply)), 0), b"\x80\x01\x00\x8a\x01\x02\x0a\x00"[..]);
}

#[test]
fn neither_form_is_taken_for_the_other() {
    for request in requests() {
        let encoded = encode_request(&client(), &request, &ORIGIN).unwrap();
        assert!(Call::decode(encoded).unwrap() == Call::default(), "{request:?}");
    }
    let call = Call { path: "/p".to_owned(), body: "b".into(), auth_revision: 1, ..Call::default() };
    assert!(decode_request(call.encode_to_vec().into()).is_none());
    let answer = CallAnswer { body: "b".into(), code: 12, message: "m".to_owned(), index: 1 };
    assert!(decode_answer(&LeaderRequest::Hash, answer.encode_to_vec().into()).unwrap().is_none());
}

#[test]
fn a_request_of_a_later_release_is_recognised_as_unknown() {
    let later = RequestEnvelope { kind: 1000, ..RequestEnvelope::default() };
    assert!(decode_request(later.encode_to_vec().into()).unwrap().request.is_none());
}

#[test]
fn errors_keep_their_type_and_unknown_ones_their_status() {
    let mut typed = 0;
    for number in 1..200 {
        let mut sent =
            WireError::from(ProposeError::Relayed { code: Code::Aborted, message: "m".to_owned() });
        sent.number = number;
        match ProposeError::from(sent) {
            error @ ProposeError::Relayed { .. } => {
                let status = Status::from(error);
                assert_eq!((status.code(), status.message()), (Code::Aborted, "m"));
            }
            error => {
                assert_eq!(WireError::from(error).number, number);
                typed += 1;
            }
        }
    }
    assert_eq!(typed, 56);
    let answer = encode_answer(Err(ApplyError::NotNow(NotNow::Leader(u64::MAX)).into()), 7);
    let (outcome, index) = decode_answer(&LeaderRequest::Members, answer).unwrap().unwrap();
    assert!(matches!(outcome, Err(ProposeError::Apply(ApplyError::NotNow(NotNow::Leader(u64::MAX))))));
    assert_eq!(index, 7);
}
