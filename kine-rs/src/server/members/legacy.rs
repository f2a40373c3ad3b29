//! Compatibility with followers that run our first release, which forward the gRPC calls of their clients. Each call goes
//! through the services as if the client had made it here. `store::forward::legacy` defines the messages, and says when to
//! delete both modules.

use crate::api::Api;
use crate::api::caller::{CertificateName, IdentifiedUser};
use crate::api::error::LEADER_CHANGED;
use crate::api::reply::HeldReply;
use crate::apply::Command;
use crate::auth::Caller;
use crate::batch::RequestId;
use crate::server::grpc::measured::Received;
use crate::server::grpc::services::Services;
use crate::store::Store;
use crate::store::driver::answers::Forwarded;
use crate::store::forward::legacy::{CORRUPT, Call, CallAnswer, HASH, PROGRESS, PUBLISH, WITHDRAW};
use crate::store::forward::{LeaderAnswer, LeaderRequest, Origin};
use ::http::header::{CONTENT_TYPE, TE};
use ::http::{HeaderValue, Method, Request};
use bytes::Bytes;
use http_body_util::BodyExt;
use prost::Message;
use proto::etcdserverpb::TxnRequest;
use tonic::{Code, Status};

/// Serves a forwarded call and returns the encoded answer. Returns `None` if the body is not a `Call`.
pub async fn serve(api: &Api, body: Bytes) -> Option<Bytes> {
    let call = Call::decode(body).ok()?;
    let Call { member, number, since, is_repeated, wants_small_reply, room, .. } = call;
    let forwarded =
        Forwarded { request: RequestId { member, number }, since, is_repeated, wants_small_reply };
    let store = api.store.serving(Origin { forwarded, room });
    let served = if !store.serves_requests() {
        Err(Status::unavailable(LEADER_CHANGED))
    } else if call.path.starts_with('/') {
        serve_client(Api { store, ..api.clone() }, call).await
    } else {
        serve_member(&store, call).await.map(|body| (body, None))
    };
    let (answer, held) = match served {
        Ok((body, held)) => (CallAnswer { body, ..CallAnswer::default() }, held),
        Err(status) => {
            let (code, message) = (status.code() as i32, status.message().to_owned());
            (CallAnswer { code, message, ..CallAnswer::default() }, None)
        }
    };
    let encoded = CallAnswer { index: api.store.view().index, ..answer }.encode_to_vec().into();
    Some(match held {
        Some(held) => held.lend(encoded),
        None => encoded,
    })
}

/// Returns the body of the response, and the memory that it holds.
async fn serve_client(api: Api, call: Call) -> Result<(Bytes, Option<HeldReply>), Status> {
    let response = Services::new(api).route(request(call), Default::default());
    let Ok(response) = response.await;
    let (parts, mut sent) = response.into_parts();
    let held = sent.take_held();
    let collected = sent.collect().await?;
    match Status::from_header_map(collected.trailers().unwrap_or(&parts.headers)) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok((collected.to_bytes(), held)),
    }
}

fn request(call: Call) -> Request<Received> {
    let mut request = Request::new(Received::from(call.body));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = call.path.parse().unwrap_or_default();
    let headers = request.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    for (name, value) in [("token", call.token), ("authorization", call.authorization)] {
        if let Some(value) = value.and_then(|value| value.parse().ok()) {
            headers.insert(name, value);
        }
    }
    if let Some(name) = call.certificate_name {
        request.extensions_mut().insert(CertificateName(name.into()));
    }
    if let Some(name) = call.user {
        request
            .extensions_mut()
            .insert(IdentifiedUser { name: name.into(), auth_revision: call.auth_revision });
    }
    request
}

/// Serves a call that a member makes for itself.
async fn serve_member(store: &Store, call: Call) -> Result<Bytes, Status> {
    let invalid = |error: prost::DecodeError| Status::internal(error.to_string());
    let request = match call.path.as_str() {
        WITHDRAW => {
            let delete = TxnRequest::decode(call.body).map_err(invalid)?;
            store.propose(Caller::Server, Command::Txn(delete.into())).await?;
            return Ok(Bytes::new());
        }
        PUBLISH => super::leader::publication(Message::decode(call.body).map_err(invalid)?),
        CORRUPT => super::leader::corruption(call.member),
        PROGRESS => LeaderRequest::Progress,
        HASH => LeaderRequest::Hash,
        path => return Err(Status::unimplemented(format!("unknown path {path}"))),
    };
    // These calls have no request id, and `ask_leader` does not use one.
    Ok(match store.ask_leader(request).await? {
        LeaderAnswer::Progress(progress) => progress.encode_to_vec().into(),
        LeaderAnswer::Hash(hashed) => hashed.unwrap_or_default().encode_to_vec().into(),
        _ => Bytes::new(),
    })
}
