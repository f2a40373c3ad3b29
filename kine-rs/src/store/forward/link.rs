//! Sends a request once to the leader, and receives the leader's answer. This module neither retries a request nor limits its
//! time.

use super::request::{LeaderAnswer, LeaderRequest, Origin, Requester};
use super::{legacy, wire};
use crate::apply::{ApplyError, NotNow};
use crate::store::ProposeError;
use crate::store::budget::{Budget, Reserved, UNCOUNTED_BYTES_MAX};
use bytes::Bytes;
use raftstore::RequestError;
use std::sync::Arc;

/// Memory budget for requests above `UNCOUNTED_BYTES_MAX` that wait for the connection to the leader. Further requests are
/// refused with "too many requests".
const UNSENT_BYTES_MAX: usize = 64 << 20;

pub struct Link {
    group: raftstore::Handle,
    unsent: Arc<Budget>,
    legacy: legacy::KnownLeader,
}

/// Outcome of one attempt to send a request.
pub struct Received {
    pub outcome: Result<LeaderAnswer, ProposeError>,
    /// The last log index that the other member had published when it answered, or 0 if no other member answered.
    pub index: u64,
}

impl From<Result<LeaderAnswer, ProposeError>> for Received {
    fn from(outcome: Result<LeaderAnswer, ProposeError>) -> Self {
        Received { outcome, index: 0 }
    }
}

/// An encoded request. Its memory stays reserved until the connection has taken the request, even if the request's client has gone.
struct Unsent {
    body: Bytes,
    _reserved: Reserved,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Link {
    pub fn new(group: raftstore::Handle) -> Self {
        Link { group, unsent: Budget::new(UNSENT_BYTES_MAX, 0), legacy: legacy::KnownLeader::default() }
    }

    pub fn group(&self) -> &raftstore::Handle {
        &self.group
    }

    pub(super) async fn ask(
        &self,
        requester: &Requester,
        request: &LeaderRequest,
        origin: &Origin,
    ) -> Received {
        let answered = self.exchange(requester, request, origin).await;
        answered.unwrap_or_else(|error| Err(error).into())
    }

    async fn exchange(
        &self,
        requester: &Requester,
        request: &LeaderRequest,
        origin: &Origin,
    ) -> Result<Received, ProposeError> {
        let term = self.group.status().term;
        if !self.legacy.leads_in(term) {
            let answer = self.send(request, wire::encode_request(requester, request, origin)?).await?;
            if let Some((outcome, index)) = wire::decode_answer(request, answer.clone())? {
                return Ok(Received { outcome, index });
            }
            self.legacy.note(term, answer)?;
        }
        let answer = self.send(request, legacy::encode_request(requester, request, origin)?).await?;
        let (outcome, index) = legacy::decode_answer(request, answer)?;
        Ok(Received { outcome, index })
    }

    async fn send(&self, request: &LeaderRequest, mut body: Bytes) -> Result<Bytes, ProposeError> {
        if body.len() > UNCOUNTED_BYTES_MAX {
            let reserved = self.unsent.try_take(body.len()).ok_or(ProposeError::TooMany)?;
            body = Bytes::from_owner(Unsent { body, _reserved: reserved });
        }
        let answer = match request {
            LeaderRequest::Renew(_) => self.group.request_urgently(body).await,
            _ => self.group.request(body).await,
        };
        answer.map_err(|error| match error {
            RequestError::NotSent => ApplyError::NotNow(NotNow::NoLeader).into(),
            RequestError::Unknown => ProposeError::Unanswered,
        })
    }
}
