//! The Election service, built on `contest`. The owner of the oldest key is the leader, and proclaims the value of that key.

use super::Api;
use super::contest::{Contender, Contest, Contestant, created_at, get, operation, put, revision, unknown};
use super::error::{LEADER_MISSING, NO_LEADER, NOT_LEADER};
use crate::store::watch::{Create, Watched};
use bytes::Bytes;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::response_op::Response as Answer;
use proto::etcdserverpb::{ResponseHeader, TxnRequest, TxnResponse};
use proto::mvccpb::KeyValue;
use proto::mvccpb::event::EventType;
use proto::v3electionpb::election_server::Election;
use proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use std::pin::Pin;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl Election for Api {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        self.run_for_leader(request).await.map(Response::new).map_err(unknown)
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let contestant = self.contestant(&request).map_err(|refusal| unknown(refusal.into()))?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader.ok_or_else(|| Status::unknown(LEADER_MISSING))?;
        let contest = Contest::new(self, contestant, &leader.name);
        let contender = Contender { key: leader.key, create_revision: leader.rev };
        let header = proclaim(&contest, &contender, value, leader.lease).await.map_err(unknown)?;
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let contestant = self.contestant(&request).map_err(|refusal| unknown(refusal.into()))?;
        let contest = Contest::new(self, contestant, &request.get_ref().name);
        let found = contest.read(contest.first()).await.map_err(unknown)?;
        let kv = found.kvs.into_iter().next().ok_or_else(|| Status::unknown(NO_LEADER))?;
        Ok(Response::new(LeaderResponse { header: found.header, kv: Some(kv) }))
    }

    type ObserveStream = Pin<Box<dyn futures::Stream<Item = Result<LeaderResponse, Status>> + Send>>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let contestant = self.contestant(&request).map_err(|refusal| unknown(refusal.into()))?;
        let name = request.into_inner().name;
        Ok(Response::new(Box::pin(self.clone().observe_leaders(contestant, name))))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let contestant = self.contestant(&request).map_err(|refusal| unknown(refusal.into()))?;
        let leader = request.into_inner().leader.ok_or_else(|| Status::unknown(LEADER_MISSING))?;
        let contest = Contest::new(self, contestant, &leader.name);
        let contender = Contender { key: leader.key, create_revision: leader.rev };
        let resigned = contest.run(contender.delete()).await.map_err(unknown)?;
        Ok(Response::new(ResignResponse { header: resigned.header }))
    }
}

impl Api {
    async fn run_for_leader(&self, request: Request<CampaignRequest>) -> Result<CampaignResponse, Status> {
        let contestant = self.contestant(&request)?;
        let CampaignRequest { name, lease, value } = request.into_inner();
        let contest = Contest::new(self, contestant, &name);
        let lease = contest.lease(lease).await?;
        let key = contest.key(lease);
        let entered = contest
            .run(TxnRequest {
                compare: vec![created_at(&key, 0)],
                success: vec![put(&key, value.clone(), lease)],
                failure: vec![operation(Op::RequestRange(get(&key)))],
            })
            .await?;
        // Another call with the same lease may have created the key already. This call's value is newer, and
        // replaces the old one.
        let mine = found(&entered);
        let create_revision = mine.map_or(revision(&entered.header), |kv| kv.create_revision);
        let contender = Contender { key: key.clone(), create_revision };
        if mine.is_some_and(|kv| kv.value != value) {
            proclaim(&contest, &contender, value, lease).await?;
        }
        contest.wait(&contender).await?;
        let leader = LeaderKey { name, key, rev: create_revision, lease };
        Ok(CampaignResponse { header: entered.header, leader: Some(leader) })
    }

    /// Streams the current leader's value and every value that this leader proclaims, and then the values of the next leader.
    fn observe_leaders(
        self,
        contestant: Contestant,
        name: Bytes,
    ) -> impl futures::Stream<Item = Result<LeaderResponse, Status>> + Send {
        async_stream::try_stream! {
            let contest = Contest::new(&self, contestant, &name);
            drop(name);
            'leaders: loop {
                let now = contest.read(contest.first()).await.map_err(unknown)?;
                let (header, kv) = match now.kvs.into_iter().next() {
                    Some(kv) => (now.header, kv),
                    None => match first_put(&contest, revision(&now.header) + 1).await.map_err(unknown)? {
                        Some(put) => put,
                        None => continue 'leaders,
                    },
                };
                let mut changes = self.follow(Create {
                    start_revision: revision(&header) + 1,
                    ..Create::of(&kv.key, &[])
                });
                yield LeaderResponse { header, kv: Some(kv) };
                while let Some(response) = changes.next().await.map_err(unknown)? {
                    for event in response.events {
                        if event.r#type == EventType::Delete as i32 {
                            continue 'leaders;
                        }
                        yield LeaderResponse { header: response.header, kv: event.kv };
                    }
                }
            }
        }
    }
}

/// Waits for the first contender's key. Returns `None` if the caller must read the keys again.
async fn first_put(
    contest: &Contest<'_>,
    start_revision: i64,
) -> Result<Option<(Option<ResponseHeader>, KeyValue)>, Status> {
    let (start, end) = contest.range();
    let watched = Watched::Range { start, end: Some(end) };
    let create = Create { watched, start_revision, no_delete: true, ..Create::of(&[], &[]) };
    let Some(response) = contest.api.follow(create).next().await? else { return Ok(None) };
    let put = response.events.into_iter().find_map(|event| event.kv);
    // The response can also contain later changes. Report the revision of this put, so that the next watch starts after it.
    Ok(put.map(|kv| {
        let header = response.header.map(|header| ResponseHeader { revision: kv.mod_revision, ..header });
        (header, kv)
    }))
}

/// Gives the contender's key another value.
async fn proclaim(
    contest: &Contest<'_>,
    contender: &Contender,
    value: Bytes,
    lease: i64,
) -> Result<Option<ResponseHeader>, Status> {
    let proclaimed = contest
        .run(TxnRequest {
            compare: vec![created_at(&contender.key, contender.create_revision)],
            success: vec![put(&contender.key, value, lease)],
            failure: Vec::new(),
        })
        .await?;
    if proclaimed.succeeded { Ok(proclaimed.header) } else { Err(Status::unknown(NOT_LEADER)) }
}

/// The contender's own key, if the transaction found it.
fn found(response: &TxnResponse) -> Option<&KeyValue> {
    match &response.responses.first()?.response {
        Some(Answer::ResponseRange(range)) => range.kvs.first(),
        _ => None,
    }
}
