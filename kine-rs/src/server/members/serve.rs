//! Serves the requests that other members forward to this one: decodes a request, identifies its client, and
//! lets the store execute it.

use super::{comparison, legacy};
use crate::api::Api;
use crate::api::reply::HeldReply;
use crate::apply::{ApplyError, NotNow};
use crate::auth::Caller;
use crate::backend::interface::PeerRequest;
use crate::store::ProposeError;
use crate::store::budget::{Reserved, UNCOUNTED_BYTES_MAX};
use crate::store::forward::wire::{self, Arrived};
use crate::store::forward::{LeaderAnswer, Requester};
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Serves requests until the store stops. If a request is dropped without an answer, its sender repeats it.
pub async fn run(api: Api, mut requests: mpsc::Receiver<PeerRequest>) {
    let (api, mut tasks) = (Arc::new(api), JoinSet::new());
    while let Some(PeerRequest { body, answer }) = requests.recv().await {
        while tasks.try_join_next().is_some() {}
        if body.is_empty() {
            // An empty request is a check from the raft log that the serving threads still respond.
            answer(body);
            continue;
        }
        let api = api.clone();
        tasks.spawn(async move {
            if comparison::is_request(&body) {
                return Box::pin(comparison::serve(&api.store, &body)).await.map_or((), answer);
            }
            tokio::select! {
                biased;
                served = serve(&api, body) => served.map_or((), answer),
                () = api.store.serving_ends() => {}
            }
        });
    }
}

async fn serve(api: &Api, body: Bytes) -> Option<Bytes> {
    let Some(arrived) = wire::decode_request(body.clone()) else {
        return Box::pin(legacy::serve(api, body)).await;
    };
    drop(body);
    let (outcome, held) = match execute(api, arrived).await {
        Ok((answer, held)) => (Ok(answer), held),
        Err(error) => (Err(error), None),
    };
    let encoded = wire::encode_answer(outcome, api.store.view().index);
    // The memory of a large answer stays reserved until the connection has sent the answer.
    Some(match held {
        Some(held) => HeldReply::from(held).lend(encoded),
        None => encoded,
    })
}

/// Returns the answer, and the memory that is reserved for it if it is large.
async fn execute(api: &Api, arrived: Arrived) -> Result<(LeaderAnswer, Option<Reserved>), ProposeError> {
    let Arrived { request, credentials, origin } = arrived;
    if !api.store.serves_requests() {
        return Err(ApplyError::NotNow(NotNow::NoLeader).into());
    }
    let request = request.ok_or(ApplyError::OldMember)?;
    let caller = credentials.as_ref().map_or(Ok(Caller::Server), |credentials| api.identify(credentials));
    let requester = Requester { caller, credentials: credentials.unwrap_or_default(), password: None };
    let mut answer = api.store.serving(origin).at_leader(requester, request).await?;
    let held = match &mut answer {
        LeaderAnswer::Reply(reply) => reply.held.take(),
        LeaderAnswer::TimeToLive(lease) => match lease.keys.iter().map(Bytes::len).sum() {
            0..=UNCOUNTED_BYTES_MAX => None,
            bytes => Some(api.store.replies().try_take(bytes).ok_or(ProposeError::TooMany)?),
        },
        _ => None,
    };
    Ok((answer, held))
}
