//! The gRPC services of one connection. Calls are routed to them by service name.

use super::health::{self, Serving};
use super::kv;
use super::measured::{Received, Sent};
use crate::api::caller::CertificateName;
use crate::api::reply::{self, Encoded, HeldReply};
use crate::api::slow::SlowLog;
use crate::api::watch::WatchServer;
use crate::api::{Api, Authority};
use crate::metrics::grpc::{Call, OfVersion};
use crate::server::http2::authority::is_masked;
use crate::server::requests::{Admitted, Connection};
use crate::store::budget::UNCOUNTED_BYTES_MAX;
use ::http::{HeaderValue, Request, Response, header::CONTENT_TYPE};
use prometheus::IntCounter;
use proto::etcdserverpb::auth_server::AuthServer;
use proto::etcdserverpb::cluster_server::ClusterServer;
use proto::etcdserverpb::lease_server::LeaseServer;
use proto::etcdserverpb::maintenance_server::MaintenanceServer;
use proto::v3electionpb::election_server::ElectionServer;
use proto::v3lockpb::lock_server::LockServer;
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_health::pb::health_server::HealthServer;
use tower_service::Service;

pub type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Sent>, Infallible>> + Send>>;

/// Values that must stay alive until a response is sent.
#[derive(Default)]
pub struct Attached {
    /// The call, if it is measured, and the counter for bytes of its answer.
    pub measure: Option<(Call, IntCounter)>,
    /// Counts the call as in flight. `None` for a call through the gateway, whose HTTP request is counted already.
    pub admitted: Option<Admitted>,
}

#[derive(Clone)]
pub struct Services {
    pub api: Api,
    /// The API for KV calls. It is in an `Arc` because it is cloned for each call.
    kv: Arc<Api>,
    watch: WatchServer,
    lease: LeaseServer<Api>,
    cluster: ClusterServer<Api>,
    maintenance: MaintenanceServer<Api>,
    auth: AuthServer<Api>,
    lock: LockServer<Api>,
    election: ElectionServer<Api>,
    health: HealthServer<Serving>,
    pub client: Arc<Client>,
}

/// The client of a connection.
#[derive(Default)]
pub struct Client {
    /// The client's address, as it appears in logs.
    pub remote: Arc<str>,
    /// The connection is encrypted.
    pub secure: bool,
    /// The common name of the client's certificate.
    pub certificate_name: Option<CertificateName>,
    /// The client version reported in the first request, and the counters for that version.
    pub version: OnceLock<(Option<HeaderValue>, OfVersion)>,
    pub connection: Arc<Connection>,
}

impl Services {
    pub fn new(api: Api) -> Self {
        let (decode_max, encode_max) = (api.limits.message_bytes_max(), usize::MAX);
        let shared = Arc::new(api.clone());
        Services {
            watch: WatchServer::new(api.clone()),
            lease: LeaseServer::from_arc(shared.clone())
                .max_decoding_message_size(decode_max)
                .max_encoding_message_size(encode_max),
            cluster: ClusterServer::from_arc(shared.clone()).max_decoding_message_size(decode_max),
            maintenance: MaintenanceServer::from_arc(shared.clone()).max_decoding_message_size(decode_max),
            auth: AuthServer::from_arc(shared.clone()).max_decoding_message_size(decode_max),
            lock: LockServer::from_arc(shared.clone()).max_decoding_message_size(decode_max),
            election: ElectionServer::from_arc(shared.clone()).max_decoding_message_size(decode_max),
            kv: shared,
            // Requests of this service reserve no memory while they arrive, so they must be small.
            health: HealthServer::new(Serving).max_decoding_message_size(UNCOUNTED_BYTES_MAX),
            api,
            client: Arc::default(),
        }
    }

    pub fn of_client(self, client: Client) -> Self {
        let slow = SlowLog { remote: client.remote.clone(), ..self.api.slow };
        let api = Api { slow, store: self.api.store.of_connection(), ..self.api };
        Services { client: Arc::new(client), ..Services::new(api) }
    }

    /// Answers a range request on a learner.
    pub fn serializable_range(&self, request: Request<Received>, attached: Attached) -> ResponseFuture {
        let api = self.kv.clone();
        Box::pin(async move { Ok(encoded(kv::serializable_range(&api, request).await, attached)) })
    }

    /// Answers a call.
    pub fn route(&self, request: Request<Received>, attached: Attached) -> ResponseFuture {
        let path = request.uri().path();
        let service =
            path.strip_prefix('/').and_then(|path| path.split_once('/')).map_or("", |(service, _)| service);
        match service {
            "etcdserverpb.KV" => {
                let api = self.kv.clone();
                Box::pin(async move { Ok(encoded(kv::call(&api, request).await, attached)) })
            }
            "etcdserverpb.Watch" => answer(self.watch.clone().call(request), attached),
            "etcdserverpb.Lease" => answer(self.lease.clone().call(request), attached),
            "etcdserverpb.Auth" => answer(self.auth.clone().call(request), attached),
            "v3lockpb.Lock" => answer_waiting(self.lock.clone(), request, attached),
            "v3electionpb.Election" => answer_waiting(self.election.clone(), request, attached),
            "etcdserverpb.Maintenance" => answer(self.maintenance.clone().call(request), attached),
            "etcdserverpb.Cluster" => {
                let mut request = request;
                if let Some(authority) = request.uri().authority().filter(|authority| !is_masked(authority)) {
                    let scheme = if self.client.secure { "https" } else { "http" };
                    let authority = Authority(format!("{scheme}://{authority}"));
                    request.extensions_mut().insert(authority);
                }
                answer(self.cluster.clone().call(request), attached)
            }
            "grpc.health.v1.Health" if path.ends_with("/List") => {
                let response = message(reply::Body::Whole(health::list()));
                Box::pin(async move { Ok(response.map(|body| body.admitted(attached.admitted))) })
            }
            "grpc.health.v1.Health" => answer(self.health.clone().call(request), attached),
            service => {
                let status = Status::new(Code::Unimplemented, format!("unknown service {service}"));
                Box::pin(async move { Ok(status.into_http::<Body>().map(Sent::from)) })
            }
        }
    }
}

/// Builds the response to a call of the KV service.
fn encoded(answer: Result<Encoded, Status>, attached: Attached) -> Response<Sent> {
    let Attached { measure, admitted } = attached;
    let (response, held) = match answer {
        Ok(Encoded { body, held, .. }) => (message(body), held),
        Err(status) => (status.into_http::<Body>().map(Sent::from), None),
    };
    Sent::measured(response, measure).map(|body| body.admitted(admitted).holding(held))
}

fn message(body: reply::Body) -> Response<Sent> {
    let mut response = Response::new(Sent::from(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// Awaits a service's answer.
fn answer(
    answer: impl Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
    attached: Attached,
) -> ResponseFuture {
    Box::pin(async move { Ok(attach(answer.await?, attached)) })
}

/// Answers a lock or election call, which can last as long as its client likes. The call keeps using the name of the lock or
/// election, which is part of the request. So the request's memory stays reserved.
fn answer_waiting<S>(mut service: S, request: Request<Received>, attached: Attached) -> ResponseFuture
where
    S: Service<Request<Received>, Response = Response<Body>, Error = Infallible, Future: Send>
        + Send
        + 'static,
{
    Box::pin(async move {
        Ok(match kv::whole(request).await {
            Ok((request, held)) => {
                let response = service.call(request.map(Received::from)).await?;
                attach(response, attached).map(|body| body.keeping(held))
            }
            Err(status) => attach(status.into_http(), attached),
        })
    })
}

/// Attaches to a response the values that must stay alive until the response is sent.
pub fn attach(mut response: Response<Body>, attached: Attached) -> Response<Sent> {
    let Attached { measure, admitted } = attached;
    let held = response.extensions_mut().remove::<HeldReply>();
    Sent::measured(response, measure).map(|body| body.admitted(admitted).holding(held))
}
