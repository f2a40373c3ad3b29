//! The Lease service. Grants and revocations go through the log. Renewals and remaining times are kept only in memory, by the lessor.

use super::Api;
use super::caller::Credentials;
use super::read::holding;
use crate::apply::{ApplyError, Command, Reply};
use crate::auth::Access;
use crate::permit;
use crate::store::ProposeError;
use crate::store::budget::Exhausted;
use crate::store::forward::Requester;
use bytes::Bytes;
use proto::etcdserverpb::lease_server::Lease;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use std::pin::Pin;
use tonic::{Request, Response, Status, Streaming};

#[tonic::async_trait]
impl Lease for Api {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let requester = self.known_requester(&request).await?;
        self.grant_lease(&requester, request.into_inner()).await.map(Response::new)
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let requester = self.known_requester(&request).await?;
        match self.store.propose(requester, Command::LeaseRevoke { id: request.into_inner().id }).await? {
            Reply::LeaseRevoke(response) => Ok(Response::new(response)),
            other => unreachable!("a revoke is answered with a revoke, not {other:?}"),
        }
    }

    type LeaseKeepAliveStream =
        Pin<Box<dyn futures::Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let credentials = Credentials::of(&request);
        let mut requests = request.into_inner();
        let api = self.clone();
        Ok(Response::new(Box::pin(async_stream::try_stream! {
            let failed = |status: &Status| api.store.metrics().grpc.receive_failed("lease-keepalive", status);
            while let Some(request) = requests.message().await.inspect_err(failed)? {
                let requester = api.requester_with(credentials.clone())?;
                yield api.store.keep_alive(requester, request).await?;
            }
        })))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let requester = self.requester(&request)?;
        let response = self.store.time_to_live(requester, request.into_inner()).await?;
        let taken = self.counted(response.keys.iter().map(Bytes::len).sum()).ok_or(Exhausted)?;
        Ok(holding(response, taken))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let caller = self.known_caller(&request)?;
        // As in etcd, answer from this member's state, so that the call needs no leader.
        let view = self.store.view();
        let ids = self.store.lessor().ids();
        if view.auth.enabled {
            ids.iter().try_for_each(|id| permit::lease(&view, &caller, Access::Read, *id))?;
        }
        let header = Some(self.store.header(view.revision));
        let leases: Vec<LeaseStatus> = ids.into_iter().map(|id| LeaseStatus { id }).collect();
        let taken = self.counted(size_of_val(leases.as_slice())).ok_or(Exhausted)?;
        Ok(holding(LeaseLeasesResponse { header, leases }, taken))
    }
}

impl Api {
    pub(super) async fn grant_lease(
        &self,
        requester: &Requester,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Status> {
        let LeaseGrantRequest { ttl, id } = request;
        let ttl = ttl.max(self.store.ttl_min_seconds());
        loop {
            let wanted = if id == 0 { rand::random_range(1..=i64::MAX) } else { id };
            match self.store.propose(requester.clone(), Command::LeaseGrant { id: wanted, ttl }).await {
                Ok(Reply::LeaseGrant(response)) => return Ok(response),
                Ok(other) => unreachable!("a grant is answered with a grant, not {other:?}"),
                // The random id is taken, so try another.
                Err(ProposeError::Apply(ApplyError::LeaseExists(_))) if id == 0 => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}
